DELETE FROM inbox_messages
WHERE consumer = $2 AND message_id = ANY (ARRAY (
    SELECT message_id FROM inbox_messages
    WHERE consumer = $2 AND processed_at <= statement_timestamp() - make_interval(secs => $1)
    ORDER BY processed_at LIMIT $3 FOR UPDATE SKIP LOCKED))
