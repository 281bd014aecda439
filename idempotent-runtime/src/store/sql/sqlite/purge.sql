DELETE FROM idempotency_records
WHERE (namespace, key) IN (
    SELECT namespace, key
    FROM idempotency_records
    WHERE expires_at <= CAST(unixepoch('subsec') * 1000 AS INTEGER)
    ORDER BY expires_at
    LIMIT $1
)
