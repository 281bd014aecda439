-- A claim that lasts longer than its lease was written before the clock was set back: its lease
-- starts again now. It is left as it is while another transaction writes the row.
WITH late AS MATERIALIZED (
    SELECT namespace, key
    FROM idempotency_records
    WHERE namespace = $1 AND key = $2 AND record IS NULL
        AND leased_until > statement_timestamp() + make_interval(secs => lease)
    FOR UPDATE SKIP LOCKED
)
UPDATE idempotency_records AS stored
SET leased_until = statement_timestamp() + make_interval(secs => lease),
    expires_at = statement_timestamp() + make_interval(secs => lease) + (expires_at - leased_until)
FROM late
WHERE stored.namespace = late.namespace AND stored.key = late.key
