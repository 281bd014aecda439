-- The entry under a key. The first column says that it was not written by this statement.
--
-- `IS TRUE` hides the condition from the index on `expires_at`. A plan that is cached while all rows
-- have expired would prefer that index, and later read all live rows for each request.
SELECT
    false AS is_written,
    token,
    key,
    fingerprint,
    CEIL(EXTRACT(EPOCH FROM leased_until - statement_timestamp()) * 1000)::bigint AS lease_left,
    record,
    journal, journal_state, caller, opened_at, written_at,
    workflow, due_at - written_at AS due_in, stuck_since,
    FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint AS read_at
FROM idempotency_records
WHERE namespace = $1 AND key = $2 AND (expires_at > statement_timestamp()) IS TRUE
