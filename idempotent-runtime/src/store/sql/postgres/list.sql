-- A page of a list of journals, with the columns of `find.sql`. The store fills in the condition.
SELECT
    false AS is_written,
    token,
    key,
    fingerprint,
    CEIL(EXTRACT(EPOCH FROM leased_until - statement_timestamp()) * 1000)::bigint AS lease_left,
    record,
    -- Only the first line, which is the summary of a large journal.
    substring(journal FOR COALESCE(NULLIF(position('\x0a'::bytea IN journal), 0) - 1, length(journal)))
        AS journal,
    journal_state, caller, opened_at, written_at,
    workflow, due_at - written_at AS due_in, stuck_since,
    FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint AS read_at
FROM idempotency_records
WHERE namespace = $1 AND {condition} AND (opened_at, key) > ($2, $3)
ORDER BY opened_at, key
LIMIT $4
