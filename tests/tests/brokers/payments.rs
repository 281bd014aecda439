//! A consumer that stores payments, and its database.

use std::{collections::HashMap, sync::Arc, time::Duration};

use idempotent_runtime::messages::{
    Consumer, Delivery, Event, Failure, Inbox, MessageBusSettings, Outbox,
};
use idempotent_tests::{sqlite::SqliteFile, wait::eventually};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sqlx::{Database, PgPool, Pool, Postgres, Sqlite};
use tokio::{
    sync::RwLock,
    time::{Instant, sleep},
};

/// The type of most events.
pub(crate) const PAID: &str = "paid";
pub(crate) const SHORT: Duration = Duration::from_millis(100);

/// Three retries, after at most 100, 200 and 400 ms.
pub(crate) fn settings(prefetch: u16) -> MessageBusSettings {
    let settings = MessageBusSettings::default().prefetch(prefetch);
    settings.retry_limit(3).min_backoff(SHORT)
}

/// A payment, and what its handler does before it returns.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Paid {
    pub(crate) item: String,
    /// How many calls fail.
    pub(crate) fails: usize,
    /// Returns a permanent failure.
    pub(crate) rejects: bool,
    /// Returns an error of the database connection.
    pub(crate) breaks: bool,
    /// The time between two statements, in milliseconds.
    pub(crate) takes: u64,
}

impl Event for Paid {
    const TYPE: &'static str = PAID;
}

impl Paid {
    pub(crate) fn json(&self) -> String {
        serde_json::to_string(self).unwrap()
    }
}

/// The body of an event whose handler succeeds at once.
pub(crate) fn paid(item: &str) -> String {
    let item = item.to_owned();
    Paid {
        item,
        ..Paid::default()
    }
    .json()
}

/// The times at which each item was handled.
#[derive(Debug, Clone, Default)]
pub(crate) struct Calls(Arc<Mutex<HashMap<String, Vec<Instant>>>>);

impl Calls {
    /// Adds a call, and returns the number of earlier calls.
    fn add(&self, item: &str) -> usize {
        let mut calls = self.0.lock();
        let calls = calls.entry(item.to_owned()).or_default();
        calls.push(Instant::now());
        calls.len() - 1
    }

    pub(crate) fn of(&self, item: &str) -> Vec<Instant> {
        self.0.lock().get(item).cloned().unwrap_or_default()
    }
}

pub(crate) struct Payments<DB: Database> {
    pub(crate) pool: Pool<DB>,
    pub(crate) calls: Calls,
    /// No handler finishes while a test holds the write lock.
    pub(crate) gate: Arc<RwLock<()>>,
    /// Kept until the test has ended.
    _file: Option<SqliteFile>,
}

impl Payments<Sqlite> {
    /// Uses a new SQLite database.
    pub(crate) async fn new() -> Self {
        let file = SqliteFile::new();
        Self::open(file.pool(), Some(file)).await
    }

    /// Uses an SQLite database that the test keeps.
    pub(crate) async fn in_file(pool: Pool<Sqlite>) -> Self {
        Self::open(pool, None).await
    }

    /// An outbox in the same database.
    pub(crate) async fn outbox(&self) -> Outbox<Sqlite> {
        Outbox::migrate(&self.pool).await.unwrap();
        Outbox::new(self.pool.clone(), "shop").await.unwrap()
    }

    /// All stored payments, in the order of their commits.
    pub(crate) async fn history(&self) -> Vec<String> {
        let items = sqlx::query_scalar("SELECT item FROM payments ORDER BY rowid");
        items.fetch_all(&self.pool).await.unwrap()
    }

    pub(crate) async fn until_handled(&self, count: usize) {
        eventually("the messages are handled", async || {
            self.handled().await == count
        })
        .await;
    }
}

impl Payments<Postgres> {
    /// Uses this database.
    pub(crate) async fn on(pool: PgPool) -> Self {
        Self::open(pool, None).await
    }
}

macro_rules! payments {
    ($db:ty) => {
        impl Payments<$db> {
            async fn open(pool: Pool<$db>, file: Option<SqliteFile>) -> Self {
                Inbox::migrate(&pool).await.unwrap();
                let create = "CREATE TABLE IF NOT EXISTS payments (item TEXT NOT NULL)";
                sqlx::query(create).execute(&pool).await.unwrap();
                Self {
                    pool,
                    calls: Calls::default(),
                    gate: Arc::default(),
                    _file: file,
                }
            }

            /// A consumer with this name. Its handler runs three statements.
            pub(crate) async fn consumer(
                &self,
                name: &str,
                settings: MessageBusSettings,
            ) -> Consumer<$db> {
                let inbox = Inbox::new(self.pool.clone(), name).await.unwrap();
                self.consumer_with(inbox, settings)
            }

            /// The same consumer with this inbox.
            pub(crate) fn consumer_with(
                &self,
                inbox: Inbox<$db>,
                settings: MessageBusSettings,
            ) -> Consumer<$db> {
                let (calls, gate) = (self.calls.clone(), Arc::clone(&self.gate));
                let consumer = Consumer::new(inbox, settings).unwrap();
                consumer.on(move |paid: Delivery<Paid>, mut tx| {
                    let call = calls.add(&paid.item);
                    let gate = Arc::clone(&gate);
                    async move {
                        let insert = sqlx::query("INSERT INTO payments (item) VALUES ($1)");
                        insert.bind(&paid.item).execute(&mut *tx).await?;
                        drop(gate.read().await);
                        sleep(Duration::from_millis(paid.takes)).await;
                        let update = sqlx::query("UPDATE payments SET item = $1 WHERE item = $1");
                        update.bind(&paid.item).execute(&mut *tx).await?;
                        let count =
                            sqlx::query_scalar("SELECT count(*) FROM payments WHERE item = $1");
                        let count: i64 = count.bind(&paid.item).fetch_one(&mut *tx).await?;
                        assert!(count > 0, "the transaction does not see its own row");
                        if paid.rejects {
                            return Err(Failure::permanent("nobody ordered this"));
                        }
                        if paid.breaks {
                            let error = std::io::ErrorKind::UnexpectedEof;
                            return Err(sqlx::Error::Io(error.into()).into());
                        }
                        if call < paid.fails {
                            return Err(format!("failure {} of {}", call + 1, paid.fails).into());
                        }
                        Ok(())
                    }
                })
            }

            /// All stored payments, in alphabetical order.
            pub(crate) async fn items(&self) -> Vec<String> {
                let items = sqlx::query_scalar("SELECT item FROM payments ORDER BY item");
                items.fetch_all(&self.pool).await.unwrap()
            }

            /// How many messages the inbox contains.
            pub(crate) async fn handled(&self) -> usize {
                let handled = sqlx::query_scalar("SELECT count(*) FROM inbox_messages");
                let handled: i64 = handled.fetch_one(&self.pool).await.unwrap();
                usize::try_from(handled).unwrap()
            }
        }
    };
}
payments!(Sqlite);
payments!(Postgres);
