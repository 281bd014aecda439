CREATE TABLE IF NOT EXISTS "idempotency_records" (
    namespace text NOT NULL,
    key bytea NOT NULL,
    token bytea NOT NULL,
    fingerprint bytea NOT NULL,
    leased_until timestamptz,
    expires_at timestamptz NOT NULL,
    record bytea,
    -- How long the claim lasts without a renewal, in seconds.
    lease double precision,
    -- The token of the claim that this row has replaced, or its own token if there was none. If the
    -- two tokens differ, two requests with the same key have run.
    replaced_token bytea,
    PRIMARY KEY (namespace, key)
);
CREATE INDEX IF NOT EXISTS "idempotency_records_expires_at" ON "idempotency_records" (expires_at);
