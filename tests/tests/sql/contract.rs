//! The store keeps its rules with other settings of the database.

use idempotent_runtime::{PostgresStore, SqliteStore, store::Table, testing};
use idempotent_tests::{
    postgres::{PARTITIONS, PostgresDatabase},
    sqlite::SqliteFile,
};

use super::stores;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_store_keeps_its_rules_with_every_isolation_level() {
    for level in ["repeatable read", "serializable"] {
        let database = PostgresDatabase::isolated(level).await;
        let store = stores::postgres(database.pool(10)).await;
        testing::contract(async || store.clone()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_store_keeps_its_rules_on_partitioned_tables() {
    for partitions in PARTITIONS {
        let database = PostgresDatabase::partitioned(partitions).await;
        let store = stores::postgres(database.pool(10)).await;
        testing::contract(async || store.clone()).await;
    }
}

/// The database cuts long names, so the indexes of this table could get the same name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_store_keeps_its_rules_and_indexes_under_another_table_name_in_postgres() {
    let name = "t".repeat(50);
    let database = PostgresDatabase::new().await;
    let pool = database.pool(10);
    sqlx::raw_sql("CREATE SCHEMA billing")
        .execute(&pool)
        .await
        .unwrap();
    let table = Table::new(&format!("billing.{name}")).unwrap();
    PostgresStore::migrate_table(&pool, &table).await.unwrap();
    let indexes = sqlx::query("SELECT FROM pg_indexes WHERE starts_with(indexname, $1)");
    assert_eq!(indexes.bind(&name).fetch_all(&pool).await.unwrap().len(), 7);
    let store = PostgresStore::with_table(pool, "tests", table)
        .await
        .unwrap();
    testing::contract(async || store.clone()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_store_keeps_its_rules_and_indexes_under_another_table_name_in_sqlite() {
    let name = "t".repeat(50);
    let file = SqliteFile::new();
    let pool = file.pool();
    let table = Table::new(&name).unwrap();
    SqliteStore::migrate_table(&pool, &table).await.unwrap();
    let indexes =
        sqlx::query("SELECT 1 FROM sqlite_schema WHERE type = 'index' AND instr(name, $1)");
    assert_eq!(indexes.bind(&name).fetch_all(&pool).await.unwrap().len(), 7);
    let store = SqliteStore::with_table(pool, "tests", table).await.unwrap();
    testing::contract(async || store.clone()).await;
}
