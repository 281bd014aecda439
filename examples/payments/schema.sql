CREATE TABLE IF NOT EXISTS products (
    item TEXT PRIMARY KEY,
    price INTEGER NOT NULL,
    stock INTEGER NOT NULL
);

CREATE TABLE IF NOT EXISTS carts (
    id INTEGER PRIMARY KEY,
    customer TEXT NOT NULL,
    item TEXT NOT NULL,
    quantity INTEGER NOT NULL CHECK (quantity > 0),
    -- True while an order for this cart is pending, and after it has shipped.
    is_taken BOOLEAN NOT NULL DEFAULT false
);

CREATE TABLE IF NOT EXISTS orders (
    id INTEGER PRIMARY KEY,
    cart INTEGER NOT NULL,
    customer TEXT NOT NULL,
    item TEXT NOT NULL,
    quantity INTEGER NOT NULL,
    total INTEGER NOT NULL,
    -- 'pending', 'shipped', 'not paid' or 'refunded'
    state TEXT NOT NULL DEFAULT 'pending'
);
