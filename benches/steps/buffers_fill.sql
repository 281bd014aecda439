-- Adds $1 copies of a waiting journal.
WITH journal AS MATERIALIZED (
    SELECT stored FROM idempotency_records AS stored WHERE journal_state = 'waiting' LIMIT 1
)
INSERT INTO idempotency_records
SELECT copy.*
FROM journal, generate_series(1, $1::bigint) AS n, LATERAL jsonb_populate_record(
    stored,
    jsonb_build_object('key', sha256(random()::text::bytea), 'opened_at', (stored).opened_at - n)
) AS copy
