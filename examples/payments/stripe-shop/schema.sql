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
    refunded_cents BIGINT NOT NULL DEFAULT 0
);

CREATE INDEX IF NOT EXISTS orders_of_customer ON orders (customer, id);

CREATE TABLE IF NOT EXISTS subscriptions (
    id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer BIGINT NOT NULL REFERENCES accounts,
    -- The fee for a month.
    cents BIGINT NOT NULL CHECK (cents >= 50),
    -- Such as 'cus_123', and a card that is saved for this customer, such as 'pm_123'.
    stripe_customer TEXT NOT NULL,
    stripe_card TEXT NOT NULL
);

CREATE INDEX IF NOT EXISTS subscriptions_of_customer ON subscriptions (customer);

CREATE TABLE IF NOT EXISTS invoices (
    id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    subscription BIGINT NOT NULL REFERENCES subscriptions,
    -- Such as '2030-01'.
    month TEXT NOT NULL,
    cents BIGINT NOT NULL,
    -- NULL if no collection is planned: one is open, the invoice is paid, or the shop has given up.
    next_collection_at TIMESTAMPTZ DEFAULT now(),
    -- When the job serves the customer's click on "pay now". NULL if no click is waiting.
    next_click_at TIMESTAMPTZ,
    due_at TIMESTAMPTZ GENERATED ALWAYS AS (least(next_collection_at, next_click_at)) STORED,
    UNIQUE (subscription, month)
);

CREATE INDEX IF NOT EXISTS due_invoices ON invoices (due_at) WHERE due_at IS NOT NULL;

CREATE TABLE IF NOT EXISTS collections (
    id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    invoice BIGINT NOT NULL REFERENCES invoices,
    -- Copied from the subscription, so that a new card does not change the input of a workflow.
    stripe_customer TEXT NOT NULL,
    stripe_card TEXT NOT NULL,
    payment_intent TEXT UNIQUE,
    -- True if the payment had no outcome right after its confirmation.
    is_waiting BOOLEAN NOT NULL DEFAULT false,
    -- True if a click has caused this collection, and false if the schedule has.
    is_click BOOLEAN NOT NULL DEFAULT false,
    -- The earlier `next_collection_at` of the invoice. After a click, the invoice gets it back.
    scheduled_at TIMESTAMPTZ,
    -- NULL without a decline. True after `do_not_try_again`.
    is_hard_decline BOOLEAN,
    closed_at TIMESTAMPTZ,
    -- Only the workflow of the collection changes this.
    state TEXT NOT NULL DEFAULT 'open' CHECK (state IN ('open', 'paid', 'declined', 'failed'))
);

-- This index is what prevents a second charge for an invoice.
CREATE UNIQUE INDEX IF NOT EXISTS one_open_or_paid_collection ON collections (invoice)
    WHERE state IN ('open', 'paid');
CREATE INDEX IF NOT EXISTS collections_of_invoice ON collections (invoice);
CREATE INDEX IF NOT EXISTS open_collections ON collections (id) WHERE state = 'open';

-- A click cannot charge these cards. Card networks allow about 15 tries in 30 days, and the
-- schedule needs five of them.
CREATE OR REPLACE VIEW blocked_cards AS
    SELECT invoice, stripe_card AS card FROM collections WHERE state = 'declined'
    GROUP BY invoice, stripe_card
    HAVING bool_or(is_hard_decline)
        OR count(*) FILTER (WHERE is_click AND closed_at >= now() - INTERVAL '30 days') >= 10;

-- The consumer of the event `order.shipped` writes here.
CREATE TABLE IF NOT EXISTS notifications (
    order_id BIGINT NOT NULL REFERENCES orders
);

-- Sample products.
INSERT INTO products VALUES ('tea', 500, 1000), ('vase', 3000, 1000) ON CONFLICT DO NOTHING;
