-- Removes the claim of a request. Returns a row if it has done so. Takes the lock of `put.sql`, so that
-- it never waits for an open transaction.
DELETE FROM idempotency_records
WHERE namespace = $1 AND key = $2 AND (expires_at > statement_timestamp()) IS TRUE
    AND token = $3 AND record IS NULL AND journal IS NULL
    AND (SELECT pg_try_advisory_xact_lock(hashtextextended($1, $4)) FROM found WHERE token = $3)
RETURNING NULL::bytea AS other_token
