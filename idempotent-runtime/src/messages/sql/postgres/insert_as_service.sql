-- Stores a message with the role of the service. The three statements are sent together, so the
-- transaction gets its own role back even if the caller is cancelled. Such a query cannot have
-- placeholders, so it reads the values that `prepare_insert.sql` has set.
SELECT set_config('role', current_setting('idempotent.service_role'), true);
INSERT INTO outbox_messages (namespace, message_id, event_type, body, headers, ordering_key)
SELECT value ->> 0, value ->> 1, value ->> 2, decode(value ->> 3, 'hex'), value ->> 4, value ->> 5
FROM (SELECT current_setting('idempotent.message')::json AS value) AS message;
SELECT set_config('role', current_setting('idempotent.handler_role'), true)
