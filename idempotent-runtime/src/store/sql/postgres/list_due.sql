-- A page of the journals of the workflow $2 that have been due for between $6 and $7 milliseconds.
-- The start of the scan is one condition. With two, PostgreSQL may begin at the earlier one.
SELECT due_at, key
FROM idempotency_records
WHERE namespace = $1 AND workflow = $2
    AND (due_at, key) > (
        GREATEST($3, FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint - $7 - 1), $4)
    AND due_at <= FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint - $6
ORDER BY due_at, key
LIMIT $5
