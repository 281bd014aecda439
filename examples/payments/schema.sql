CREATE TABLE carts (
    id INTEGER PRIMARY KEY,
    customer TEXT NOT NULL,
    total INTEGER NOT NULL
);

CREATE TABLE orders (
    id INTEGER PRIMARY KEY,
    customer TEXT NOT NULL,
    total INTEGER NOT NULL,
    -- NULL until the order is paid. Only paid orders are shipped.
    charge_id TEXT
);

-- The reconciliation job writes a row before it closes a journal with a charge.
CREATE TABLE planned_refunds (
    charge_id TEXT PRIMARY KEY,
    journal_id TEXT NOT NULL,
    -- True once the journal is known to be closed without a paid order.
    is_due BOOLEAN NOT NULL
);
