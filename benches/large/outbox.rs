//! An outbox in either database, and the CPU time that it costs to empty it.

use std::{collections::HashMap, fs, ops::Range, time::Duration};

use async_trait::async_trait;
use cpu_time::ProcessTime;
use idempotent_runtime::{
    messages::{Failure, Message, Outbox, Outcome, Publisher, Relay},
    store::SqlDatabase,
};
use sqlx::{
    AssertSqlSafe, PgPool, Pool, Postgres, Row as _, Sqlite, SqlitePool,
    sqlite::{SqliteConnectOptions, SqliteJournalMode, SqliteSynchronous},
};
use tempfile::TempDir;
use tokio::sync::watch;

use crate::postgres_server::Server;

pub(crate) trait Backend: SqlDatabase {
    const LABEL: &str;
    /// An SQL expression for an hour, which can be added to a time.
    const HOUR: &str;

    async fn run_sql(pool: &Pool<Self>, sql: String);

    /// The floor of a relay: reads and then deletes each of these rows.
    async fn relay_by_hand(pool: &Pool<Self>, ids: Range<i64>);

    /// The server's processes that work for this one.
    async fn backends(pool: &Pool<Self>) -> Vec<i32>;
}

macro_rules! backend {
    ($db:ty, $label:literal, $hour:literal, $backends:literal) => {
        impl Backend for $db {
            const LABEL: &str = $label;
            const HOUR: &str = $hour;

            async fn run_sql(pool: &Pool<Self>, sql: String) {
                let run = sqlx::raw_sql(AssertSqlSafe(sql)).execute(pool).await;
                run.expect("valid SQL");
            }

            async fn relay_by_hand(pool: &Pool<Self>, ids: Range<i64>) {
                let mut connection = pool.acquire().await.expect("a connection");
                for id in ids {
                    let select = sqlx::query("SELECT body FROM outbox_messages WHERE id = $1");
                    let row = select.bind(id).fetch_one(&mut *connection).await;
                    let _body: Vec<u8> = row.expect("a row").get("body");
                    let delete = sqlx::query("DELETE FROM outbox_messages WHERE id = $1");
                    let deleted = delete.bind(id).execute(&mut *connection).await;
                    deleted.expect("a row");
                }
            }

            async fn backends(pool: &Pool<Self>) -> Vec<i32> {
                let pids = sqlx::query_scalar($backends).fetch_all(pool).await;
                pids.expect("the database answers")
            }
        }
    };
}
backend!(
    Postgres,
    "postgres",
    "interval '1 hour'",
    "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend'"
);
backend!(Sqlite, "sqlite", "3600000", "SELECT 0 WHERE false");

/// Both databases. They are deleted together with this value.
pub(crate) struct Databases {
    pub(crate) postgres: PgPool,
    pub(crate) sqlite: SqlitePool,
    _server: Server,
    _directory: TempDir,
}

impl Databases {
    /// Commits do not wait for the disk, so that a case has more events in its time.
    pub(crate) async fn start() -> Self {
        let server = Server::with(&["synchronous_commit=off"]);
        let directory = tempfile::tempdir().expect("a directory");
        let options = SqliteConnectOptions::new()
            .filename(directory.path().join("outbox.db"))
            .create_if_missing(true)
            .journal_mode(SqliteJournalMode::Wal)
            .synchronous(SqliteSynchronous::Normal);
        Self {
            postgres: PgPool::connect(&server.url()).await.expect("a server"),
            sqlite: SqlitePool::connect_with(options).await.expect("a file"),
            _server: server,
            _directory: directory,
        }
    }
}

/// Creates the table again, so that its ids begin at 1.
pub(crate) async fn empty_outbox<DB: Backend>(pool: &Pool<DB>) -> Outbox<DB> {
    DB::run_sql(pool, "DROP TABLE IF EXISTS outbox_messages".to_owned()).await;
    Outbox::migrate(pool).await.expect("a table");
    Outbox::new(pool.clone(), "bench").await.expect("an outbox")
}

/// Stores the messages in one transaction.
pub(crate) async fn store<DB: Backend>(
    pool: &Pool<DB>,
    outbox: &Outbox<DB>,
    messages: impl IntoIterator<Item = Message>,
) {
    let mut transaction = pool.begin().await.expect("a transaction");
    for message in messages {
        let stored = outbox.publish_message(&mut transaction, &message).await;
        stored.expect("a row");
    }
    transaction.commit().await.expect("a commit");
}

/// Runs a relay until `work` ends, and returns the CPU seconds for each event that it has published.
/// `work` can watch the number of these events.
pub(crate) async fn relay<DB: Backend>(
    pool: &Pool<DB>,
    outbox: &Outbox<DB>,
    work: impl AsyncFnOnce(watch::Receiver<usize>),
) -> f64 {
    let (counter, published) = watch::channel(0);
    let relay = Relay::new(outbox, Counter(counter));
    let seconds = cpu_seconds(pool, relay.run(work(published.clone()))).await;
    seconds / *published.borrow() as f64
}

/// The CPU seconds for each event of a loop that reads and deletes the rows with these ids.
pub(crate) async fn floor<DB: Backend>(pool: &Pool<DB>, ids: Range<i64>) -> f64 {
    let events = ids.end - ids.start;
    cpu_seconds(pool, DB::relay_by_hand(pool, ids)).await / events as f64
}

/// The CPU time of this process and of its backends in PostgreSQL.
async fn cpu_seconds<DB: Backend>(pool: &Pool<DB>, work: impl Future<Output = ()>) -> f64 {
    let before = backend_times(pool).await;
    let start = ProcessTime::now();
    Box::pin(work).await;
    let mut time = start.elapsed();
    for (pid, after) in backend_times(pool).await {
        time += after.saturating_sub(before.get(&pid).copied().unwrap_or_default());
    }
    time.as_secs_f64()
}

async fn backend_times<DB: Backend>(pool: &Pool<DB>) -> HashMap<i32, Duration> {
    let time = |pid| {
        let stats = fs::read_to_string(format!("/proc/{pid}/schedstat")).expect("Linux");
        let nanos = stats.split(' ').next().and_then(|nanos| nanos.parse().ok());
        (pid, Duration::from_nanos(nanos.expect("a number")))
    };
    DB::backends(pool).await.into_iter().map(time).collect()
}

/// A publisher that only counts.
struct Counter(watch::Sender<usize>);

#[async_trait]
impl Publisher for Counter {
    async fn publish(&self, messages: &[Message]) -> Result<Vec<Outcome>, Failure> {
        self.0.send_modify(|count| *count += messages.len());
        Ok(vec![Ok(()); messages.len()])
    }

    fn prefers_batches(&self) -> bool {
        true
    }
}
