-- Counts the journals in the state $2. The condition `<>` selects a partial index.
SELECT count(*)
FROM idempotency_records
WHERE namespace = $1 AND journal_state <> 'empty' AND journal_state = $2
