//! A PostgreSQL server for one run, so that no run inherits dead rows or a vacuum from another.

use std::time::{Duration, Instant};

use sqlx::{
    PgPool,
    postgres::{PgConnectOptions, PgPoolOptions},
};
use tokio::time::sleep;

use super::{postgres_server::Server, proxy::Proxy};

const POOL_SIZE: u32 = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(crate) struct Database {
    /// For the set-up and the checks. Workers have pools of their own.
    pub(crate) pool: PgPool,
    server: Server,
}

impl Database {
    pub(crate) async fn start() -> Self {
        let server = Server::start();
        let pool = PgPool::connect(&server.url()).await.expect("a database");
        Self { pool, server }
    }

    pub(crate) fn port(&self) -> u16 {
        self.server.port
    }

    /// Returns the pool of one replica, with all its connections open.
    pub(crate) async fn connect(&self) -> PgPool {
        self.connect_to(self.port()).await
    }

    pub(crate) async fn connect_through(&self, proxy: &Proxy) -> PgPool {
        self.connect_to(proxy.port).await
    }

    async fn connect_to(&self, port: u16) -> PgPool {
        let options: PgConnectOptions = self.server.url().parse().expect("a valid URL");
        PgPoolOptions::new()
            .min_connections(POOL_SIZE)
            .max_connections(POOL_SIZE)
            .connect_with(options.port(port))
            .await
            .expect("a database")
    }

    /// Gives the planner the statistics that autovacuum would collect within a minute.
    pub(crate) async fn analyze(&self) {
        let analyzed = sqlx::raw_sql("ANALYZE").execute(&self.pool).await;
        analyzed.expect("statistics");
    }

    pub(crate) async fn wal_position(&self) -> i64 {
        self.number("SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint")
            .await
    }

    /// Repeats the query until it returns zero, and returns when that query was sent.
    pub(crate) async fn wait_for_zero(&self, query: &'static str) -> Instant {
        loop {
            // A query sees the rows as they were at its start, however long it takes.
            let sent_at = Instant::now();
            if self.number(query).await == 0 {
                return sent_at;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) async fn number(&self, query: &'static str) -> i64 {
        let number = sqlx::query_scalar(query).fetch_one(&self.pool).await;
        number.expect("a number")
    }
}
