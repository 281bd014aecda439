-- Removes the claim of a request. Returns a row if there was one.
DELETE FROM idempotency_records
WHERE namespace = $1 AND key = $2 AND expires_at > CAST(unixepoch('subsec') * 1000 AS INTEGER)
    AND token = $3 AND record IS NULL AND journal IS NULL
RETURNING true AS is_written, NULL AS token, key,
    CAST(unixepoch('subsec') * 1000 AS INTEGER) AS read_at
