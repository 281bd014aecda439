-- No step may read the backlog of a key.
--
-- A `+` hides the value of a parameter from the planner. If the plan depends on such a value, SQLite
-- compiles the statement again for each lease, which takes longer than executing it.
WITH RECURSIVE without_key AS MATERIALIZED (
    SELECT id, due_at FROM outbox_messages
    WHERE namespace = +$1 AND (ordering_key IS NULL) = 1 AND dead_at IS NULL
        AND due_at <= CAST(unixepoch('subsec') * 1000 AS INTEGER)
    ORDER BY due_at, id LIMIT +$2),
-- To read a column that follows the body, SQLite walks through the whole body. So if the oldest body
-- is large, only about 1 MiB of messages are read for their keys.
sample AS MATERIALIZED (
    SELECT 1 + 1048576 / (1 + coalesce((
        SELECT length(body) FROM outbox_messages
        WHERE namespace = +$1 AND (ordering_key IS NULL) = 0 AND dead_at IS NULL
        ORDER BY due_at, id LIMIT 1), 0)) AS messages),
oldest AS MATERIALIZED (
    SELECT ordering_key FROM outbox_messages
    WHERE namespace = +$1 AND (ordering_key IS NULL) = 0 AND dead_at IS NULL
        AND due_at <= CAST(unixepoch('subsec') * 1000 AS INTEGER)
    ORDER BY due_at, id LIMIT (SELECT min($11, messages) FROM sample)),
-- Messages with the same ordering key are published one after another, so only the first of them is
-- leased. With `=` instead of `>=`, the planner could search for it along the primary key.
first_of_key AS MATERIALIZED (
    SELECT id, due_at FROM (SELECT DISTINCT ordering_key FROM oldest) AS oldest CROSS JOIN outbox_messages
    WHERE due_at <= CAST(unixepoch('subsec') * 1000 AS INTEGER) AND id = (
        SELECT id FROM outbox_messages
        WHERE namespace = +$1 AND ordering_key >= oldest.ordering_key AND dead_at IS NULL
        ORDER BY ordering_key, id LIMIT 1)),
-- The first message of each key from `$6` on, with one index lookup for each key. Only the rows
-- that `others` reads are computed.
heads AS (
    SELECT id, due_at, ordering_key FROM outbox_messages WHERE id = (
        SELECT id FROM outbox_messages
        WHERE namespace = +$1 AND ordering_key >= +$6 AND dead_at IS NULL
        ORDER BY ordering_key, id LIMIT 1)
    UNION ALL
    SELECT head.id, head.due_at, head.ordering_key FROM heads CROSS JOIN outbox_messages AS head WHERE head.id = (
        SELECT id FROM outbox_messages
        WHERE namespace = +$1 AND ordering_key > heads.ordering_key AND dead_at IS NULL
        ORDER BY ordering_key, id LIMIT 1)),
-- If the oldest messages share their keys or must wait, other keys fill the batch.
room AS MATERIALIZED (
    SELECT CASE WHEN (SELECT count(*) FROM oldest) = (SELECT min($11, messages) FROM sample)
        THEN $2 - (SELECT count(*) FROM first_of_key) ELSE 0 END AS messages),
others AS MATERIALIZED (
    SELECT id, due_at FROM heads
    WHERE due_at <= CAST(unixepoch('subsec') * 1000 AS INTEGER) AND id NOT IN (SELECT id FROM first_of_key)
    LIMIT (SELECT messages FROM room)),
-- While that search pauses, only the keys in `$10` and those of the newest messages are looked at.
likely AS MATERIALIZED (
    SELECT id, due_at FROM (
        SELECT value AS key FROM json_each($10)
        UNION SELECT ordering_key FROM (
            SELECT ordering_key FROM outbox_messages
            WHERE namespace = +$1 AND (ordering_key IS NULL) = 0 AND dead_at IS NULL
                AND due_at <= CAST(unixepoch('subsec') * 1000 AS INTEGER)
            ORDER BY due_at DESC, id DESC LIMIT (SELECT min(16, messages) FROM sample))
        LIMIT CASE WHEN $6 IS NULL AND (SELECT messages FROM room) > 0 THEN -1 ELSE 0 END
    ) AS keys CROSS JOIN outbox_messages
    WHERE due_at <= CAST(unixepoch('subsec') * 1000 AS INTEGER) AND id = (
        SELECT id FROM outbox_messages
        WHERE namespace = +$1 AND ordering_key >= keys.key AND dead_at IS NULL
        ORDER BY ordering_key, id LIMIT 1)),
due AS MATERIALIZED (
    SELECT id, due_at, (SELECT length(body) FROM outbox_messages WHERE id = found.id) AS size FROM (
        SELECT * FROM without_key UNION SELECT * FROM first_of_key UNION SELECT * FROM others UNION SELECT * FROM likely
        ORDER BY due_at, id LIMIT +$2) AS found)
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
