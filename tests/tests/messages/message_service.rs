//! A service with an inbox, an outbox, and a table for the writes of its handlers.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use idempotent_runtime::{
    messages::{Event, Inbox, Message, Outbox, Relay},
    store::SqlDatabase,
};
use idempotent_tests::{postgres::PostgresDatabase, sqlite::SqliteFile};
use serde::{Deserialize, Serialize};
use sqlx::{
    Database, Pool, Postgres, Sqlite, Transaction, postgres::PgPoolOptions,
    sqlite::SqlitePoolOptions,
};
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{sleep, timeout},
};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct OrderPlaced {
    pub(crate) item: String,
}

impl Event for OrderPlaced {
    const TYPE: &'static str = "order.placed";
}

pub(crate) fn order(item: &str) -> OrderPlaced {
    let item = item.to_owned();
    OrderPlaced { item }
}

/// What tests need from each database.
pub(crate) trait TestDatabase: SqlDatabase {
    /// Begins a transaction that writes.
    const BEGIN: &'static str;
    /// Moves all times in the outbox an hour into the future, as if the clock had been set back.
    const SET_CLOCK_BACK: &'static str;
    /// Moves all times in the inbox and the outbox a day into the past.
    const PASS_A_DAY: &'static str;

    fn write(
        connection: &mut Self::Connection,
        item: &str,
    ) -> impl Future<Output = Result<(), sqlx::Error>> + Send;

    fn run(
        connection: &mut Self::Connection,
        sql: &'static str,
    ) -> impl Future<Output = Result<(), sqlx::Error>> + Send;

    /// The first column of the first row. The statement has the item as its parameter.
    fn number(pool: &Pool<Self>, sql: &'static str, item: &str)
    -> impl Future<Output = i64> + Send;
}

macro_rules! service {
    ($db:ident, $begin:literal, $hour:literal) => {
        impl TestDatabase for $db {
            const BEGIN: &'static str = $begin;
            const SET_CLOCK_BACK: &'static str = concat!(
                "UPDATE outbox_messages SET enqueued_at = enqueued_at + ",
                $hour,
                ", due_at = due_at + ",
                $hour,
                ", waiting_since = waiting_since + ",
                $hour
            );
            const PASS_A_DAY: &'static str = concat!(
                "UPDATE inbox_messages SET processed_at = processed_at - 24 * ",
                $hour,
                "; UPDATE outbox_messages SET enqueued_at = enqueued_at - 24 * ",
                $hour,
                ", due_at = due_at - 24 * ",
                $hour,
                ", waiting_since = waiting_since - 24 * ",
                $hour
            );

            async fn write(
                connection: &mut <Self as Database>::Connection,
                item: &str,
            ) -> Result<(), sqlx::Error> {
                let insert = sqlx::query("INSERT INTO effects (item) VALUES ($1)");
                insert.bind(item).execute(connection).await.map(drop)
            }

            async fn run(
                connection: &mut <Self as Database>::Connection,
                sql: &'static str,
            ) -> Result<(), sqlx::Error> {
                sqlx::raw_sql(sql).execute(connection).await.map(drop)
            }

            async fn number(pool: &Pool<Self>, sql: &'static str, item: &str) -> i64 {
                loop {
                    let number = sqlx::query_scalar(sql).bind(item).fetch_one(pool);
                    match number.await {
                        // With serializable transactions, this query can meet another transaction.
                        Err(sqlx::Error::Database(error))
                            if error.code().as_deref() == Some("40001") => {}
                        number => return number.unwrap(),
                    }
                }
            }
        }
    };
}
service!(Postgres, "BEGIN", "interval '1 hour'");
service!(Sqlite, "BEGIN IMMEDIATE", "3600000");

pub(crate) struct MessageService<DB: TestDatabase> {
    pub(crate) pool: Pool<DB>,
    pub(crate) outbox: Outbox<DB>,
    /// The address of the database, for another process.
    pub(crate) url: String,
    /// The server or the file of the database. `None` if the test keeps it.
    _home: Option<Box<dyn Send + Sync>>,
}

impl MessageService<Postgres> {
    pub(crate) async fn postgres() -> Self {
        Self::on(PostgresDatabase::new().await).await
    }

    pub(crate) async fn serializable() -> Self {
        Self::on(PostgresDatabase::isolated("serializable").await).await
    }

    async fn on(database: PostgresDatabase) -> Self {
        let url = database.url().to_owned();
        Self {
            _home: Some(Box::new(database)),
            ..Self::at(url).await
        }
    }

    /// A service on a server that the test keeps.
    pub(crate) async fn at(url: String) -> Self {
        let pool = PgPoolOptions::new()
            .max_connections(20)
            .connect(&url)
            .await
            .unwrap();
        Self::new(pool, url).await
    }
}

impl MessageService<Sqlite> {
    pub(crate) async fn sqlite() -> Self {
        let file = SqliteFile::new();
        let pool = SqlitePoolOptions::new().max_connections(20);
        let pool = pool.connect_with(file.options()).await.unwrap();
        let url = file.url();
        Self {
            _home: Some(Box::new(file)),
            ..Self::new(pool, url).await
        }
    }
}

const LEFT: &str = "SELECT count(*) FROM outbox_messages WHERE event_type = $1";

impl<DB: TestDatabase> MessageService<DB> {
    async fn new(pool: Pool<DB>, url: String) -> Self {
        Inbox::migrate(&pool).await.unwrap();
        Outbox::migrate(&pool).await.unwrap();
        let outbox = Outbox::new(pool.clone(), "tests").await.unwrap();
        let service = Self {
            outbox,
            pool,
            url,
            _home: None,
        };
        service
            .run("CREATE TABLE effects (item text NOT NULL)")
            .await;
        service
    }

    /// The outbox of another process.
    pub(crate) async fn outbox_elsewhere(&self) -> Outbox<DB> {
        Outbox::new(self.pool.clone(), "tests").await.unwrap()
    }

    pub(crate) async fn inbox(&self) -> Inbox<DB> {
        Inbox::new(self.pool.clone(), "billing").await.unwrap()
    }

    pub(crate) async fn begin(&self) -> Transaction<'static, DB> {
        self.pool.begin_with(DB::BEGIN).await.unwrap()
    }

    pub(crate) async fn run(&self, sql: &'static str) {
        let mut connection = self.pool.acquire().await.unwrap();
        DB::run(&mut connection, sql).await.unwrap();
    }

    /// The number of rows that handlers have written for this item.
    pub(crate) async fn effects(&self, item: &str) -> i64 {
        let count = "SELECT count(*) FROM effects WHERE item = $1";
        DB::number(&self.pool, count, item).await
    }

    /// A number about the messages in the outbox. The statement has their type as its parameter.
    pub(crate) async fn messages(&self, sql: &'static str) -> i64 {
        DB::number(&self.pool, sql, "order.placed").await
    }

    /// The number of messages in the outbox.
    pub(crate) async fn left(&self) -> i64 {
        self.messages(LEFT).await
    }

    /// Enqueues messages in one transaction.
    pub(crate) async fn enqueue(&self, messages: impl IntoIterator<Item = Message>) {
        let mut transaction = self.begin().await;
        for message in messages {
            self.outbox
                .publish_message(&mut transaction, &message)
                .await
                .unwrap();
        }
        transaction.commit().await.unwrap();
    }

    /// Waits until the outbox has at most this number of messages.
    pub(crate) async fn until_left(&self, messages: i64) {
        let published = timeout(TIMEOUT, async {
            while self.left().await > messages {
                sleep(Duration::from_millis(10)).await;
            }
        });
        published.await.unwrap();
    }

    /// Waits until a number about the messages in the outbox is large enough.
    pub(crate) async fn until(&self, sql: &'static str, messages: i64) {
        let waiting = timeout(TIMEOUT, async {
            while self.messages(sql).await < messages {
                sleep(Duration::from_millis(10)).await;
            }
        });
        let found = async || self.messages(sql).await;
        assert!(
            waiting.await.is_ok(),
            "{} instead of {messages}: {sql}",
            found().await
        );
    }
}

/// The limit for everything that must happen some time.
const TIMEOUT: Duration = Duration::from_secs(40);

/// A message with a new id.
pub(crate) fn message(body: impl Into<String>) -> Message {
    Message::new(new_id(), OrderPlaced::TYPE, body.into())
}

pub(crate) fn new_id() -> String {
    static IDS: AtomicU32 = AtomicU32::new(0);
    format!("message-{}", IDS.fetch_add(1, Ordering::Relaxed))
}

pub(crate) fn numbered(count: usize) -> impl Iterator<Item = Message> {
    (0..count).map(|number| message(number.to_string()))
}

/// A running relay.
pub(crate) struct RunningRelay {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

pub(crate) fn start<DB: TestDatabase>(relay: Relay<DB>) -> RunningRelay {
    let (stop, stopped) = oneshot::channel();
    let task = tokio::spawn(relay.run(stopped));
    RunningRelay { stop, task }
}

impl RunningRelay {
    pub(crate) async fn stop(self) {
        self.stop.send(()).unwrap();
        self.task.await.unwrap();
    }

    /// Ends the relay without a shutdown.
    pub(crate) async fn abort(self) {
        self.task.abort();
        self.task.await.unwrap_err();
    }
}
