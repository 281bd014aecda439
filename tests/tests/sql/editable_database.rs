//! A service on a database that a test can change.

use idempotent_tests::{postgres::PostgresDatabase, service::Service, sqlite::SqliteFile};
use sqlx::AssertSqlSafe;

use super::stores;

pub(crate) struct EditableDatabase {
    pub(crate) service: Service,
    database: Database,
}

enum Database {
    Postgres(PostgresDatabase),
    Sqlite(SqliteFile),
}

impl EditableDatabase {
    pub(crate) async fn postgres() -> Self {
        let database = PostgresDatabase::new().await;
        let store = async || stores::postgres(database.pool(10)).await;
        let service = Service::on([store().await, store().await]);
        Self {
            service,
            database: Database::Postgres(database),
        }
    }

    pub(crate) async fn sqlite() -> Self {
        let file = SqliteFile::new();
        let service = Service::on([stores::sqlite(&file).await, stores::sqlite(&file).await]);
        Self {
            service,
            database: Database::Sqlite(file),
        }
    }

    /// Sets a column in all rows. Each database has its own SQL for the value.
    pub(crate) async fn set(&self, column: &str, postgres: &str, sqlite: &str) {
        let set =
            |value| AssertSqlSafe(format!("UPDATE idempotency_records SET {column} = {value}"));
        let changed = match &self.database {
            Database::Postgres(database) => {
                let done = sqlx::raw_sql(set(postgres))
                    .execute(&database.pool(1))
                    .await;
                done.unwrap().rows_affected()
            }
            Database::Sqlite(file) => {
                let done = sqlx::raw_sql(set(sqlite)).execute(&file.pool()).await;
                done.unwrap().rows_affected()
            }
        };
        assert!(changed > 0, "the table is empty");
    }
}
