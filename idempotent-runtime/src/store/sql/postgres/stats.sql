-- Counts the open journals in one pass. The condition `<>` selects a partial index.
-- A journal is overdue $2 milliseconds after its due time. The subquery reads the clock only once.
SELECT
    count(*) AS open,
    count(*) FILTER (WHERE journal_state = 'waiting') AS waiting,
    count(*) FILTER (WHERE journal_state = 'in_doubt') AS in_doubt,
    count(*) FILTER (WHERE journal_state = 'crashing') AS crashing,
    count(*) FILTER (WHERE workflow IS NOT NULL AND due_at IS NULL) AS parked,
    count(*) FILTER (WHERE workflow IS NULL) AS paused,
    count(*) FILTER (
        WHERE due_at < (SELECT FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint - $2)
    ) AS overdue,
    min(opened_at) AS opened_at,
    min(stuck_since) AS stuck_since,
    FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint AS read_at
FROM idempotency_records
WHERE namespace = $1 AND journal_state <> 'empty'
