WITH oldest AS MATERIALIZED (
    SELECT id, ordering_key FROM outbox_messages
    WHERE namespace = $1 AND dead_at IS NULL AND due_at <= statement_timestamp()
    ORDER BY due_at, id LIMIT $2),
-- Messages with the same ordering key are published one after another, so only the first of them is
-- leased.
first_of_key AS MATERIALIZED (
    SELECT id FROM outbox_messages WHERE due_at <= statement_timestamp() AND id = ANY (ARRAY (
        SELECT coalesce((SELECT min(id) FROM outbox_messages AS message WHERE namespace = $1
            AND message.ordering_key = oldest.ordering_key AND num_nulls(dead_at) = 1), oldest.id)
        FROM oldest))),
-- Looks at all messages, which is slow. So this is done only if most of the oldest ones cannot be
-- leased.
others AS MATERIALIZED (
    SELECT id FROM outbox_messages
    WHERE namespace = $1 AND dead_at IS NULL AND due_at <= statement_timestamp()
        AND (ordering_key IS NULL OR id IN (SELECT min(id) FROM outbox_messages WHERE namespace = $1
            AND num_nulls(dead_at) = 1 AND ordering_key IS NOT NULL GROUP BY ordering_key))
    ORDER BY due_at, id LIMIT CASE
        WHEN (SELECT count(*) FROM oldest) = $2 AND (SELECT count(*) FROM first_of_key) * 2 < $2 THEN $2 ELSE 0 END),
due AS MATERIALIZED (
    SELECT id, due_at, octet_length(body) AS size FROM outbox_messages
    WHERE dead_at IS NULL AND due_at <= statement_timestamp()
        AND id = ANY (ARRAY (SELECT id FROM first_of_key UNION ALL SELECT id FROM others))
    -- Skips the rows that another relay is leasing at this moment.
    ORDER BY due_at, id LIMIT $2 FOR UPDATE SKIP LOCKED)
UPDATE outbox_messages
SET leased_by = $3, paused_at = clock_timestamp(), due_at = clock_timestamp() + make_interval(secs => $4)
WHERE id = ANY (ARRAY (
    SELECT id FROM (SELECT id, sum(size) OVER (ORDER BY due_at, id) - size AS before FROM due) AS due WHERE before < $5))
RETURNING id, message_id, event_type, body, headers, ordering_key, failures, unhandled_ms
