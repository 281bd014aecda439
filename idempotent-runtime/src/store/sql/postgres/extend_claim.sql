-- Starts the lease of the claim with the token $3 again, even if it has expired: while the row has
-- this token, no other request has had the key. Only a claim has a `lease`.
--
-- Returns a row if the request still has its claim, or has committed its record.
WITH unlocked AS MATERIALIZED (
    SELECT FROM idempotency_records
    WHERE namespace = $1 AND key = $2 AND token = $3 AND lease IS NOT NULL
    FOR UPDATE SKIP LOCKED
),
extended AS (
    UPDATE idempotency_records
    SET leased_until = statement_timestamp() + make_interval(secs => lease),
        expires_at = statement_timestamp() + make_interval(secs => lease)
    WHERE namespace = $1 AND key = $2 AND EXISTS (SELECT FROM unlocked)
)
SELECT record IS NULL AND NOT EXISTS (SELECT FROM unlocked) AS is_locked
FROM idempotency_records
WHERE namespace = $1 AND key = $2 AND token = $3 AND (lease IS NOT NULL OR record IS NOT NULL)
