//! The tables of `schema.sql`.

diesel::table! {
    orders (id) {
        id -> BigInt,
        item -> Text,
        note -> Nullable<Text>,
    }
}

diesel::table! {
    stock (item) {
        item -> Text,
        quantity -> Integer,
    }
}
