use idempotent_runtime::{Tx, idempotent};
use sqlx::Postgres;

#[idempotent(own_transaction, transaction)]
async fn with_transaction(_tx: Tx<Postgres>) {}

#[idempotent(on_store_failure = "open", own_transaction)]
async fn fails_open() {}

#[idempotent(own_transaction, isolation = "serializable", changes_role)]
async fn with_options_of_a_transaction() {}

#[idempotent(own_transaction = true)]
async fn with_a_value() {}

#[idempotent(own_transaction, lease = "5s", on_store_failure = "closed")]
async fn allowed() {}

fn main() {}
