-- No step may read the backlog of a key.
WITH RECURSIVE without_key AS MATERIALIZED (
    SELECT id FROM outbox_messages
    WHERE namespace = $1 AND (ordering_key IS NULL) = 1 AND dead_at IS NULL
        AND due_at <= CAST(unixepoch('subsec') * 1000 AS INTEGER)
    ORDER BY due_at, id LIMIT $2),
oldest AS MATERIALIZED (
    SELECT ordering_key FROM outbox_messages
    WHERE namespace = $1 AND (ordering_key IS NULL) = 0 AND dead_at IS NULL
        AND due_at <= CAST(unixepoch('subsec') * 1000 AS INTEGER)
    ORDER BY due_at, id LIMIT $2),
-- Messages with the same ordering key are published one after another, so only the first of them is
-- leased. With `=` instead of `>=`, the planner could search for it along the primary key.
first_of_key AS MATERIALIZED (
    SELECT id FROM (SELECT DISTINCT ordering_key FROM oldest) AS oldest CROSS JOIN outbox_messages
    WHERE due_at <= CAST(unixepoch('subsec') * 1000 AS INTEGER) AND id = (
        SELECT id FROM outbox_messages
        WHERE namespace = $1 AND ordering_key >= oldest.ordering_key AND dead_at IS NULL
        ORDER BY ordering_key, id LIMIT 1)),
-- The first message of each key from `$6` on, with one index lookup for each key. Only the rows
-- that `others` reads are computed.
heads AS (
    SELECT id, due_at, ordering_key FROM outbox_messages WHERE id = (
        SELECT id FROM outbox_messages
        WHERE namespace = $1 AND ordering_key >= $6 AND dead_at IS NULL
        ORDER BY ordering_key, id LIMIT 1)
    UNION ALL
    SELECT head.id, head.due_at, head.ordering_key FROM heads CROSS JOIN outbox_messages AS head WHERE head.id = (
        SELECT id FROM outbox_messages
        WHERE namespace = $1 AND ordering_key > heads.ordering_key AND dead_at IS NULL
        ORDER BY ordering_key, id LIMIT 1)),
-- If the oldest messages share their keys, other keys fill the batch.
others AS MATERIALIZED (
    SELECT id FROM heads
    WHERE due_at <= CAST(unixepoch('subsec') * 1000 AS INTEGER) AND id NOT IN (SELECT id FROM first_of_key)
    LIMIT CASE WHEN (SELECT count(*) FROM oldest) = $2 THEN $2 - (SELECT count(*) FROM first_of_key) ELSE 0 END),
due AS MATERIALIZED (
    SELECT id, due_at, length(body) AS size FROM outbox_messages
    WHERE id IN (SELECT id FROM without_key UNION ALL SELECT id FROM first_of_key UNION ALL SELECT id FROM others)
    ORDER BY due_at, id LIMIT $2)
UPDATE outbox_messages
SET leased_by = $3, waiting_since = CAST(unixepoch('subsec') * 1000 AS INTEGER),
    due_at = CAST(unixepoch('subsec') * 1000 AS INTEGER) + $4,
    -- The lease of another relay has expired.
    crashes = CASE WHEN leased_by <> $3 AND crashes < $7 THEN crashes + 1 ELSE crashes END,
    attempts = CASE WHEN leased_by <> $3 AND crashes < $7 THEN attempts + 1 ELSE attempts END,
    last_error = CASE WHEN leased_by <> $3 AND crashes < $7 THEN $8 ELSE last_error END
WHERE id IN (
    SELECT id FROM (SELECT id, sum(size) OVER (ORDER BY due_at, id) - size AS before FROM due) WHERE before < $5)
RETURNING id, message_id, event_type, headers, ordering_key, failures, crashes, unhandled_ms,
    CASE WHEN length(body) <= $9 THEN body END AS body
