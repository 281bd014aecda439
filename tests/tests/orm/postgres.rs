//! The tests on PostgreSQL.

#[path = "shared/mod.rs"]
mod shared;

use idempotent_runtime::{Tx, messages::Failure, sqlx::Postgres as Db};
use idempotent_tests::postgres::PostgresDatabase as Database;
use sea_orm::{ConnectionTrait as _, TransactionError};

const MODULE: &str = "postgres";
const SLOW_QUERY: &str = "SELECT pg_sleep(0.3)";

async fn create_database() -> (String, Database) {
    let database = Database::new().await;
    (database.url().to_owned(), database)
}

#[tokio::test]
async fn a_lost_connection_is_an_outage_and_no_failure_of_a_message() {
    let database = Database::new().await;
    let mut tx = Tx::from(database.pool(1).begin().await.unwrap());
    let disconnect = "SELECT pg_terminate_backend(pg_backend_pid())";
    let error = tx
        .sea_orm()
        .execute_unprepared(disconnect)
        .await
        .unwrap_err();
    let in_savepoint = TransactionError::Transaction(error.clone());
    for failure in [Failure::from(error), Failure::from(in_savepoint)] {
        assert!(matches!(failure, Failure::Outage(_)), "{failure:?}");
    }
}
