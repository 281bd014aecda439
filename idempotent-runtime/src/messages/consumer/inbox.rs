//! The inbox: a handler takes effect once for each message, however often the message is delivered.

use std::{fmt::Debug, sync::Arc, time::Duration};

use async_trait::async_trait;
use parking_lot::Mutex;
use sqlx::Pool;
use tokio::time::timeout;

use crate::{
    clock::{self, FOREVER, Instant},
    database::{
        Columns, FromColumns, Migration, Schema, SqlDatabase, SqlPool as _, SqlTable, Table,
        migration_file, migration_functions,
    },
    error::{Error, ErrorKind},
    messages::{
        message::{Message, check_name},
        outcome::{Failure, Outcome},
        table_access::{Statement, TableAccess, Value, statement},
    },
    settings::{IsolationLevel, MessageBusSettings, in_bounds},
    telemetry::background::BackgroundTask,
    transaction::{Tx, TxOwner},
};

const TABLE: &str = "inbox_messages";
const SCHEMA: Schema = Schema {
    default_name: TABLE,
    version_prefix: "inbox_version_",
    files: &[migration_file!(3, "0003_create_inbox.sql")],
};
const CHECK: Statement = statement!("inbox_check.sql" in "sql");
/// Returns 1 if the message is new. Returns no row if its id is stored already, or if another
/// message has reported the same [fact](super::Event::fact), such as `order-17-placed`.
const INSERT: Statement = statement!("inbox_insert.sql" in "sql");
/// Returns the rows with the id or the fact of a message.
const FIND: Statement = statement!("inbox_find.sql" in "sql");
const RENEW: Statement = statement!("inbox_renew.sql" in "sql");
/// `ARRAY` makes PostgreSQL run the inner `SELECT` only once, so that its `LIMIT` holds.
/// `SKIP LOCKED` leaves out rows that another replica is deleting.
const PURGE: Statement = statement!("inbox_purge.sql" in "sql");
const PURGE_INTERVAL: Duration = Duration::from_hours(1);
/// How long a purge may delay a delivery. The next purge continues with the smaller batches.
const PURGE_TIMEOUT: Duration = Duration::from_secs(15);
const FAILED_PURGE_BACKOFF: Duration = Duration::from_mins(1);
/// A handler may not run longer than this, because RabbitMQ waits only 30 minutes for an
/// acknowledgement.
const MAX_HANDLER_TIMEOUT: Duration = Duration::from_mins(25);

/// Makes sure that a consumer handles each message only once. The inbox stores the ids of handled
/// messages in the table `inbox_messages`, in the database that the handlers write to.
///
/// A broker delivers a message again if it does not know that the message was handled.
/// [`process`](Self::process) stores the message id in the transaction of the handler. So the id is
/// stored if, and only if, the writes of the handler are committed. If the id is stored already,
/// `process` skips the message. In both cases, acknowledge the message after `process` has
/// returned.
///
/// Clones are cheap, and are the same inbox. Do not give clones to two consumers, because each
/// would skip the messages that the other has handled.
///
#[cfg_attr(feature = "sqlite", doc = "```")]
#[cfg_attr(not(feature = "sqlite"), doc = "```ignore")]
/// use idempotent_runtime::messages::{Failure, Inbox, Message};
/// # use sqlx::sqlite::SqlitePoolOptions;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let pool = SqlitePoolOptions::new().max_connections(1).connect("sqlite::memory:").await?;
/// # sqlx::raw_sql("CREATE TABLE invoices (order_id INTEGER)").execute(&pool).await?;
/// Inbox::migrate(&pool).await?;
/// let inbox = Inbox::new(pool, "billing").await?;
///
/// let message = Message::new("01890a5d-ac96-774b", "order.placed", r#"{"order":17}"#);
/// for delivery in 1..=3 {
///     let processed = inbox.process(&message, async |mut tx| {
///         let insert = sqlx::query("INSERT INTO invoices (order_id) VALUES (17)");
///         insert.execute(&mut *tx).await.map(drop)
///     });
///     let is_first = processed.await.map_err(Failure::into_error)?.is_some();
///     assert_eq!(is_first, delivery == 1);
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Partitions
///
/// In PostgreSQL the table may be partitioned by `consumer`: add `PARTITION BY LIST (consumer)` to
/// the `CREATE TABLE` of its first [migration](Self::migrations), and create a partition for each
/// consumer. Do not partition it by another column: PostgreSQL could not find a duplicate in
/// another partition.
#[derive(Debug)]
pub struct Inbox<DB: SqlDatabase> {
    database: Arc<TableAccess<DB>>,
    /// The name of the consumer.
    pub(in crate::messages) consumer: String,
    is_enabled: bool,
    /// PostgreSQL rolls back a transaction that gets no statement for this time, because its
    /// process may have lost the connection. For a `Consumer` this is its `handler_timeout`.
    pub(super) handler_timeout: Duration,
    isolation: Option<IsolationLevel>,
    pub(in crate::messages) retention: Duration,
    next_purge: Arc<Mutex<Instant>>,
    purge_task: Arc<BackgroundTask>,
    /// The outboxes whose relays deliver to this inbox through an `InProcessBus`.
    pub(in crate::messages) backlogs: Arc<Mutex<Vec<Arc<dyn Backlog>>>>,
}

/// Messages that will be delivered again. A purge must keep their ids, because no duplicate could
/// renew them while the service was off.
#[async_trait]
pub(in crate::messages) trait Backlog: Debug + Send + Sync {
    /// Returns the ids of the messages that have at least this age. `None` if there are too many.
    async fn ids_older_than(&self, age: Duration) -> Result<Option<Vec<String>>, Failure>;
}

impl<DB: SqlDatabase> Inbox<DB> {
    migration_functions!(SCHEMA);

    /// Opens the inbox of the consumer with this name. Each consumer has its own entries in the
    /// table. So if two consumers get the same message, each of them handles it once.
    ///
    /// Each consumer needs its own name. The name must be the same in all replicas, and must never
    /// change, because under a new name the inbox does not recognize the messages that it has
    /// already handled.
    ///
    /// # Errors
    ///
    /// [`Configuration`](ErrorKind::Configuration): the name is empty or longer than 255 bytes.
    /// [`Store`](ErrorKind::Store): the table is missing, too old or cannot be used. If the
    /// database cannot be reached, this logs a warning and returns no error.
    pub async fn new(pool: Pool<DB>, consumer: &str) -> Result<Self, Error> {
        Self::with_table(pool, consumer, Table::named(TABLE)).await
    }

    /// Like [`new`](Self::new), with a custom table.
    ///
    /// # Errors
    ///
    /// Same as [`new`](Self::new).
    pub async fn with_table(pool: Pool<DB>, consumer: &str, table: Table) -> Result<Self, Error> {
        let inbox = Self::open(pool, consumer, table)?;
        inbox.database.check(CHECK.sql::<DB>()).await?;
        Ok(inbox)
    }

    /// Opens the inbox like [`new`](Self::new), unless the setting
    /// [`enable_inbox`](MessageBusSettings::enable_inbox) is `false`. Then this logs a warning, and
    /// creates an inbox that [skips no duplicates](NoopInbox). For a custom table, call
    /// [`with_table`](Self::with_table) if [`MessageBusSettings::is_inbox_enabled`] is true.
    ///
    /// # Errors
    ///
    /// The same errors as [`new`](Self::new).
    pub async fn from_settings(
        pool: Pool<DB>,
        consumer: &str,
        settings: &MessageBusSettings,
    ) -> Result<Self, Error> {
        if settings.enable_inbox {
            return Self::new(pool, consumer).await;
        }
        tracing::warn!(
            consumer,
            "the inbox is off, so a message that is delivered twice is handled twice: remove \
             `enable_inbox = false`, unless all handlers may run twice for one message"
        );
        NoopInbox::new(pool, consumer)
    }

    fn open(pool: Pool<DB>, consumer: &str, table: Table) -> Result<Self, Error> {
        check_name("name of the consumer", consumer)
            .map_err(|failure| Error::new(ErrorKind::Configuration, failure.to_string()))?;
        Ok(Self {
            database: Arc::new(TableAccess::new(
                pool,
                SqlTable::new::<DB>(&SCHEMA, table)?,
                0,
            )),
            consumer: consumer.to_owned(),
            is_enabled: true,
            handler_timeout: MAX_HANDLER_TIMEOUT,
            isolation: None,
            retention: Duration::from_hours(7 * 24),
            next_purge: Arc::new(Mutex::new(clock::now())),
            purge_task: Arc::new(BackgroundTask::new("inbox_purge")),
            backlogs: Arc::default(),
        })
    }

    /// How long the id of a handled message is stored. Default 7 days. If the message is delivered
    /// again after this time, it takes effect a second time. The inbox
    /// [keeps some ids for longer](crate::guide::messages#how-long-the-inbox-remembers), such as
    /// those of stuck events, of former dead letters, and of facts that other messages keep reporting.
    ///
    /// The time must be between 1 s and 100 years. Otherwise [`purge`](Self::purge) and
    /// [`Consumer::new`](super::Consumer::new) fail.
    #[must_use]
    pub fn retention(mut self, retention: Duration) -> Self {
        self.retention = retention;
        self
    }

    /// Sets the isolation level of the handlers' transactions. Default: that of the database.
    ///
    /// A handler cannot send `SET TRANSACTION` itself, because the message id is stored first.
    #[must_use]
    pub fn isolation(mut self, level: IsolationLevel) -> Self {
        self.isolation = Some(level);
        self
    }

    /// Runs the handler and returns its value. If this message was handled before, returns `None`
    /// and does not run the handler.
    ///
    /// The writes of the handler through its `Tx` are committed together with the message id. If
    /// the handler fails, or is dropped with this future, nothing is committed. If the same message
    /// is delivered a second time meanwhile, the second delivery waits for the end of the first. If
    /// this takes longer than a minute, the second delivery fails.
    ///
    /// Other effects of the handler, such as a call to another service, can happen again.
    ///
    /// # Errors
    ///
    /// The handler or the database has failed. The failure is [`Permanent`](Failure::Permanent) if
    /// the id, the type or the [fact](Message::fact_for_inbox) of the message is empty, longer than
    /// 255 bytes, or has control characters. It is also permanent if the inbox has already seen the
    /// id with a different event type. To return the failure as an ordinary error with `?`, convert
    /// it with [`Failure::into_error`].
    pub async fn process<T, E, H, F>(
        &self,
        message: &Message,
        handler: H,
    ) -> Result<Option<T>, Failure>
    where
        H: FnOnce(Tx<DB>) -> F,
        F: Future<Output = Result<T, E>>,
        E: Into<Failure>,
    {
        let Some(InboxTransaction { tx, transaction }) = self.try_begin(message).await? else {
            return Ok(None);
        };
        match handler(tx).await {
            Ok(value) => {
                let hooks = transaction.commit().await?;
                hooks.run(None).await;
                Ok(Some(value))
            }
            Err(error) => {
                transaction.roll_back().await;
                Err(error.into())
            }
        }
    }

    /// Begins a transaction and stores the message id in it. Returns `None` if this message was
    /// handled before.
    ///
    /// Use this instead of [`process`](Self::process) if your handler is not one function. Write
    /// through the transaction, and then [complete](InboxTransaction::complete) it.
    ///
    /// # Errors
    ///
    /// The database has failed, or the message is not valid: see [`process`](Self::process).
    pub async fn try_begin(
        &self,
        message: &Message,
    ) -> Result<Option<InboxTransaction<DB>>, Failure> {
        check_name("message id", &message.id)?;
        check_name("event type", &message.event_type)?;
        if let Some(fact) = &message.fact {
            check_name("fact of the event", fact)?;
        }
        let values = [
            Value::Text(&self.consumer),
            Value::Text(&message.id),
            Value::Text(&message.event_type),
            Value::OptionalText(message.fact.as_deref()),
            Value::Time(extra_retention(message)),
        ];
        let insert = self.is_enabled.then_some((INSERT.sql::<DB>(), &values[..]));
        let begun = self
            .database
            .begin(self.handler_timeout, self.isolation, insert)
            .await?;
        let Some((tx, transaction)) = begun else {
            return self.skip_duplicate(message, &values).await.map(|()| None);
        };
        Ok(Some(InboxTransaction { tx, transaction }))
    }

    /// Handles a message that was not inserted with these `values`.
    ///
    /// A message can come again and again for longer than the retention, for example while another
    /// of its consumers fails. So a duplicate renews a row that has used half of its retention. So does
    /// a message with the same fact, because it has no row of its own and may come again too.
    async fn skip_duplicate(&self, message: &Message, values: &[Value<'_>]) -> Outcome {
        let values = [values, &[Value::Time(self.retention / 2)]].concat();
        let rows = self
            .database
            .read(FIND, &values, DB::fetch::<InboxRow>)
            .await?;
        self.check_duplicate(
            message,
            rows.iter().find(|row| row.message_id == message.id),
        )?;
        for row in rows.iter().filter(|row| row.needs_renewal) {
            let values = [
                Value::Text(&self.consumer),
                Value::Text(&row.message_id),
                Value::Time(extra_retention(message)),
            ];
            self.database.write(RENEW, &values, DB::execute).await?;
        }
        Ok(())
    }

    /// Fails if the message is neither a duplicate nor a repeated fact.
    fn check_duplicate(&self, message: &Message, same_id: Option<&InboxRow>) -> Outcome {
        match same_id.map(|row| &row.event_type) {
            Some(stored) if *stored != message.event_type => Err(Failure::permanent(format!(
                "the inbox knows the id of this `{}` from a `{stored}`: publish this message \
                     with its own id, unless it is the same event",
                message.event_type
            ))),
            None if message.fact.is_none() => Err(Failure::temporary(
                "the inbox has neither stored nor found the id of the message. Either a purge has \
                 just deleted it, or a trigger on the table skips rows",
            )),
            None => {
                // A skipped message leaves no row, so if its fact was wrong, this is its only trace.
                // The fact is not logged, because it can contain personal data.
                tracing::info!(
                    consumer = self.consumer,
                    message_id = message.id,
                    event_type = message.event_type,
                    "a message is skipped, because a message with a different id has reported the \
                     same fact: if they are different events, correct `Event::fact`"
                );
                Ok(())
            }
            Some(_) => Ok(()),
        }
    }

    /// Deletes the message ids of this consumer that are older than the
    /// [retention](Self::retention), and returns their number. A [`Consumer`](super::Consumer)
    /// deletes these ids itself, after it has handled a message.
    ///
    /// # Errors
    ///
    /// [`Configuration`](ErrorKind::Configuration): the retention is out of bounds.
    /// [`Store`](ErrorKind::Store): the database has failed.
    pub async fn purge(&self) -> Result<u64, Error> {
        self.check_retention()?;
        let failed = |failure: Failure| {
            Error::new(ErrorKind::Store, "the inbox cannot be purged")
                .with_source(failure.into_error())
        };
        let mut all = 0;
        while let purged @ 1.. = self.purge_batch().await.map_err(failed)? {
            all += purged;
        }
        Ok(all)
    }

    pub(super) fn check_retention(&self) -> Result<(), Error> {
        let bounds = Duration::from_secs(1)..=FOREVER;
        in_bounds("Inbox::retention", self.retention, bounds).map(drop)
    }

    async fn purge_batch(&self) -> Result<u64, Failure> {
        let backlogs = self.backlogs.lock().clone();
        let mut waiting = Vec::new();
        for backlog in backlogs {
            let Some(ids) = backlog.ids_older_than(self.retention / 2).await? else {
                return Ok(0);
            };
            waiting.extend(ids);
        }
        let waiting = serde_json::json!(waiting).to_string();
        let values = [
            Value::Time(self.retention),
            Value::Text(&self.consumer),
            Value::Text(&waiting),
        ];
        self.database.write_some(PURGE, &values).await
    }

    /// Deletes one batch of old message ids. The delivery of a message waits until this returns, so
    /// the next batch is left for the next delivery.
    pub(super) async fn purge_if_due(&self) {
        let now = clock::now();
        {
            let mut next_purge = self.next_purge.lock();
            if !self.is_enabled || now < *next_purge {
                return;
            }
            *next_purge = now + PURGE_INTERVAL;
        }
        let purge = async {
            let purged = timeout(PURGE_TIMEOUT, self.purge_batch()).await;
            let purged = purged.map_err(|_| "the database is too slow".to_owned())?;
            purged.map_err(|error| error.to_string())
        };
        let consequence = "expired message ids were not deleted from the inbox";
        match self.purge_task.attempt(consequence, purge).await {
            Some(0) => {}
            Some(_) => *self.next_purge.lock() = now,
            None => *self.next_purge.lock() = now + FAILED_PURGE_BACKOFF,
        }
    }

    /// How many messages can be handled at the same time. Each message needs a connection of the
    /// pool. One connection stays free for other queries of the application.
    pub(super) fn max_concurrency(&self) -> u16 {
        let connections = self
            .database
            .pool
            .application()
            .options()
            .get_max_connections();
        u16::try_from(connections.saturating_sub(1))
            .unwrap_or(u16::MAX)
            .max(1)
    }

    /// True if duplicates are skipped.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }
}

impl<DB: SqlDatabase> Clone for Inbox<DB> {
    fn clone(&self) -> Self {
        Self {
            database: Arc::clone(&self.database),
            consumer: self.consumer.clone(),
            is_enabled: self.is_enabled,
            handler_timeout: self.handler_timeout,
            isolation: self.isolation,
            retention: self.retention,
            next_purge: Arc::clone(&self.next_purge),
            purge_task: Arc::clone(&self.purge_task),
            backlogs: Arc::clone(&self.backlogs),
        }
    }
}

/// The time that is added to the column `processed_at`.
///
/// A dead letter may stay in the broker after somebody has published a copy of it. The next
/// operator cannot see that it was handled, and may publish it again years later.
fn extra_retention(message: &Message) -> Duration {
    if message.was_dead_letter {
        FOREVER
    } else {
        Duration::ZERO
    }
}

/// A row of [`FIND`].
struct InboxRow {
    message_id: String,
    event_type: String,
    needs_renewal: bool,
}

impl FromColumns for InboxRow {
    fn from_columns(row: &impl Columns) -> sqlx::Result<Self> {
        Ok(Self {
            message_id: row.column("message_id")?,
            event_type: row.column("event_type")?,
            needs_renewal: row.column("needs_renewal")?,
        })
    }
}

/// A disabled inbox, for handlers that may run twice without harm. It does not recognize
/// duplicates, so the handler runs for each delivery. The handler still gets a transaction.
#[derive(Debug)]
pub struct NoopInbox;

impl NoopInbox {
    /// Creates an inbox that does not skip duplicates, and needs no table.
    ///
    /// # Errors
    ///
    /// [`Configuration`](ErrorKind::Configuration): the name is empty or longer than 255 bytes.
    #[expect(clippy::new_ret_no_self, reason = "`Consumer::new` needs an `Inbox`")]
    pub fn new<DB: SqlDatabase>(pool: Pool<DB>, consumer: &str) -> Result<Inbox<DB>, Error> {
        Ok(Inbox {
            is_enabled: false,
            ..Inbox::open(pool, consumer, Table::named(TABLE))?
        })
    }
}

/// The transaction in which a message is handled: see [`Inbox::try_begin`]. If you drop this value,
/// the transaction is rolled back, and the next delivery of the message is handled.
#[derive(Debug)]
#[must_use = "the transaction is rolled back unless you call `complete`"]
pub struct InboxTransaction<DB: SqlDatabase> {
    /// Write through this transaction.
    pub tx: Tx<DB>,
    transaction: TxOwner<DB>,
}

impl<DB: SqlDatabase> InboxTransaction<DB> {
    /// Commits your writes together with the message id. Acknowledge the message after that.
    ///
    /// # Errors
    ///
    /// The commit has failed, or the reply of the database was lost. Do not acknowledge the
    /// message. If only the reply was lost and the commit has succeeded, the next delivery is
    /// skipped.
    pub async fn complete(self) -> Outcome {
        drop(self.tx);
        let hooks = self.transaction.commit().await?;
        hooks.run(None).await;
        Ok(())
    }
}
