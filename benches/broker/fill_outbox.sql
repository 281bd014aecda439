-- A template for `format!`.
WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {waiting})
INSERT INTO outbox_messages (namespace, message_id, event_type, body, headers, ordering_key)
SELECT 'bench', n, 'bench.placed', 'tea', '[]', {key} FROM numbers;

ANALYZE outbox_messages
