//! The messages that one relay has leased, and the statements that change their rows.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use serde::Serialize;
use serde_json::{Value as Json, json};
use tokio::time::{Instant, sleep_until};

use super::{
    key_search::{BatchEnd, KeySearch},
    lease_statement::{self, Leased},
    publisher::{Batch, MIN_BACKOFF, Publisher},
};
use crate::{
    clock,
    database::{Columns, FromColumns, SqlDatabase},
    error::describe_json_error,
    messages::{
        message::Message,
        outbox::{MAX_BODY_SIZE, Outbox, body_too_large},
        outcome::{Failure, Outcome},
        table_access::{Statement, TableAccess, Value, statement},
    },
    record::Token,
    telemetry::metrics,
};

const RENEW: Statement = statement!("renew.sql" in "sql");
const WRITE_CRASHES: Statement = Statement::common(include_str!("sql/write_crashes.sql"));
/// Deletes published messages, except those that another relay has leased meanwhile. That relay is
/// publishing them again, and later messages with the same ordering key must wait for it.
const DELETE: Statement = statement!("delete_published.sql" in "sql");
const WRITE_FAILURES: Statement = statement!("write_failures.sql" in "sql");

/// In bytes. After a batch has reached this size, no more messages are added.
const MAX_BATCH_SIZE: u32 = 8 << 20;
/// A message is a suspect after this many of its relays have crashed in a row: it may be the cause.
/// One crash is normal, for example during a deployment.
const SUSPECT_CRASHES: i64 = 2;
const TAKEOVER: &str = "the lease has expired without an outcome: the process may have crashed";
const CRASH: &str = "the process has crashed again, while it published this message alone";
/// One year. The database could not store the date at which a much longer backoff ends.
const MAX_BACKOFF_IN_TABLE: Duration = Duration::from_hours(365 * 24);
/// For this time, a statement is retried for the rows that it has skipped.
const SKIPPED_ROW_TIMEOUT: Duration = Duration::from_millis(200);
const MIN_SKIPPED_ROW_BACKOFF: Duration = Duration::from_millis(1);

/// The leased messages of one relay. After a method has failed or was cancelled, it can be called
/// again.
pub(super) struct Leases<DB: SqlDatabase> {
    outbox: Outbox<DB>,
    publisher: Arc<dyn Publisher>,
    /// The rows have this id in the column `leased_by`, until another relay leases them.
    relay_id: Token,
    length: Duration,
    next_renewal: Instant,
    key_search: KeySearch,
    /// The messages that are being published, by the id of their row.
    running: BTreeMap<i64, Running>,
    /// The suspects that wait for their turn.
    suspects: BTreeMap<i64, Message>,
    /// The rows that must be deleted.
    published: Vec<i64>,
    /// The parameters for [`WRITE_FAILURES`].
    failed: Vec<Json>,
}

/// A message that the publisher has, without an outcome yet.
pub(super) struct Running {
    pub(super) message: Message,
    pub(super) started: Instant,
    pub(super) is_suspect: bool,
}

impl Running {
    fn new(message: &Message, is_suspect: bool) -> Self {
        Self {
            message: message.clone(),
            started: clock::now(),
            is_suspect,
        }
    }
}

impl<DB: SqlDatabase> Leases<DB> {
    pub(super) fn new(outbox: Outbox<DB>, publisher: Arc<dyn Publisher>, length: Duration) -> Self {
        Self {
            outbox,
            publisher,
            relay_id: Token::unique(),
            length,
            next_renewal: clock::now(),
            key_search: KeySearch::new(),
            running: BTreeMap::new(),
            suspects: BTreeMap::new(),
            published: Vec::new(),
            failed: Vec::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty() && self.suspects.is_empty() && !self.has_unwritten_outcomes()
    }

    pub(super) fn has_unwritten_outcomes(&self) -> bool {
        !self.published.is_empty() || !self.failed.is_empty()
    }

    pub(super) fn has_waiting_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    pub(super) fn running(&self) -> impl Iterator<Item = &Running> {
        self.running.values()
    }

    /// Whether the leased messages would fill more than this number of batches.
    pub(super) fn exceed(&self, batches: u32, batch_size: u16) -> bool {
        let running = self.running().map(|running| &running.message);
        let messages = running.chain(self.suspects.values());
        exceed(messages.map(|message| &message.body), batches, batch_size)
    }

    /// Leases up to `limit` messages, and returns those that must be published now. `None` if no
    /// message is due.
    ///
    /// Call [`write_outcomes`](Self::write_outcomes) first. Otherwise a message whose lease has
    /// expired is published again.
    pub(super) async fn lease(&mut self, limit: u16) -> Result<Option<Batch>, Failure> {
        if self.is_empty() {
            // Processes that start from one memory snapshot must not share an id.
            self.relay_id = Token::unique();
            self.next_renewal = clock::after(self.length / 3);
        }
        let search = self.key_search.begin(limit);
        let values = [
            Value::Text(self.outbox.namespace.as_str()),
            Value::Number(limit.into()),
            Value::Bytes(self.relay_id.as_bytes()),
            Value::Time(self.length),
            Value::Number(MAX_BATCH_SIZE.into()),
            Value::OptionalText(search.first_key.as_deref()),
            Value::Number(SUSPECT_CRASHES),
            Value::Text(TAKEOVER),
            Value::Number(MAX_BODY_SIZE.into()),
            Value::Text(&search.active_keys),
            Value::Number(search.oldest_messages.into()),
        ];
        let leased = lease_statement::run::<DB, OutboxRow>(&self.outbox.database, &values).await;
        let Leased {
            mut rows,
            visited_keys,
        } = leased.inspect_err(|_| self.key_search.fail(&search))?;
        rows.sort_unstable_by_key(|row| row.id);
        let keys = rows.iter().map(OutboxRow::ordering_key);
        let end = batch_end(&rows, limit);
        self.key_search.end(search, visited_keys, keys, end);
        if rows.is_empty() {
            return Ok(None);
        }
        // The lease of this relay may have expired, for example during an outage of the database.
        rows.retain(|row| !self.running.contains_key(&row.id));
        let takeovers = rows.iter().filter(|row| row.crashes == 1).count();
        if takeovers > 0 {
            tracing::warn!(
                "the relay takes over {takeovers} messages of another relay: {TAKEOVER}"
            );
        }
        let mut batch = Batch::new();
        for row in rows {
            let (id, crashes) = (row.id, row.crashes);
            self.suspects.remove(&id);
            match read(row) {
                (message, Err(failure)) => self.fail(id, &message, &failure, 0),
                (message, _) if crashes > SUSPECT_CRASHES => {
                    self.fail(id, &message, &Failure::temporary(CRASH), SUSPECT_CRASHES);
                }
                (message, _) if crashes == SUSPECT_CRASHES => {
                    self.suspects.insert(id, message);
                }
                (message, _) => {
                    self.running.insert(id, Running::new(&message, false));
                    batch.push((id, message));
                }
            }
        }
        Ok(Some(batch))
    }

    /// Lets the next lease look at all ordering keys, even if the search for them is in a pause.
    pub(super) fn restart_search(&mut self) {
        self.key_search = KeySearch::new();
    }

    /// Returns the next suspect, which must be published now. The batch is empty if another relay
    /// has leased this suspect meanwhile.
    pub(super) async fn start_suspect(&mut self) -> Result<Batch, Failure> {
        let Some(&id) = self.suspects.keys().next() else {
            return Ok(Batch::new());
        };
        // A takeover counts no crash for a suspect, because the suspect may only have waited. So
        // the crash is counted before the attempt, and the outcome resets the count.
        let values = [
            Value::Bytes(self.relay_id.as_bytes()),
            Value::Number(id),
            Value::Number(SUSPECT_CRASHES + 1),
        ];
        let written = self.database().write(WRITE_CRASHES, &values, DB::execute);
        let is_leased = written.await? > 0;
        let Some(message) = self.suspects.remove(&id).filter(|_| is_leased) else {
            return Ok(Batch::new());
        };
        tracing::warn!("the {message} is published alone, because it may crash the process");
        self.running.insert(id, Running::new(&message, true));
        Ok(vec![(id, message)])
    }

    /// Keeps the outcome of a message for [`write_outcomes`](Self::write_outcomes).
    pub(super) fn finish(&mut self, id: i64, outcome: &Outcome) -> Option<Message> {
        let Running { message, .. } = self.running.remove(&id)?;
        if let Some(key) = &message.ordering_key {
            self.key_search.add_active_key(key);
        }
        match outcome {
            Ok(()) => self.published.push(id),
            Err(failure) => self.fail(id, &message, failure, 0),
        }
        Some(message)
    }

    /// Gives up all messages without an outcome, so that the next relay counts no crash for them.
    pub(super) fn release(&mut self) {
        let stopped = Failure::outage("the relay has stopped before the message was published");
        while let Some((id, running)) = self.running.pop_first() {
            self.fail(id, &running.message, &stopped, 0);
        }
        while let Some((id, message)) = self.suspects.pop_first() {
            self.fail(id, &message, &stopped, SUSPECT_CRASHES);
        }
    }

    /// Counts and logs the failure of a message. `crashes` is the new value of this column.
    fn fail(&mut self, id: i64, message: &Message, failure: &Failure, crashes: i64) {
        let mut counted = message.clone();
        let backoff = match failure {
            Failure::Outage { .. } => Some(clock::jittered(MIN_BACKOFF)),
            _ => self.publisher.count_failure(&mut counted, failure),
        };
        let is_first = message.failures == 0 && counted.failures == 1;
        if backoff.is_none() {
            metrics::outbox_dead_letter();
            tracing::error!(
                "the {message} has failed and is now a dead letter. To publish it again, use the \
                 admin pages or `Outbox::retry`: {failure}"
            );
        } else if is_first || Some(counted.unhandled_for) == backoff {
            tracing::warn!("the {message} has failed and is published again later: {failure}");
        }
        self.failed.push(json!({
            "id": id,
            "reason": failure.short_reason(),
            "failures": counted.failures,
            "crashes": crashes,
            "unhandled_ms": clock::to_millis(counted.unhandled_for),
            "backoff": backoff.unwrap_or_default().min(MAX_BACKOFF_IN_TABLE).as_secs_f64(),
            "is_dead": backoff.is_none(),
        }));
    }

    /// Deletes the published messages, and stores the failures of the others.
    pub(super) async fn write_outcomes(&mut self) -> Outcome {
        if !self.published.is_empty() {
            let left = self.end_leases(DELETE, &self.published).await?;
            self.published.clear();
            report_unconfirmed("deletion", left);
        }
        if !self.failed.is_empty() {
            let left = self.end_leases(WRITE_FAILURES, &self.failed).await?;
            self.failed.clear();
            report_unconfirmed("failure", left);
        }
        Ok(())
    }

    pub(super) async fn renew_if_due(&mut self) -> Outcome {
        if self.is_empty() || clock::now() < self.next_renewal {
            return Ok(());
        }
        let ids = self.running.keys().chain(self.suspects.keys());
        let ids = json!(ids.chain(&self.published).collect::<Vec<_>>()).to_string();
        let values = [
            Value::Bytes(self.relay_id.as_bytes()),
            Value::Text(&ids),
            Value::Time(self.length),
        ];
        self.database().write(RENEW, &values, DB::execute).await?;
        self.next_renewal = clock::after(self.length / 3);
        Ok(())
    }

    /// Runs a statement that ends the leases of these rows, and returns how many it has not changed.
    ///
    /// The statement skips locked rows. If two relays try to lease a row at the same time, PostgreSQL
    /// lets the loser lock it too, until its own statement ends. Without the retries, that row would
    /// wait for the end of its lease, and would then be published a second time.
    async fn end_leases(
        &self,
        statement: Statement,
        rows: &[impl Serialize + Sync],
    ) -> Result<u64, Failure> {
        let mut left = rows.len() as u64;
        let rows = json!(rows).to_string();
        let values = [Value::Bytes(self.relay_id.as_bytes()), Value::Text(&rows)];
        // No lease is renewed meanwhile, so the retries may use only a small part of it.
        let deadline = clock::after(SKIPPED_ROW_TIMEOUT.min(self.length / 10));
        let mut backoff = MIN_SKIPPED_ROW_BACKOFF;
        loop {
            // Checked before the statement, so that a slow statement is retried too.
            let is_last = clock::now() >= deadline;
            let changed = self.database().write(statement, &values, DB::execute);
            left = left.saturating_sub(changed.await?);
            if left == 0 || is_last {
                return Ok(left);
            }
            sleep_until(clock::after(backoff).min(deadline)).await;
            backoff *= 2;
        }
    }

    fn database(&self) -> &TableAccess<DB> {
        &self.outbox.database
    }
}

/// The rows may have changed nevertheless, if the reply to an earlier statement was lost.
fn report_unconfirmed(change: &str, messages: u64) {
    if messages > 0 {
        metrics::background_errors("relay").increment(1);
        tracing::warn!(
            "the outbox has not confirmed the {change} of {messages} messages, so they may be \
             published again: unless another relay has taken them over or a connection was lost, \
             check the locks, policies and triggers of the table"
        );
    }
}

/// Whether messages with these bodies would fill more than this number of batches, by their number
/// or by their size.
pub(super) fn exceed(
    bodies: impl Iterator<Item: AsRef<[u8]>>,
    batches: u32,
    batch_size: u16,
) -> bool {
    let full = u64::from(MAX_BATCH_SIZE);
    let least = full / u64::from(batch_size);
    let sizes = bodies.map(|body| (body.as_ref().len() as u64).clamp(least, full));
    sizes.sum::<u64>() > u64::from(batches) * full
}

fn batch_end(rows: &[OutboxRow], limit: u16) -> BatchEnd {
    let bodies = rows.iter().filter_map(OutboxRow::body);
    if rows.len() >= limit.into() {
        BatchEnd::CountLimit
    } else if bodies.map(|body| body.len() as u64).sum::<u64>() >= MAX_BATCH_SIZE.into() {
        BatchEnd::SizeLimit
    } else {
        BatchEnd::NoMoreMessages
    }
}

/// A row of the table `outbox_messages`.
struct OutboxRow {
    id: i64,
    /// How many relays in a row have crashed while they published the message.
    crashes: i64,
    /// An error if a column has a value of the wrong type, which SQLite allows.
    message: sqlx::Result<StoredMessage>,
}

impl OutboxRow {
    fn ordering_key(&self) -> Option<&str> {
        self.message.as_ref().ok()?.ordering_key.as_deref()
    }

    fn body(&self) -> Option<&[u8]> {
        self.message.as_ref().ok()?.body.as_deref()
    }
}

struct StoredMessage {
    message_id: String,
    event_type: String,
    /// `None` if the body is too large to be read.
    body: Option<Vec<u8>>,
    /// A JSON list of pairs.
    headers: String,
    ordering_key: Option<String>,
    failures: i64,
    /// How long the message has waited for a consumer with a handler.
    unhandled_ms: i64,
}

impl FromColumns for OutboxRow {
    fn from_columns(row: &impl Columns) -> sqlx::Result<Self> {
        Ok(Self {
            id: row.column("id")?,
            crashes: row.column("crashes")?,
            message: StoredMessage::from_columns(row),
        })
    }
}

impl FromColumns for StoredMessage {
    fn from_columns(row: &impl Columns) -> sqlx::Result<Self> {
        Ok(Self {
            message_id: row.column("message_id")?,
            event_type: row.column("event_type")?,
            body: row.column("body")?,
            headers: row.column("headers")?,
            ordering_key: row.column("ordering_key")?,
            failures: row.column("failures")?,
            unhandled_ms: row.column("unhandled_ms")?,
        })
    }
}

/// Converts a row to a message, and checks whether a broker would accept this message.
/// [`Outbox::publish_message`] stores only such messages, but another program may have written the
/// row.
fn read(row: OutboxRow) -> (Message, Outcome) {
    let stored = match row.message {
        Ok(stored) => stored,
        Err(error) => {
            let unknown = Message::new(format!("row {}", row.id), "unknown", "");
            let reason = format!("the row cannot be read: {error}");
            return (unknown, Err(Failure::permanent(reason)));
        }
    };
    let headers = serde_json::from_str(&stored.headers);
    let checked = match (&stored.body, &headers) {
        (None, _) => Err(body_too_large()),
        (_, Err(error)) => Err(Failure::permanent(format!(
            "the headers are not a JSON list of pairs: {}",
            describe_json_error(error)
        ))),
        _ => Ok(()),
    };
    let body = stored.body.unwrap_or_default();
    let message = Message {
        headers: headers.unwrap_or_default(),
        ordering_key: stored.ordering_key,
        failures: stored.failures.try_into().unwrap_or(u32::MAX),
        unhandled_for: clock::from_millis(stored.unhandled_ms),
        ..Message::new(stored.message_id, stored.event_type, body)
    };
    let checked = checked.and_then(|()| message.check());
    (message, checked)
}
