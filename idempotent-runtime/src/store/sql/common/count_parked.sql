-- Counts the parked workflows. The `IN` condition selects a partial index.
SELECT count(*)
FROM idempotency_records
WHERE namespace = $1 AND journal_state IN ('open', 'in_doubt')
    AND workflow IS NOT NULL AND due_at IS NULL
