-- Counts the open journals. The condition `<>` selects a partial index.
SELECT count(*)
FROM idempotency_records
WHERE namespace = $1 AND journal_state <> 'empty'
