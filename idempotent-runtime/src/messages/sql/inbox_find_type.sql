SELECT event_type FROM inbox_messages WHERE consumer = $1 AND message_id = $2
