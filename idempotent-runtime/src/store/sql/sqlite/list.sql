-- A page of a list of journals, with the columns of `find.sql`. The store fills in the condition.
SELECT
    false AS is_written,
    token,
    key,
    fingerprint,
    leased_until - CAST(unixepoch('subsec') * 1000 AS INTEGER) AS lease_left,
    record,
    -- Only the first line, which is the summary of a large journal.
    CASE instr(journal, x'0a')
        WHEN 0 THEN journal
        ELSE substr(journal, 1, instr(journal, x'0a') - 1)
    END AS journal,
    journal_state, caller, opened_at, written_at,
    workflow, due_at - written_at AS due_in, stuck_since,
    CAST(unixepoch('subsec') * 1000 AS INTEGER) AS read_at
FROM idempotency_records
WHERE namespace = $1 AND {condition} AND (opened_at, key) > ($2, $3)
ORDER BY opened_at, key
LIMIT $4
