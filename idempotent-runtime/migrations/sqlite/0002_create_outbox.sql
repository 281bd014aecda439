-- The outbox of idempotent-runtime: the events that are not published yet.
-- Apply this file once, in a transaction.

CREATE TABLE outbox_messages (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    namespace TEXT NOT NULL,
    message_id TEXT NOT NULL,
    event_type TEXT NOT NULL,
    body BLOB NOT NULL,
    headers TEXT NOT NULL,
    ordering_key TEXT,
    enqueued_at INTEGER NOT NULL DEFAULT (CAST(unixepoch('subsec') * 1000 AS INTEGER)),
    -- `attempts` counts all failed attempts, `failures` only those that count for the retry limit.
    attempts INTEGER NOT NULL DEFAULT 0,
    failures INTEGER NOT NULL DEFAULT 0,
    -- How many relays in a row have crashed while they published the message.
    crashes INTEGER NOT NULL DEFAULT 0,
    due_at INTEGER NOT NULL DEFAULT (CAST(unixepoch('subsec') * 1000 AS INTEGER)),
    leased_by BLOB,
    last_error TEXT,
    dead_at INTEGER,
    -- The start of the current lease or backoff. `due_at` is its end.
    waiting_since INTEGER,
    -- How long the message has waited for a replica that has a handler for it: the sum of the
    -- backoffs.
    unhandled_ms INTEGER NOT NULL DEFAULT 0
);
-- Messages without an ordering key have their own range, so the backlog of a key does not hide
-- them.
CREATE INDEX outbox_messages_due_at ON outbox_messages (namespace, (ordering_key IS NULL), due_at, id) WHERE dead_at IS NULL;
CREATE INDEX outbox_messages_ordering_key ON outbox_messages (namespace, ordering_key, id) WHERE ordering_key IS NOT NULL AND dead_at IS NULL;
CREATE INDEX outbox_messages_dead_at ON outbox_messages (dead_at) WHERE dead_at IS NOT NULL;

-- The name of this column is the version of the table. Its value is always NULL.
ALTER TABLE outbox_messages ADD COLUMN outbox_version_2 INTEGER;
