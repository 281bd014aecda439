-- The inbox of idempotent-runtime: the ids of the messages that were handled.
-- Apply this file once, in a transaction.

CREATE TABLE inbox_messages (
    consumer TEXT NOT NULL,
    message_id TEXT NOT NULL,
    event_type TEXT NOT NULL,
    fact TEXT,
    processed_at INTEGER NOT NULL DEFAULT (CAST(unixepoch('subsec') * 1000 AS INTEGER)),
    PRIMARY KEY (consumer, message_id)
);
CREATE UNIQUE INDEX inbox_messages_fact ON inbox_messages (consumer, event_type, fact) WHERE fact IS NOT NULL;
CREATE INDEX inbox_messages_age ON inbox_messages (consumer, processed_at);

-- The name of this column is the version of the table. Its value is always NULL.
ALTER TABLE inbox_messages ADD COLUMN inbox_version_3 INTEGER;
