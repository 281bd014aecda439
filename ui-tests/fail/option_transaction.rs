use idempotent_runtime::{Tx, idempotent};

#[idempotent(isolation = "serializable", changes_role)]
async fn without_transaction() {}

#[idempotent(transaction, isolation = "snapshot", changes_role = true)]
async fn with_wrong_values(_tx: Tx<sqlx::Postgres>) {}

fn main() {
    let _ = (without_transaction, with_wrong_values);
}
