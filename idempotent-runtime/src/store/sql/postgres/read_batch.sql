-- Takes the place of `batch.sql` if a batch has only reads, and needs about a quarter of its CPU time.
-- It has the same values and columns, and `batch.sql` explains `OFFSET 0` and the length of the key.
--
-- A replica returns no row, because it may be out of date.
SELECT found.*
FROM json_to_recordset($2::json) AS wanted (key text), LATERAL (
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
    WHERE namespace = $1 AND key = decode(wanted.key, 'hex')
        AND (expires_at > statement_timestamp()) IS TRUE
        AND coalesce(octet_length(record), octet_length(journal), 0) <= $3
    OFFSET 0
) AS found
WHERE length(wanted.key) = 64 AND NOT pg_is_in_recovery()
