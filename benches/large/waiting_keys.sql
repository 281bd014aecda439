-- A template for `format!`.
WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {events})
INSERT INTO outbox_messages (namespace, message_id, event_type, body, headers, ordering_key)
SELECT 'bench', n, 'bench.placed', 'tea', '[]',
    CASE WHEN n <= {waiting} THEN 'customer-' || (n % nullif({keys}, 0)) ELSE 'healthy' END
FROM numbers WHERE n <= {events};

UPDATE outbox_messages SET due_at = due_at + {hour} WHERE id <= {keys};

ANALYZE outbox_messages
