CREATE TABLE orders (
    id   bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    item text NOT NULL
);

-- The table of the variant `by_hand`.
CREATE TABLE responses (
    key  text PRIMARY KEY,
    body text
);
