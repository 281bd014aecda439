-- The entry under a key. The first column says that it was not written by this statement.
SELECT
    false AS is_written,
    token,
    key,
    fingerprint,
    leased_until - CAST(unixepoch('subsec') * 1000 AS INTEGER) AS lease_left,
    record,
    journal, journal_state, caller, opened_at, written_at,
    workflow, due_at - written_at AS due_in, stuck_since,
    CAST(unixepoch('subsec') * 1000 AS INTEGER) AS read_at
FROM idempotency_records
WHERE namespace = $1 AND key = $2 AND expires_at > CAST(unixepoch('subsec') * 1000 AS INTEGER)
