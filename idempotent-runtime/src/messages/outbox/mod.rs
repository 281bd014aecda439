//! The outbox stores an event in the same transaction as the writes that the event reports.

#[cfg(feature = "admin")]
pub(crate) mod skipped_event;
pub(super) mod failed_event;
pub(super) mod local_relays;

use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use serde::Serialize;
use sqlx::{Connection as _, Pool, SqlSafeStr as _, SqlStr};
use tokio::{runtime::Handle, sync::Notify};

use self::local_relays::LocalRelays;
use super::{
    consumer::inbox::Backlog,
    message::{Event, Message},
    outcome::{Failure, Outcome},
    table_access::{Statement, TIMEOUT, TableAccess, Value, statement, within},
};
use crate::{
    database::{
        Columns, Dialect, FromColumns, Migration, Schema, SqlDatabase, SqlTable, Table,
        is_access_denied, migration_file, migration_functions, reason,
    },
    error::{Error, ErrorKind, OneLine},
    json::{self, WriteError},
    key::Namespace,
    task_context::TaskContext,
};

const TABLE: &str = "outbox_messages";
const SCHEMA: Schema = Schema {
    default_name: TABLE,
    version_prefix: "outbox_version_",
    files: &[migration_file!(2, "0002_create_outbox.sql")],
};
const CHECK: &str = include_str!("sql/outbox_check.sql");
const INSERT: &str = include_str!("sql/outbox_insert.sql");
const PREPARE_INSERT: &str = include_str!("sql/postgres/prepare_insert.sql");
const INSERT_AS_SERVICE: &str = include_str!("sql/postgres/insert_as_service.sql");
/// Like [`INSERT`], with one JSON object as its only parameter, which any driver can bind.
const INSERT_FROM_TEXT: Statement = statement!("insert_from_text.sql" in "sql");
/// Returns the ids of the old messages among the first [`MAX_OLD_MESSAGES`].
const OLD_MESSAGE_IDS: Statement = statement!("old_message_ids.sql" in "sql");
const MAX_OLD_MESSAGES: u16 = 10_000;
/// The limit for the names and the values of all headers of a new message.
const MAX_HEADER_BYTES: usize = 1 << 20;
/// PostgreSQL cannot index much more.
const MAX_ORDERING_KEY_BYTES: usize = 2 << 10;
/// A relay must renew its leases while handlers use the whole pool. Otherwise another relay would
/// publish the same messages. It needs one connection for that, and one for its maintenance.
const SPARE_CONNECTIONS: u32 = 2;
/// In bytes. The relay could not read a much larger row within the timeout of a statement.
pub(super) const MAX_BODY_SIZE: u32 = 64 << 20;

/// An [`Outbox`] in PostgreSQL.
#[cfg(feature = "postgres")]
pub type PostgresOutbox = Outbox<sqlx::Postgres>;

/// An [`Outbox`] in SQLite.
#[cfg(feature = "sqlite")]
pub type SqliteOutbox = Outbox<sqlx::Sqlite>;

/// A table of events that wait until they are published. It is in the database that the producer
/// writes to.
///
/// [`publish`](Self::publish) stores the event in your transaction. After the commit a
/// [`Relay`](super::Relay) publishes the event, and retries until the broker has stored it.
/// Then the relay deletes the event from the table. So an event is published if, and only if, your
/// transaction commits. It can be published more than once, always with the same id.
///
#[cfg_attr(feature = "sqlite", doc = "```")]
#[cfg_attr(not(feature = "sqlite"), doc = "```ignore")]
/// use axum::{extract::State, http::StatusCode};
/// use idempotent_runtime::{
///     Tx, idempotent,
///     messages::{Event, Outbox},
/// };
/// use serde::{Deserialize, Serialize};
/// use sqlx::Sqlite;
///
/// #[derive(Serialize, Deserialize)]
/// struct OrderPlaced {
///     item: String,
/// }
///
/// impl Event for OrderPlaced {
///     const TYPE: &'static str = "order.placed";
/// }
///
/// #[idempotent(transaction)]
/// async fn create_order(
///     State(outbox): State<Outbox<Sqlite>>,
///     mut tx: Tx<Sqlite>,
/// ) -> Result<StatusCode, StatusCode> {
///     let failed = |_| StatusCode::INTERNAL_SERVER_ERROR;
///     let insert = sqlx::query("INSERT INTO orders (item) VALUES ('tea')");
///     insert.execute(&mut *tx).await.map_err(failed)?;
///     outbox
///         .publish(&mut tx, &OrderPlaced { item: "tea".into() })
///         .await
///         .map_err(failed)?;
///     Ok(StatusCode::CREATED) // the order, the event and the response are one commit
/// }
/// # fn is_handler<H: axum::handler::Handler<T, Outbox<Sqlite>>, T>(_: H) {}
/// # is_handler(create_order);
/// ```
#[derive(Debug)]
pub struct Outbox<DB: SqlDatabase> {
    pub(super) database: Arc<TableAccess<DB>>,
    pub(super) namespace: Namespace,
    /// Wakes the [`Relay`](super::Relay) in this process when a message is stored.
    pub(super) stored: Arc<Notify>,
    pub(super) relays: LocalRelays,
    pub(super) max_retry_age: Duration,
    handlers_change_role: bool,
}

impl<DB: SqlDatabase> Outbox<DB> {
    migration_functions!(SCHEMA);

    /// Opens the outbox of a service.
    ///
    /// All replicas of the service use the same `namespace`. Services that share a table need
    /// different namespaces: a relay publishes only the events of its own namespace. The namespace
    /// has 1 to 64 characters of printable ASCII without spaces and braces.
    ///
    /// # Errors
    ///
    /// [`Configuration`](crate::ErrorKind::Configuration): the namespace is malformed.
    /// [`Store`](crate::ErrorKind::Store): the table is missing, too old or cannot be used.
    /// If the database cannot be reached, this logs a warning and returns no error.
    pub async fn new(pool: Pool<DB>, namespace: &str) -> Result<Self, Error> {
        Self::with_table(pool, namespace, Table::named(TABLE)).await
    }

    /// Like [`new`](Self::new), with a custom table.
    ///
    /// # Errors
    ///
    /// Same as [`new`](Self::new).
    pub async fn with_table(pool: Pool<DB>, namespace: &str, table: Table) -> Result<Self, Error> {
        let namespace = Namespace::new(namespace)?;
        let database = TableAccess::new(
            pool,
            SqlTable::new::<DB>(&SCHEMA, table)?,
            SPARE_CONNECTIONS,
        );
        database.check(CHECK).await?;
        Ok(Self {
            database: Arc::new(database),
            namespace,
            stored: Arc::default(),
            relays: LocalRelays::default(),
            max_retry_age: Duration::from_hours(6 * 24),
            handlers_change_role: false,
        })
    }

    /// Lets this outbox publish in transactions that have changed their role with `SET LOCAL ROLE`.
    /// That role then needs no privilege on the table, because the event is stored with the role of
    /// the service, which costs a second round trip. Clones that you made before this call do not
    /// get the option.
    ///
    /// This has no effect on [`statement`](Self::statement), and none with SQLite.
    #[must_use]
    pub fn handlers_change_role(mut self) -> Self {
        self.handlers_change_role = true;
        self
    }

    /// Publishes the event if, and only if, this transaction commits. Returns the message id.
    ///
    /// `transaction` is the [`Tx`](crate::Tx) of a handler, or a transaction that you have begun
    /// with `pool.begin()`.
    ///
    /// # Errors
    ///
    /// The database has failed. [`Encode`](sqlx::Error::Encode): the event cannot be serialized as
    /// JSON, or is larger than 64 MiB. [`InvalidArgument`](sqlx::Error::InvalidArgument):
    /// `transaction` is a connection without an open transaction. After an error do not commit,
    /// because the event is not stored.
    pub async fn publish<E: Event + Serialize>(
        &self,
        transaction: &mut DB::Connection,
        event: &E,
    ) -> sqlx::Result<String> {
        let body = json::write(event, MAX_BODY_SIZE as usize).map_err(|error| {
            sqlx::Error::Encode(match error {
                WriteError::TooLarge => body_too_large().into_error().into(),
                WriteError::Unserializable(error) => error.into(),
            })
        })?;
        let message = Message::with_new_id(E::TYPE, body);
        self.publish_message(transaction, &message).await?;
        Ok(message.id)
    }

    /// Like [`publish`](Self::publish), but for a message that you have built yourself, with
    /// headers, your own id or an [ordering key](Message::ordered_by).
    ///
    /// # Errors
    ///
    /// The same errors as [`publish`](Self::publish). Also an error if the message id, the event
    /// type or the name of a header is empty, longer than 255 bytes or has control characters, if
    /// the headers have more than 1 MiB in total, or if the ordering key has more than 2 KiB.
    ///
    /// The limits of 1 MiB and 2 KiB do not apply in a step of a workflow, which may already have had
    /// an effect. PostgreSQL can still reject an ordering key of more than about 2.6 kB there, because
    /// it cannot index it. So use an id or a digest as the key.
    pub async fn publish_message(
        &self,
        transaction: &mut DB::Connection,
        message: &Message,
    ) -> sqlx::Result<()> {
        // The relay, which publishes the stored messages, checks them too. But it does so only
        // after the commit, when the caller cannot see the error any more.
        check(message).map_err(|failure| sqlx::Error::Encode(failure.into_error().into()))?;
        let headers = stored_headers(message);
        let values = [
            Value::Text(self.namespace.as_str()),
            Value::Text(&message.id),
            Value::Text(&message.event_type),
            Value::Bytes(&message.body),
            Value::Text(&headers),
            Value::OptionalText(message.ordering_key.as_deref()),
        ];
        if !within(TIMEOUT, has_transaction::<DB>(transaction)).await? {
            // Without a transaction the event would be published even if the other writes of the
            // caller fail.
            return Err(sqlx::Error::InvalidArgument(
                "an event can only be published in a transaction, and this connection has no open \
                 transaction"
                    .into(),
            ));
        }
        within(TIMEOUT, self.insert(transaction, &values)).await?;
        self.stored.notify_one();
        Ok(())
    }

    async fn insert(
        &self,
        transaction: &mut DB::Connection,
        values: &[Value<'_>],
    ) -> sqlx::Result<()> {
        let table = &self.database.table;
        let location = table.locate(&self.database.pool).await?;
        if self.handlers_change_role && DB::DIALECT == Dialect::Postgres {
            let values = [values, &location.role.values()].concat();
            DB::execute(transaction, &PREPARE_INSERT.into_sql_str(), &values).await?;
            return DB::run(transaction, table.statement(INSERT_AS_SERVICE))
                .await
                .map(drop);
        }
        let inserted = DB::execute(transaction, &table.statement(INSERT), values).await;
        if let Err(error) = &inserted
            && is_access_denied(error)
        {
            tracing::error!(
                "an event was not stored: {}. If the transaction has changed its role, call \
                 `Outbox::handlers_change_role`. Otherwise grant `INSERT` on the outbox",
                OneLine(reason(error))
            );
        }
        inserted.map(drop)
    }

    /// Returns the statement that stores this message, for a transaction of another database
    /// driver. [The guide](crate::guide::messages#the-outbox-with-any-driver) shows the call for
    /// `tokio-postgres`.
    ///
    /// Execute it **in the transaction of your other writes**, in the database of this outbox, and
    /// with a role that may insert into its table. Unlike [`Self::publish_message`], this method
    /// cannot check that a transaction is open.
    ///
    /// Within one transaction, messages with the same [ordering key](Message::ordered_by) are
    /// published in the order in which you execute their statements. The messages of two
    /// transactions that run at the same time have no order. If you need one, lock the same row in
    /// both transactions before you execute the statement.
    ///
    /// This method wakes the relay of this process, so call it shortly before the commit. Otherwise
    /// the message can wait for one [poll interval](super::Relay::try_poll_interval).
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](ErrorKind::InvalidArgument): the message breaks a limit of
    /// [`publish_message`](Self::publish_message).
    /// [`Store`](ErrorKind::Store): the database was down at start-up, so the table has not been
    /// checked yet. This call starts the check, so try again.
    pub fn statement(&self, message: &Message) -> Result<OutboxStatement, Error> {
        check(message)
            .map_err(|failure| Error::new(ErrorKind::InvalidArgument, failure.to_string()))?;
        if !self.database.table.is_located() {
            // The table may be too old or lose events. Without its schema, the statement could also
            // reach a tenant's table, which has no relay.
            let database = Arc::clone(&self.database);
            let locate = async move { database.table.locate(&database.pool).await.map(drop) };
            drop(Handle::try_current().map(|runtime| runtime.spawn(locate)));
            let message = "the table of the outbox has not passed its check yet, because the \
                database was down at start-up: try again. The relay logs why a check fails";
            return Err(Error::new(ErrorKind::Store, message));
        }
        let value = serde_json::json!({
            "namespace": self.namespace.as_str(),
            "message_id": message.id,
            "event_type": message.event_type,
            "body": const_hex::encode(&message.body),
            "headers": stored_headers(message),
            "ordering_key": message.ordering_key,
        });
        self.stored.notify_one();
        Ok(OutboxStatement {
            sql: self.database.table.statement(INSERT_FROM_TEXT.sql::<DB>()),
            value: value.to_string(),
        })
    }
}

impl<DB: SqlDatabase> Clone for Outbox<DB> {
    fn clone(&self) -> Self {
        Self {
            database: Arc::clone(&self.database),
            namespace: self.namespace.clone(),
            stored: Arc::clone(&self.stored),
            relays: self.relays.clone(),
            max_retry_age: self.max_retry_age,
            handlers_change_role: self.handlers_change_role,
        }
    }
}

#[async_trait]
impl<DB: SqlDatabase> Backlog for Outbox<DB> {
    async fn ids_older_than(&self, age: Duration) -> Result<Option<Vec<String>>, Failure> {
        let values = [
            Value::Text(self.namespace.as_str()),
            Value::Time(age),
            Value::Number(MAX_OLD_MESSAGES.into()),
        ];
        let rows = self
            .database
            .read(OLD_MESSAGE_IDS, &values, DB::fetch)
            .await?;
        let is_complete = rows.len() < MAX_OLD_MESSAGES.into();
        Ok(is_complete.then(|| rows.into_iter().map(|MessageId(id)| id).collect()))
    }
}

/// A row of [`OLD_MESSAGE_IDS`].
struct MessageId(String);

impl FromColumns for MessageId {
    fn from_columns(row: &impl Columns) -> sqlx::Result<Self> {
        row.column("message_id").map(Self)
    }
}

async fn has_transaction<DB: SqlDatabase>(connection: &mut DB::Connection) -> sqlx::Result<bool> {
    if DB::DIALECT != Dialect::Sqlite {
        return Ok(connection.is_in_transaction());
    }
    // `ping` waits until SQLite has rolled back a transaction or a savepoint that was dropped
    // before.
    connection.ping().await?;
    if !connection.is_in_transaction() {
        return Ok(false);
    }
    // After some errors SQLite rolls back by itself, which `sqlx` does not notice. Only then can a
    // new transaction begin.
    if DB::run(connection, "BEGIN".into_sql_str()).await.is_err() {
        return Ok(true);
    }
    DB::run(connection, "ROLLBACK".into_sql_str()).await?;
    Ok(false)
}

/// The relay does not check the size of the headers and of the ordering key, so that it still
/// publishes every message that is stored.
fn check(message: &Message) -> Outcome {
    if message.body.len() as u64 > MAX_BODY_SIZE.into() {
        return Err(body_too_large());
    }
    // A workflow may have had an effect already, and could never finish if this step failed.
    if let Some(TaskContext::Step { .. }) = TaskContext::current() {
        return message.check();
    }
    let headers = message.headers.iter();
    if headers
        .map(|(name, value)| name.len() + value.len())
        .sum::<usize>()
        > MAX_HEADER_BYTES
    {
        return Err(Failure::permanent(
            "the headers have more than 1 MiB in total: move the data into the body",
        ));
    }
    if message
        .ordering_key
        .as_ref()
        .is_some_and(|key| key.len() > MAX_ORDERING_KEY_BYTES)
    {
        return Err(Failure::permanent(
            "the ordering key has more than 2 KiB: use an id or a digest instead",
        ));
    }
    message.check()
}

pub(super) fn body_too_large() -> Failure {
    Failure::permanent("the body is larger than 64 MiB: publish a reference to the data instead")
}

/// The value of the column `headers`.
fn stored_headers(message: &Message) -> String {
    #[cfg(feature = "opentelemetry-0_33")]
    let headers = super::trace_context::headers_with_context(message);
    #[cfg(not(feature = "opentelemetry-0_33"))]
    let headers = &message.headers;
    serde_json::json!(headers).to_string()
}

/// The SQL and the value that store one message: see [`Outbox::statement`].
#[derive(Clone)]
#[must_use = "the message is only stored if you execute this statement"]
pub struct OutboxStatement {
    sql: SqlStr,
    value: String,
}

impl OutboxStatement {
    /// One statement with one parameter. It is the same for all messages, so a driver can prepare
    /// it once.
    #[must_use]
    pub fn sql(&self) -> &str {
        self.sql.as_str()
    }

    /// The parameter of the statement. Bind it as text. Its content may change in any version.
    #[must_use]
    pub fn value(&self) -> &str {
        &self.value
    }
}

/// Does not show the value, because it may contain personal data.
impl fmt::Debug for OutboxStatement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OutboxStatement")
            .field("sql", &self.sql())
            .finish_non_exhaustive()
    }
}
