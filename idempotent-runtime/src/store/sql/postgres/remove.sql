-- Removes the claim of a request. Returns a row if there was one.
DELETE FROM idempotency_records
WHERE namespace = $1 AND key = $2 AND (expires_at > statement_timestamp()) IS TRUE
    AND token = $3 AND record IS NULL AND journal IS NULL
RETURNING NULL::bytea AS other_token
