//! How the rate of a relay depends on the backlog and its ordering keys. The publisher answers at
//! once, so the database sets the rate.

use std::time::{Duration, Instant};

use async_trait::async_trait;
use idempotent_runtime::{
    messages::{Failure, Message, Outbox, Outcome, Publisher, Relay},
    store::SqlDatabase,
};
use sqlx::{
    AssertSqlSafe, Executor, PgPool, Pool, SqlitePool,
    sqlite::{SqliteConnectOptions, SqliteJournalMode},
};
use tokio::sync::mpsc;

/// A slow relay is measured for this time only.
const MAX_DURATION: Duration = Duration::from_secs(10);

pub(crate) async fn report(postgres: &PgPool) {
    let directory = tempfile::tempdir().expect("a directory");
    let options = SqliteConnectOptions::new()
        .filename(directory.path().join("outbox.db"))
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal);
    let sqlite = SqlitePool::connect_with(options).await.expect("a file");
    compare("postgres", postgres).await;
    compare("sqlite", &sqlite).await;
}

async fn compare<DB: SqlDatabase>(database: &str, pool: &Pool<DB>)
where
    for<'c> &'c Pool<DB>: Executor<'c>,
{
    let measure = async |name: &str, waiting, key, events| {
        let seconds = drain(&fill(pool, waiting, key).await, events).await;
        println!("US backlog_{database}/{name} {:.3}", seconds * 1e6);
        let clear = sqlx::raw_sql("DROP TABLE outbox_messages");
        clear.execute(pool).await.expect("a table");
        seconds
    };
    measure("no_key_200k", 200_000, "NULL", 50_000).await;
    measure("5000_keys_200k", 200_000, "n % 5000", 50_000).await;
    let short = measure("hot_key_2k", 2_000, "'hot'", 1_500).await;
    let long = measure("hot_key_1m", 1_000_000, "'hot'", 1_500).await;
    println!(
        "RATIO backlog_{database}/hot_key_1m_vs_2k {:.3}",
        long / short
    );
}

/// `key` is an SQL expression for the ordering key of the event number `n`.
async fn fill<DB: SqlDatabase>(pool: &Pool<DB>, waiting: u32, key: &str) -> Outbox<DB>
where
    for<'c> &'c Pool<DB>: Executor<'c>,
{
    Outbox::migrate(pool).await.expect("a table");
    let insert = format!(
        include_str!("fill_outbox.sql"),
        waiting = waiting,
        key = key
    );
    let insert = sqlx::raw_sql(AssertSqlSafe(insert));
    insert.execute(pool).await.expect("rows");
    Outbox::new(pool.clone(), "bench").await.expect("an outbox")
}

/// Publishes this many events, and returns the seconds per event.
async fn drain<DB: SqlDatabase>(outbox: &Outbox<DB>, events: u32) -> f64 {
    let (sender, mut batches) = mpsc::unbounded_channel();
    let start = Instant::now();
    let mut published = 0;
    let finished = async {
        while published < events && start.elapsed() < MAX_DURATION {
            published += batches.recv().await.expect("the relay runs");
        }
    };
    Relay::new(outbox, BatchSizes(sender)).run(finished).await;
    start.elapsed().as_secs_f64() / f64::from(published)
}

struct BatchSizes(mpsc::UnboundedSender<u32>);

#[async_trait]
impl Publisher for BatchSizes {
    async fn publish(&self, messages: &[Message]) -> Result<Vec<Outcome>, Failure> {
        self.0.send(messages.len().try_into()?)?;
        Ok(vec![Ok(()); messages.len()])
    }
}
