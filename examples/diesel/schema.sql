CREATE TABLE IF NOT EXISTS orders (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    item text NOT NULL,
    note text
);
CREATE TABLE IF NOT EXISTS stock (
    item text PRIMARY KEY,
    quantity integer NOT NULL
);
INSERT INTO stock VALUES ('tea', 100), ('coffee', 0) ON CONFLICT DO NOTHING;
