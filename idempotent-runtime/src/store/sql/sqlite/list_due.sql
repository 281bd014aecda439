-- A page of the journals of the workflow $2 whose due time has come. SQLite removes an index
-- entry together with its row, so the ages $6 and $7 are not needed.
SELECT due_at, key
FROM idempotency_records
WHERE namespace = $1 AND workflow = $2 AND (due_at, key) > ($3, $4)
    AND due_at <= CAST(unixepoch('subsec') * 1000 AS INTEGER)
ORDER BY due_at, key
LIMIT $5
