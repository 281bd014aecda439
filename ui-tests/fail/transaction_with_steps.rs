use idempotent_runtime::{Tx, idempotent};
use sqlx::Postgres;

// The attribute recognizes the type by its name.
struct Steps;

#[idempotent(transaction)]
async fn with_tx(_steps: Steps, _tx: Tx<Postgres>) {}

#[idempotent(transaction)]
async fn without_tx(_steps: crate::Steps) {}

#[idempotent]
async fn without_the_option(_steps: Steps) {}

fn main() {}
