CREATE TABLE IF NOT EXISTS "idempotency_records" (
    namespace TEXT NOT NULL,
    key BLOB NOT NULL,
    token BLOB NOT NULL,
    fingerprint BLOB NOT NULL,
    leased_until INTEGER,
    expires_at INTEGER NOT NULL,
    record BLOB,
    -- How long the claim lasts without a renewal, in milliseconds.
    lease INTEGER,
    -- The token of the claim that this row has replaced, or its own token if there was none. If the
    -- two tokens differ, two requests with the same key have run.
    replaced_token BLOB,
    PRIMARY KEY (namespace, key)
);
CREATE INDEX IF NOT EXISTS "idempotency_records_expires_at" ON "idempotency_records" (expires_at);
