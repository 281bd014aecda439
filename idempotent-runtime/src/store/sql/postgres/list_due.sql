-- A page of the journals of the workflow $2 whose due time has come.
SELECT due_at, key
FROM idempotency_records
WHERE namespace = $1 AND workflow = $2 AND (due_at, key) > ($3, $4)
    AND due_at <= FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint
ORDER BY due_at, key
LIMIT $5
