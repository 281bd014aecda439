//! The tests on PostgreSQL.

#[path = "shared/mod.rs"]
mod shared;

use idempotent_runtime::{Tx, messages::Failure, sqlx::Postgres as Db};
use idempotent_tests::postgres::PostgresDatabase as Database;
use sea_orm::{ConnectionTrait as _, DbBackend, Statement, TransactionError, Value};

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
        assert!(matches!(failure, Failure::Outage { .. }), "{failure:?}");
    }
}

#[tokio::test]
async fn the_same_sql_works_with_parameters_of_different_types() {
    let database = Database::new().await;
    let mut tx = Tx::from(database.pool(1).begin().await.unwrap());
    for price in [Value::from(30.0_f64), Value::from(30_i64)] {
        let sql = "SELECT (100 - $1)::bigint";
        let debit = Statement::from_sql_and_values(DbBackend::Postgres, sql, [price]);
        let balance = tx.sea_orm().query_one_raw(debit).await.unwrap().unwrap();
        assert_eq!(balance.try_get_by_index::<i64>(0).unwrap(), 70);
    }
}
