-- Without this lock, one of two migrations that run together would fail.
SELECT pg_advisory_xact_lock(0);

CREATE TABLE IF NOT EXISTS accounts (
    id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    -- In HTTP Basic authentication, a colon ends the name.
    name TEXT NOT NULL UNIQUE CHECK (name ~ '^[^:]+$'),
    role TEXT NOT NULL CHECK (role IN ('customer', 'reader', 'decider')),
    password_digest BYTEA NOT NULL
);

CREATE TABLE IF NOT EXISTS products (
    item TEXT PRIMARY KEY,
    cents BIGINT NOT NULL CHECK (cents > 0)
);

CREATE TABLE IF NOT EXISTS orders (
    id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer BIGINT NOT NULL REFERENCES accounts,
    item TEXT NOT NULL REFERENCES products,
    cents BIGINT NOT NULL
);

CREATE TABLE IF NOT EXISTS balances (
    customer BIGINT PRIMARY KEY REFERENCES accounts,
    cents BIGINT NOT NULL CHECK (cents >= 0)
);

-- The bank's ids of the deposits that were credited.
CREATE TABLE IF NOT EXISTS deposits (
    id TEXT PRIMARY KEY
);

CREATE TABLE IF NOT EXISTS payouts (
    id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer BIGINT NOT NULL REFERENCES accounts,
    -- The client's `Idempotency-Key`.
    key TEXT NOT NULL,
    cents BIGINT NOT NULL,
    -- The cents of a pending payout are reserved. 'rejected' means that the balance was too low.
    state TEXT NOT NULL CHECK (state IN ('pending', 'paid', 'failed', 'rejected')),
    -- The bank's id.
    transfer TEXT,
    UNIQUE (customer, key)
);

-- The namespace with which the first replica has started.
CREATE TABLE IF NOT EXISTS installation (
    is_only_row BOOLEAN PRIMARY KEY DEFAULT true CHECK (is_only_row),
    namespace TEXT NOT NULL
);

-- A sample product.
INSERT INTO products VALUES ('tea', 500) ON CONFLICT DO NOTHING;
