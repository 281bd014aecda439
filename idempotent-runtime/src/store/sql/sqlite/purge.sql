-- SQLite removes an index entry together with its row, so the ages $2 and $3 are not needed.
DELETE FROM idempotency_records
WHERE (namespace, key) IN (
    SELECT namespace, key
    FROM idempotency_records
    WHERE expires_at <= CAST(unixepoch('subsec') * 1000 AS INTEGER)
    ORDER BY expires_at
    LIMIT $1
)
