-- Deletes the entry of the kind $3 with the token $4, and returns the time. Takes the lock of
-- `put.sql`, so that it never waits for an open transaction.
DELETE FROM idempotency_records
WHERE namespace = $1 AND key = $2 AND (expires_at > statement_timestamp()) IS TRUE
    AND token = $4
    AND $3 = CASE
        WHEN journal IS NOT NULL THEN 'journal'
        WHEN record IS NOT NULL THEN 'record'
        ELSE 'claim'
    END
    AND (SELECT pg_try_advisory_xact_lock(hashtextextended($1, $5)))
RETURNING FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint
