-- Without this lock, one of two migrations that run together would fail.
SELECT pg_advisory_xact_lock(0);

CREATE TABLE IF NOT EXISTS accounts (
    id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    -- In HTTP Basic authentication, a colon ends the name.
    name TEXT NOT NULL UNIQUE CHECK (name ~ '^[^:]+$'),
    role TEXT NOT NULL CHECK (role IN ('customer', 'support', 'operator')),
    password_digest BYTEA NOT NULL
);

CREATE TABLE IF NOT EXISTS products (
    item TEXT PRIMARY KEY,
    -- Stripe charges at least 50 euro cents.
    cents BIGINT NOT NULL CHECK (cents >= 50),
    stock BIGINT NOT NULL CHECK (stock >= 0)
);

CREATE TABLE IF NOT EXISTS orders (
    id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer BIGINT NOT NULL REFERENCES accounts,
    item TEXT NOT NULL REFERENCES products,
    cents BIGINT NOT NULL,
    -- The last three states are final. In the others, the order has an open workflow.
    state TEXT NOT NULL DEFAULT 'pending'
        CHECK (state IN ('pending', 'authenticating', 'paid', 'shipped', 'unpaid', 'refunded')),
    payment_intent TEXT UNIQUE,
    -- How often the customer has asked for the client secret.
    secret_requests BIGINT NOT NULL DEFAULT 0,
    -- The partial refunds that have begun, and have not succeeded yet.
    refunding_cents BIGINT NOT NULL DEFAULT 0,
    refunded_cents BIGINT NOT NULL DEFAULT 0,
    -- The index for a customer's orders. A `CREATE INDEX IF NOT EXISTS` would lock the table at each
    -- migration, even if the index exists, and the writes of all replicas would wait.
    UNIQUE (customer, id)
);

-- The consumer of the event `order.shipped` writes here.
CREATE TABLE IF NOT EXISTS notifications (
    order_id BIGINT NOT NULL REFERENCES orders
);

-- The namespace with which the first replica has started.
CREATE TABLE IF NOT EXISTS installation (
    is_only_row BOOLEAN PRIMARY KEY DEFAULT true CHECK (is_only_row),
    namespace TEXT NOT NULL
);

-- Sample products.
INSERT INTO products VALUES ('tea', 500, 1000), ('vase', 3000, 1000) ON CONFLICT DO NOTHING;
