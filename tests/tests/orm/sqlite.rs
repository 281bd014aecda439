//! The tests on SQLite.

#[path = "shared/mod.rs"]
mod shared;

use idempotent_runtime::sqlx::Sqlite as Db;
use idempotent_tests::sqlite::SqliteFile as Database;

const MODULE: &str = "sqlite";
const SLOW_QUERY: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000000) SELECT max(i) FROM n";

async fn create_database() -> (String, Database) {
    let file = Database::new();
    drop(file.pool().acquire().await.unwrap());
    (file.url(), file)
}
