-- Deletes up to $1 rows that have expired between $2 and $3 seconds ago.
--
-- Rows that another transaction is writing or purging are left for the next time. The arrays make
-- PostgreSQL find each row by the primary key. With a plain join it may read the whole table.
-- A row address would be faster, but is not unique in a partitioned table.
WITH expired AS MATERIALIZED (
    SELECT namespace, key
    FROM idempotency_records
    -- An open journal never expires, and is not in the index.
    WHERE (journal_state IS NULL OR journal_state = 'empty')
        AND expires_at <= statement_timestamp() - make_interval(secs => $2)
        AND expires_at >= statement_timestamp() - make_interval(secs => $3)
    ORDER BY expires_at
    LIMIT $1
    FOR UPDATE SKIP LOCKED
)
DELETE FROM idempotency_records AS stored
USING unnest(
    ARRAY (SELECT namespace FROM expired),
    ARRAY (SELECT key FROM expired)
) AS purged (namespace, key)
WHERE stored.namespace = purged.namespace AND stored.key = purged.key
    AND (stored.expires_at <= statement_timestamp()) IS TRUE
