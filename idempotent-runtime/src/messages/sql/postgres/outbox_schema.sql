CREATE TABLE IF NOT EXISTS outbox_messages (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    namespace text NOT NULL,
    message_id text NOT NULL,
    event_type text NOT NULL,
    body bytea NOT NULL,
    headers text NOT NULL,
    ordering_key text,
    enqueued_at timestamptz NOT NULL DEFAULT statement_timestamp(),
    -- `attempts` counts all failed attempts, `failures` only those that count for the retry limit.
    attempts bigint NOT NULL DEFAULT 0,
    failures bigint NOT NULL DEFAULT 0,
    due_at timestamptz NOT NULL DEFAULT statement_timestamp(),
    leased_by bytea,
    last_error text,
    dead_at timestamptz,
    -- The start of the current lease or pause. `due_at` is its end.
    paused_at timestamptz,
    -- How long the message has waited for a replica that has a handler for it: the sum of the
    -- pauses.
    unhandled_ms bigint NOT NULL DEFAULT 0
);
CREATE INDEX IF NOT EXISTS outbox_messages_due_at ON outbox_messages (namespace, due_at, id) WHERE dead_at IS NULL;
-- `num_nulls(dead_at) = 1` means `dead_at IS NULL`. Queries by ordering key use this spelling, so
-- that the planner cannot choose the index above for them.
CREATE INDEX IF NOT EXISTS outbox_messages_ordering_key ON outbox_messages (namespace, ordering_key, id) WHERE ordering_key IS NOT NULL AND num_nulls(dead_at) = 1;
CREATE INDEX IF NOT EXISTS outbox_messages_dead_at ON outbox_messages (dead_at) WHERE dead_at IS NOT NULL;
