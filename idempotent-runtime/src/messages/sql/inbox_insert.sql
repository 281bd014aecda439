INSERT INTO inbox_messages (consumer, message_id, event_type, fact)
VALUES ($1, $2, $3, $4)
ON CONFLICT DO NOTHING
RETURNING CAST(1 AS bigint)
