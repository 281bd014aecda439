-- No step may read the backlog of a key. `(SELECT $2)`
-- hides the limit from the planner, which then follows the index instead of sorting all rows.
WITH RECURSIVE without_key AS MATERIALIZED (
    SELECT id FROM outbox_messages
    WHERE namespace = $1 AND num_nulls(ordering_key) = 1 AND dead_at IS NULL AND due_at <= statement_timestamp()
    ORDER BY due_at, id LIMIT (SELECT $2)),
oldest AS MATERIALIZED (
    SELECT unnest(ARRAY (
        SELECT ordering_key FROM outbox_messages
        WHERE namespace = $1 AND num_nulls(ordering_key) = 0 AND dead_at IS NULL AND due_at <= statement_timestamp()
        ORDER BY due_at, id LIMIT (SELECT $11))) AS ordering_key),
-- Messages with the same ordering key are published one after another, so only the first of them is
-- leased. With `=` instead of `BETWEEN`, the planner could search for it along the primary key.
first_of_key AS MATERIALIZED (
    SELECT head.id FROM (SELECT DISTINCT ordering_key FROM oldest) AS oldest, LATERAL (
        SELECT id, due_at FROM outbox_messages
        WHERE namespace = $1 AND ordering_key BETWEEN oldest.ordering_key AND oldest.ordering_key AND num_nulls(dead_at) = 1
        ORDER BY ordering_key, id LIMIT 1) AS head
    WHERE head.due_at <= statement_timestamp()),
-- The first message of each key from `$6` on, with one index lookup for each key. Only the rows
-- that `others` reads are computed. A mark on the first message of each key would need a lock
-- between producers and relays.
heads AS (
    (SELECT id, due_at, ordering_key FROM outbox_messages
    WHERE namespace = $1 AND ordering_key >= (SELECT $6) AND num_nulls(dead_at) = 1
    ORDER BY ordering_key, id LIMIT 1)
    UNION ALL
    SELECT head.* FROM heads, LATERAL (
        SELECT id, due_at, ordering_key FROM outbox_messages
        WHERE namespace = $1 AND ordering_key > heads.ordering_key AND num_nulls(dead_at) = 1
        ORDER BY ordering_key, id LIMIT 1) AS head),
-- If the oldest messages share their keys or must wait, other keys fill the batch.
room AS MATERIALIZED (
    SELECT CASE WHEN (SELECT count(*) FROM oldest) = $11 THEN $2 - (SELECT count(*) FROM first_of_key) ELSE 0 END AS messages),
others AS MATERIALIZED (
    SELECT id FROM heads
    WHERE due_at <= statement_timestamp() AND id NOT IN (SELECT id FROM first_of_key)
    LIMIT (SELECT messages FROM room)),
-- While that search pauses, only the keys in `$10` and those of the newest messages are looked at.
likely AS MATERIALIZED (
    SELECT head.id FROM unnest(ARRAY (
        SELECT json_array_elements_text($10::json)
        UNION (SELECT ordering_key FROM outbox_messages
            WHERE namespace = $1 AND num_nulls(ordering_key) = 0 AND dead_at IS NULL AND due_at <= statement_timestamp()
            ORDER BY due_at DESC, id DESC LIMIT (SELECT 16)))) AS key, LATERAL (
        SELECT id FROM outbox_messages
        WHERE namespace = $1 AND ordering_key BETWEEN key AND key AND num_nulls(dead_at) = 1
        ORDER BY ordering_key, id LIMIT 1) AS head
    WHERE (SELECT $6) IS NULL AND (SELECT messages FROM room) > 0),
due AS MATERIALIZED (
    SELECT id, due_at, octet_length(body) AS size FROM outbox_messages
    WHERE num_nulls(dead_at) = 1 AND due_at <= statement_timestamp() AND id = ANY (ARRAY (
        SELECT id FROM without_key UNION ALL SELECT id FROM first_of_key UNION ALL SELECT id FROM others
        UNION ALL SELECT id FROM likely))
    -- Skips the rows that another relay is leasing at this moment.
    ORDER BY due_at, id LIMIT $2 FOR UPDATE SKIP LOCKED)
UPDATE outbox_messages
SET leased_by = $3, waiting_since = clock_timestamp(), due_at = clock_timestamp() + make_interval(secs => $4),
    -- The lease of another relay has expired.
    crashes = CASE WHEN leased_by <> $3 AND crashes < $7 THEN crashes + 1 ELSE crashes END,
    attempts = CASE WHEN leased_by <> $3 AND crashes < $7 THEN attempts + 1 ELSE attempts END,
    last_error = CASE WHEN leased_by <> $3 AND crashes < $7 THEN $8 ELSE last_error END
WHERE id = ANY (ARRAY (
    SELECT id FROM (SELECT id, sum(size) OVER (ORDER BY due_at, id) - size AS before FROM due) AS due WHERE before < $5))
RETURNING id, message_id, event_type, headers, ordering_key, failures, crashes, unhandled_ms,
    CASE WHEN octet_length(body) <= $9 THEN body END AS body
