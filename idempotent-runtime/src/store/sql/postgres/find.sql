-- The entry under a key. The first column says that it was not written by this statement.
SELECT
    false AS is_written,
    token,
    key,
    fingerprint,
    CEIL(EXTRACT(EPOCH FROM leased_until - statement_timestamp()) * 1000)::bigint AS lease_left,
    record,
    journal, journal_state, caller, opened_at, written_at,
    workflow, due_at - written_at AS due_in,
    FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint AS read_at
FROM idempotency_records
WHERE namespace = $1 AND key = $2 AND expires_at > statement_timestamp()
