//! The databases of the services, and what the services have written.

use std::time::Duration;

use idempotent_runtime::{PostgresStore, SqliteStore};
use idempotent_tests::{redis::RedisServer, sqlite::SqliteFile, wait::eventually};
use sqlx::{PgPool, SqlitePool};

use crate::{points::Mode, service::Arguments};

/// Where the services of a test store their data.
pub(crate) enum Storage {
    /// All services use the same database.
    Postgres { url: String, pool: PgPool },
    /// Each service has its own file.
    Sqlite,
    /// Each service has its own file for orders. The idempotency records are in Redis.
    Redis(RedisServer),
}

impl Storage {
    /// Creates the tables in an empty database.
    pub(crate) async fn postgres(url: &str, pool: PgPool) -> Self {
        PostgresStore::migrate(&pool).await.unwrap();
        let create = "CREATE TABLE orders (id bigserial PRIMARY KEY, item text, answer text)";
        sqlx::raw_sql(create).execute(&pool).await.unwrap();
        Self::Postgres {
            url: url.to_owned(),
            pool,
        }
    }

    /// The database of the service with this name.
    pub(crate) async fn database(&self, name: &str) -> ServiceDatabase {
        let name = name.to_owned();
        match self {
            Self::Postgres { url, pool } => ServiceDatabase {
                url: format!("{url}?application_name={name}"),
                redis: None,
                pool: Pool::Postgres(pool.clone()),
                _file: None,
                name,
            },
            Self::Sqlite => ServiceDatabase::in_file(name, None).await,
            Self::Redis(server) => ServiceDatabase::in_file(name, Some(server.url())).await,
        }
    }
}

/// The data of one service. The service is killed, and the next one uses the same data.
pub(crate) struct ServiceDatabase {
    /// The namespace of the idempotency records, the application name of the connections, and the
    /// item of the orders.
    pub(crate) name: String,
    url: String,
    redis: Option<String>,
    pool: Pool,
    /// Kept until the test has ended.
    _file: Option<SqliteFile>,
}

enum Pool {
    Postgres(PgPool),
    Sqlite(SqlitePool),
}

impl ServiceDatabase {
    async fn in_file(name: String, redis: Option<String>) -> Self {
        let file = SqliteFile::new();
        let pool = file.pool();
        SqliteStore::migrate(&pool).await.unwrap();
        let create = "CREATE TABLE orders (id integer PRIMARY KEY, item text, answer text)";
        sqlx::raw_sql(create).execute(&pool).await.unwrap();
        Self {
            name,
            url: file.url(),
            redis,
            pool: Pool::Sqlite(pool),
            _file: Some(file),
        }
    }

    /// The arguments of a service that uses this database.
    pub(crate) fn arguments(&self, mode: Mode) -> Arguments {
        Arguments {
            database: self.url.clone(),
            redis: self.redis.clone(),
            namespace: self.name.clone(),
            mode,
            kill: None,
            pause: Duration::ZERO,
        }
    }

    /// The answers of all orders, in the order of their creation.
    pub(crate) async fn answers(&self) -> Vec<String> {
        self.query("SELECT answer FROM orders WHERE item = $1 ORDER BY id")
            .await
    }

    /// How many responses are stored. `None` if Redis stores them.
    pub(crate) async fn records(&self) -> Option<usize> {
        if self.redis.is_some() {
            return None;
        }
        let records = self.query(
            "SELECT namespace FROM idempotency_records WHERE namespace = $1 AND record IS NOT NULL",
        );
        Some(records.await.len())
    }

    /// Returns when the server has closed all connections of a killed service.
    pub(crate) async fn until_disconnected(&self) {
        self.until_none("SELECT pid::text FROM pg_stat_activity WHERE application_name = $1")
            .await;
    }

    /// Returns when a handler has written its order and is waiting. Only for PostgreSQL.
    pub(crate) async fn until_order_written(&self) {
        let waiting = "SELECT query FROM pg_stat_activity WHERE application_name = $1 AND (
            state = 'idle' AND query = 'COMMIT'
            OR state = 'idle in transaction' AND query LIKE 'RELEASE SAVEPOINT%')";
        let is_waiting = async || !self.query(waiting).await.is_empty();
        eventually("a handler has written its order", is_waiting).await;
    }

    /// Lets the server close all connections of the service.
    pub(crate) async fn disconnect(&self) {
        let closed = self.query(
            "SELECT pg_terminate_backend(pid)::text FROM pg_stat_activity WHERE application_name = $1",
        );
        assert!(!closed.await.is_empty());
    }

    /// Returns when the service has no open transaction.
    pub(crate) async fn until_idle(&self) {
        self.until_none(
            "SELECT pid::text FROM pg_stat_activity WHERE application_name = $1 AND state <> 'idle'",
        )
        .await;
    }

    /// Waits until this query about the connections returns no row. SQLite has no connections.
    async fn until_none(&self, connections: &'static str) {
        if let Pool::Postgres(_) = &self.pool {
            let is_empty = async || self.query(connections).await.is_empty();
            eventually(connections, is_empty).await;
        }
    }

    async fn query(&self, sql: &'static str) -> Vec<String> {
        let name = &self.name;
        match &self.pool {
            Pool::Postgres(pool) => sqlx::query_scalar(sql).bind(name).fetch_all(pool).await,
            Pool::Sqlite(pool) => sqlx::query_scalar(sql).bind(name).fetch_all(pool).await,
        }
        .unwrap()
    }
}
