CREATE TABLE customers (
    id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    -- The SHA-256 of a long random token. It stands in for your login.
    token_digest BYTEA NOT NULL UNIQUE,
    -- How often the customer has asked for a new session in this minute.
    quota_minute TIMESTAMPTZ,
    quota_used INTEGER NOT NULL DEFAULT 0
);

-- A session charges the price that it was created with. So do not change the item or the price of
-- an order: cancel the order, and create another one.
CREATE TABLE orders (
    id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer BIGINT NOT NULL REFERENCES customers,
    item TEXT NOT NULL,
    -- Stripe charges at least 50 euro cents.
    cents BIGINT NOT NULL CHECK (cents >= 50),
    state TEXT NOT NULL DEFAULT 'unpaid'
        CHECK (state IN ('unpaid', 'paid', 'cancelled', 'shipped', 'refunded'))
);

CREATE TABLE sessions (
    -- Stripe's id, such as 'cs_123'. It is also the id of the workflow.
    id TEXT PRIMARY KEY,
    order_id BIGINT NOT NULL REFERENCES orders,
    url TEXT NOT NULL,
    -- True once `start` has succeeded. No customer gets the link before.
    has_workflow BOOLEAN NOT NULL DEFAULT false,
    -- True once the order may get another session. A paid session is never closed.
    is_closed BOOLEAN NOT NULL DEFAULT false
);

-- This index is why two tabs get the same link, and why an order is paid at most once.
CREATE UNIQUE INDEX one_session_per_order ON sessions (order_id) WHERE NOT is_closed;
