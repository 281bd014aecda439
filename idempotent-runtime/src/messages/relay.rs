//! The relay reads the messages that the outbox has stored, and publishes them to the broker.

use std::{
    convert::Infallible,
    fmt,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use async_trait::async_trait;
use futures_util::{FutureExt as _, future::join_all};
use parking_lot::Mutex;
use serde_json::{Value as Json, json};
use tokio::{
    select,
    sync::Semaphore,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    database::{OutboxRow, Statement, Value},
    message::Message,
    outbox::Outbox,
    outcome::{Failure, Outcome},
};
use crate::{clock, error::Error, metrics, record::Token, settings::in_bounds, store::SqlDatabase};

/// Leases the messages that are due, so that other replicas do not publish them too. Parameters:
/// `$1` the namespace, `$2` the maximum number of messages, `$3` the id of the lease, `$4` the
/// length of the lease, `$5` the maximum size of all bodies, `$6` the [`Relay::next_key`].
const LEASE: Statement = Statement {
    postgres: include_str!("sql/postgres/lease.sql"),
    sqlite: include_str!("sql/sqlite/lease.sql"),
};
const RENEW: Statement = Statement {
    postgres: include_str!("sql/postgres/renew.sql"),
    sqlite: include_str!("sql/sqlite/renew.sql"),
};
/// Deletes published messages, except those that another relay has leased meanwhile. That relay is
/// publishing them again, and later messages with the same ordering key must wait for it.
const DELETE: Statement = Statement {
    postgres: include_str!("sql/postgres/delete_published.sql"),
    sqlite: include_str!("sql/sqlite/delete_published.sql"),
};
const WRITE_FAILURES: Statement = Statement {
    postgres: include_str!("sql/postgres/write_failures.sql"),
    sqlite: include_str!("sql/sqlite/write_failures.sql"),
};
/// A failed message waits from `waiting_since` to `due_at` before it is published again. If
/// somebody sets the clock of the database back, a stored backoff seems to begin in the future, and
/// would last too long. This statement ends such backoffs.
///
/// `clock_timestamp()` reads the clock again for each row. With the time at which the statement
/// began, a backoff that another relay writes meanwhile would seem to begin in the future.
///
/// The condition on `ordering_key` is always true. It lets the database search the index by
/// `due_at`.
const END_FUTURE_BACKOFFS: Statement = Statement {
    postgres: include_str!("sql/postgres/end_future_backoffs.sql"),
    sqlite: include_str!("sql/sqlite/end_future_backoffs.sql"),
};
/// Deletes expired dead letters.
const PURGE: Statement = Statement {
    postgres: include_str!("sql/postgres/purge_dead_letters.sql"),
    sqlite: include_str!("sql/sqlite/purge_dead_letters.sql"),
};
const COUNT: Statement = Statement {
    postgres: include_str!("sql/count_pending.sql"),
    sqlite: include_str!("sql/count_pending.sql"),
};
const AGE_IN_MS: Statement = Statement {
    postgres: include_str!("sql/postgres/oldest_age.sql"),
    sqlite: include_str!("sql/sqlite/oldest_age.sql"),
};

/// The relay reads the next batch from the database while the broker confirms the previous one.
const BATCHES_AT_ONCE: usize = 2;
/// If the broker takes longer than this for a batch, the relay begins the next batch without
/// waiting.
const SLOW_BATCH: Duration = Duration::from_millis(250);
const MAX_SLOW_BATCHES: usize = 32;
/// In bytes. After a batch has reached this size, no more messages are added.
const MAX_BATCH_SIZE: i64 = 8 << 20;
/// [`Outbox::send`] wakes the relay before the transaction has committed. The relay cannot see the
/// message yet, so it looks again after this time.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MIN_LEASE: Duration = Duration::from_millis(100);
const DAY: Duration = Duration::from_hours(24);
/// The backoff after the first failure. It grows with each further failure.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
/// The longest backoff of the relay while the broker or the database cannot be reached.
const MAX_OUTAGE_BACKOFF: Duration = Duration::from_secs(10);
/// The longest backoff before a message that the broker has not accepted is published again.
const MAX_BACKOFF: Duration = Duration::from_mins(1);
/// One year. The database could not store the date at which a much longer backoff ends.
const MAX_BACKOFF_IN_TABLE: Duration = Duration::from_hours(365 * 24);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);

/// Publishes messages to a broker.
#[async_trait]
pub trait Publisher: Send + Sync + 'static {
    /// Publishes these messages and returns the outcome of each one, in the same order.
    ///
    /// `Ok` means that the broker has stored the message. Then the relay deletes it from the
    /// outbox.
    ///
    /// Other replicas do not publish these messages until this future ends. So use a timeout, in
    /// case the broker never answers.
    ///
    /// # Errors
    ///
    /// Return a [`Failure::Outage`] if the broker cannot be reached. Then the relay backs off, and
    /// publishes all of these messages later. Any other error counts as a failure of each message.
    async fn publish(&self, messages: &[Message]) -> Result<Vec<Outcome>, Failure>;

    /// Counts the failure in `message`, and returns the backoff before the message is published
    /// again. `None` means that the message stays in the outbox as a dead letter. The relay does
    /// not call this method after an [outage](Failure::Outage).
    ///
    /// By default, a message is published again after each temporary failure, without a limit. Only
    /// a [permanent](Failure::Permanent) failure makes it a dead letter. The backoff grows from 1 s
    /// to 1 min.
    ///
    /// If you override this method, call [`Message::record_failure`] to count the failure. This
    /// policy gives up after ten failures:
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use idempotent_runtime::messages::{Failure, Message};
    /// # struct Kafka;
    /// # impl Kafka {
    /// fn count_failure(&self, message: &mut Message, failure: &Failure) -> Option<Duration> {
    ///     message.record_failure();
    ///     let can_retry = matches!(failure, Failure::Temporary { .. }) && message.failures() < 10;
    ///     can_retry.then_some(Duration::from_secs(5))
    /// }
    /// # }
    /// ```
    fn count_failure(&self, message: &mut Message, failure: &Failure) -> Option<Duration> {
        if let Failure::Permanent { .. } = failure {
            return None;
        }
        message.record_failure();
        Some(clock::backoff(MIN_BACKOFF, MAX_BACKOFF, message.failures))
    }
}

/// Publishes the messages of an [`Outbox`].
///
/// Run one relay in each replica of the service. The relays share the work. A relay can die after
/// the broker has stored a message, and before the message is deleted from the outbox. Then another
/// relay publishes the message again with the same id, and the [inbox](super::Inbox) of the
/// consumer skips it.
///
/// ```no_run
/// use idempotent_runtime::{messages::{Outbox, Publisher, Relay}, store::SqlDatabase};
///
/// # fn start<DB: SqlDatabase>(outbox: &Outbox<DB>, broker: impl Publisher) {
/// tokio::spawn(Relay::new(outbox, broker).run(tokio::signal::ctrl_c()));
/// # }
/// ```
///
/// `ctrl_c()` catches the signal, so the signal does not end the process any more. Stop the server
/// on this signal too. If the server writes events, stop the relay after the server, and wait for
/// the relay at the end of `main`: see [the guide](crate::guide::messages).
///
/// # Messages that cannot be published
///
/// While the broker or the database cannot be reached, all messages wait.
///
/// If the broker does not accept a message, for example because no queue receives it, the relay
/// publishes the message again later. The backoff grows up to a minute. Only messages with the same
/// ordering key wait for this message.
///
/// If the broker will never accept a message, the message becomes a dead letter: its row stays in
/// the table. [`Outbox::failed_events`] lists it, and [`Outbox::retry`] publishes it again.
///
/// Monitor the metrics `outbox.lag` (the age of the oldest waiting message) and `outbox.failed`.
pub struct Relay<DB: SqlDatabase> {
    outbox: Outbox<DB>,
    publisher: Box<dyn Publisher>,
    batch: u16,
    lease: Duration,
    poll: Duration,
    dead_retention: Duration,
    /// How often the broker could not be reached since it last stored a message.
    broker_outages: AtomicU32,
    /// How often the database could not be reached since the relay last read messages from the
    /// outbox.
    database_outages: AtomicU32,
    /// If the oldest messages cannot fill a batch, the search for other ordering keys starts here.
    /// The start moves after each full batch, so that every key gets its turn.
    next_key: Mutex<String>,
}

/// Messages that are published together.
struct Batch {
    /// The rows of this batch have this id in the column `leased_by`, until another relay leases
    /// them.
    lease: Token,
    /// The ids of the rows, in the order of the messages.
    rows: Vec<i64>,
    messages: Vec<Message>,
}

impl Batch {
    /// Where the search that has started at `first_key` continues. `None` if it starts over.
    fn next_key(&self, first_key: &str, limit: u16) -> Option<String> {
        if self.messages.len() < limit.into() {
            return None;
        }
        // The search has added the newest messages of the batch.
        let key = self
            .messages
            .iter()
            .filter_map(|message| message.ordering_key.as_deref())
            .rfind(|key| *key >= first_key)?;
        // The first string after `key` that PostgreSQL can store.
        Some(format!("{key}\u{1}"))
    }
}

impl<DB: SqlDatabase> Relay<DB> {
    /// Creates a relay. It publishes nothing until you call [`run`](Self::run).
    #[must_use]
    pub fn new(outbox: &Outbox<DB>, publisher: impl Publisher) -> Self {
        Self {
            outbox: outbox.clone(),
            publisher: Box::new(publisher),
            batch: 200,
            lease: Duration::from_secs(30),
            poll: Duration::from_secs(1),
            dead_retention: Duration::MAX,
            broker_outages: AtomicU32::new(0),
            database_outages: AtomicU32::new(0),
            next_key: Mutex::default(),
        }
    }

    /// How many messages are published together. Default 200. A batch of large messages
    /// is smaller: it ends at about 8 MiB.
    ///
    /// # Errors
    ///
    /// [`Configuration`](crate::ErrorKind::Configuration) if `messages` is 0.
    pub fn batch_size(mut self, messages: u16) -> Result<Self, Error> {
        self.batch = in_bounds("Relay::batch_size", messages, 1..=u16::MAX)?;
        Ok(self)
    }

    /// How long a relay reserves the messages that it is publishing. If the relay dies, other
    /// relays publish them after this time. If the broker takes longer, the relay renews the lease.
    /// Default 30 s.
    ///
    /// # Errors
    ///
    /// [`Configuration`](crate::ErrorKind::Configuration) unless the lease is between 100 ms and 24
    /// h.
    pub fn lease(mut self, lease: Duration) -> Result<Self, Error> {
        self.lease = in_bounds("Relay::lease", lease, MIN_LEASE..=DAY)?;
        Ok(self)
    }

    /// How often the relay looks for messages that other processes have stored, and for messages
    /// whose backoff has ended. Default 1 s. A message that this process stores through the same
    /// [`Outbox`] or a clone of it is usually published immediately after its commit. If the
    /// transaction stays open for long after it has stored the message, the relay finds the message
    /// at the next interval.
    ///
    /// # Errors
    ///
    /// [`Configuration`](crate::ErrorKind::Configuration) unless the interval is between 2 ms and
    /// 24 h.
    pub fn poll_interval(mut self, interval: Duration) -> Result<Self, Error> {
        self.poll = in_bounds("Relay::poll_interval", interval, MIN_POLL_INTERVAL..=DAY)?;
        Ok(self)
    }

    /// How long dead letters stay in the table. Default: until somebody deletes them.
    #[must_use]
    pub fn dead_retention(mut self, retention: Duration) -> Self {
        self.dead_retention = retention;
        self
    }

    /// Publishes messages until the future `shutdown` ends, for example `tokio::signal::ctrl_c()`.
    /// Then publishes the last messages, for example of requests that have just ended, and returns
    /// after one [lease](Self::lease) at the latest. Some messages stay in the outbox until the
    /// next start if many are waiting, or if several have the same ordering key, because these are
    /// published one after another.
    ///
    /// If you drop this future, other relays publish its current messages again when the lease has
    /// expired.
    pub async fn run(self, shutdown: impl Future) {
        metrics::describe_outbox();
        let stop = CancellationToken::new();
        let turns = Semaphore::new(BATCHES_AT_ONCE);
        let loops = (0..MAX_SLOW_BATCHES).map(|_| self.publish_batches(&stop, &turns));
        let stopping = async {
            shutdown.await;
            stop.cancel();
            sleep(self.lease).await;
        };
        select! {
            _ = join_all(loops) => {}
            () = stopping => tracing::warn!(
                "the relay stops before all of its messages are published and deleted: other relays publish these messages again when the lease has expired"
            ),
            never = self.maintain() => match never {},
        }
    }

    /// Publishes one batch after another. Many of these loops run at the same time, but only a loop
    /// with a permit of `turns` may begin a batch. If the batch is slow, the loop returns its
    /// permit, so that another loop can begin the next batch.
    async fn publish_batches(&self, stop: &CancellationToken, turns: &Semaphore) {
        let mut turn = turns.acquire().await;
        let mut interval = MIN_POLL_INTERVAL;
        let mut is_last = stop.is_cancelled();
        while !is_last {
            // The last batch has the messages that were stored shortly before the shutdown.
            is_last = stop.is_cancelled();
            let outage_backoff = match self.lease_batch().await {
                Ok(batch) if batch.rows.is_empty() => {
                    select! {
                        () = self.outbox.stored.notified() => interval = MIN_POLL_INTERVAL,
                        () = sleep(interval) => interval = (interval * 2).min(self.poll),
                        () = stop.cancelled() => {}
                    }
                    None
                }
                Ok(batch) => {
                    interval = MIN_POLL_INTERVAL;
                    let mut publishing = pin!(self.publish_batch(&batch));
                    if let Ok(published) = timeout(SLOW_BATCH, &mut publishing).await {
                        published
                    } else {
                        drop(turn);
                        let published = publishing.await;
                        // Messages with the same ordering keys have waited for this batch. They can
                        // be published now.
                        self.outbox.stored.notify_one();
                        turn = turns.acquire().await;
                        published
                    }
                }
                Err(outage) => Some(count_outage(&self.database_outages, &outage)),
            };
            if let Some(backoff) = outage_backoff {
                is_last |= stop.run_until_cancelled(sleep(backoff)).await.is_none();
            }
        }
        drop(turn);
    }

    /// Leases the next messages. The batch is empty if no message is due.
    async fn lease_batch(&self) -> Result<Batch, Failure> {
        // During an outage one message is enough to find out whether the outage has ended.
        let is_outage = self.broker_outages.load(Ordering::Relaxed) > 0;
        let limit = if is_outage { 1 } else { self.batch };
        let first_key = self.next_key.lock().clone();
        let lease = Token::unique();
        let values = [
            self.namespace(),
            Value::Number(limit.into()),
            Value::Bytes(lease.as_bytes()),
            Value::Time(self.lease),
            Value::Number(MAX_BATCH_SIZE),
            Value::Text(&first_key),
        ];
        let mut leased = self
            .outbox
            .database
            .write(LEASE, &values, DB::messages)
            .await?;
        end_outage(&self.database_outages);
        leased.sort_unstable_by_key(|row| row.id);
        let mut batch = Batch {
            lease,
            rows: Vec::new(),
            messages: Vec::new(),
        };
        for row in leased {
            let id = row.id;
            let (message, checked) = read(row);
            if let Err(failure) = checked {
                let failed = self.failed_row(id, &message, &failure);
                self.write(WRITE_FAILURES, lease, [failed].into()).await;
            } else {
                batch.rows.push(id);
                batch.messages.push(message);
            }
        }
        *self.next_key.lock() = batch.next_key(&first_key, limit).unwrap_or_default();
        Ok(batch)
    }

    /// Publishes a batch. If the broker cannot be reached, returns the backoff before the next
    /// attempt.
    async fn publish_batch(&self, batch: &Batch) -> Option<Duration> {
        select! {
            outage_backoff = self.publish_and_delete(batch) => outage_backoff,
            never = self.renew_lease(batch) => match never {},
        }
    }

    async fn publish_and_delete(&self, batch: &Batch) -> Option<Duration> {
        let Batch {
            lease,
            rows,
            messages,
        } = batch;
        let publishing = AssertUnwindSafe(self.publisher.publish(messages)).catch_unwind();
        let published = publishing.await.unwrap_or_else(|_| Ok(Vec::new()));
        tracing::trace!("the broker has answered");
        let batch_failure = published.as_ref().err().cloned();
        let mut outcomes = published.unwrap_or_default();
        outcomes.resize_with(messages.len(), || {
            Err(batch_failure.clone().unwrap_or_else(|| {
                Failure::temporary("`Publisher::publish` has panicked, or has returned no outcome for this message")
            }))
        });

        let is_outage = |outcome| matches!(outcome, &Err(Failure::Outage { .. }));
        if !outcomes.iter().all(is_outage) {
            end_outage(&self.broker_outages);
        }
        let mut stored = Vec::new();
        let mut failed = Vec::new();
        for ((id, message), outcome) in rows.iter().zip(messages).zip(outcomes) {
            match outcome {
                Ok(()) => stored.push(*id),
                Err(failure) => failed.push(self.failed_row(*id, message, &failure)),
            }
        }
        metrics::outbox(stored.len(), failed.len());
        if !stored.is_empty() {
            self.write(DELETE, *lease, stored.into()).await;
        }
        if !failed.is_empty() {
            self.write(WRITE_FAILURES, *lease, failed.into()).await;
        }
        let outage = batch_failure.filter(|failure| matches!(failure, Failure::Outage { .. }));
        outage.map(|outage| count_outage(&self.broker_outages, &outage))
    }

    /// Counts and logs the failure of a message. Returns the parameters of `write_failures.sql` for
    /// this message.
    fn failed_row(&self, id: i64, message: &Message, failure: &Failure) -> Json {
        let mut counted = message.clone();
        let backoff = match failure {
            Failure::Outage { .. } => Some(clock::jittered(MIN_BACKOFF)),
            _ => self.publisher.count_failure(&mut counted, failure),
        };
        let is_first = message.failures == 0 && counted.failures == 1;
        if backoff.is_none() {
            metrics::outbox_dead_letter();
            tracing::error!(
                "the {message:?} has failed and is now a dead letter. To publish it again, use the admin pages or `Outbox::retry`: {failure}"
            );
        } else if is_first || Some(counted.unhandled_for) == backoff {
            tracing::warn!("the {message:?} has failed and is published again later: {failure}");
        }
        json!({
            "id": id,
            "reason": failure.short_reason(),
            "failures": counted.failures,
            "unhandled_ms": u64::try_from(counted.unhandled_for.as_millis()).unwrap_or(u64::MAX),
            "backoff": backoff.unwrap_or_default().min(MAX_BACKOFF_IN_TABLE).as_secs_f64(),
            "is_dead": backoff.is_none(),
        })
    }

    /// Renews the lease of the batch until this future is dropped.
    async fn renew_lease(&self, batch: &Batch) -> Infallible {
        let rows = Json::from(batch.rows.clone()).to_string();
        loop {
            sleep(self.lease / 3).await;
            let lease = Value::Bytes(batch.lease.as_bytes());
            let values = [lease, Value::Text(&rows), Value::Time(self.lease)];
            if let Err(failure) = self
                .outbox
                .database
                .write(RENEW, &values, DB::execute)
                .await
            {
                tracing::debug!(
                    "the relay could not renew the lease of a batch, so another relay may publish it too: {failure}"
                );
            }
        }
    }

    /// Runs the statement, and repeats it until the database answers. The statement changes only
    /// rows that still have this lease.
    async fn write(&self, statement: Statement, lease: Token, rows: Json) {
        let rows = rows.to_string();
        let values = [Value::Bytes(lease.as_bytes()), Value::Text(&rows)];
        while let Err(outage) = self
            .outbox
            .database
            .write(statement, &values, DB::execute)
            .await
        {
            sleep(count_outage(&self.database_outages, &outage)).await;
        }
    }

    async fn maintain(&self) -> Infallible {
        loop {
            let begun = clock::now();
            if let Err(failure) = self.maintain_once().await {
                tracing::debug!(
                    "the relay could not count the waiting messages or delete the expired ones: {failure}"
                );
            }
            // The metrics need the number of waiting messages, and counting reads all of them. If
            // this takes long, the interval is longer too, to limit the load on the database.
            sleep(MAINTENANCE_INTERVAL.max(begun.elapsed() * 20)).await;
        }
    }

    async fn maintain_once(&self) -> Outcome {
        let database = &self.outbox.database;
        let count = database.number(COUNT, &[self.namespace()]).await?;
        let age = database.number(AGE_IN_MS, &[self.namespace()]).await?;
        metrics::outbox_waits(
            count,
            Duration::from_millis(age.try_into().unwrap_or_default()),
        );
        if count > 0 {
            while database
                .write(END_FUTURE_BACKOFFS, &[self.namespace()], DB::execute)
                .await?
                > 0
            {}
        }
        let values = [self.namespace(), Value::Time(self.dead_retention)];
        while database.write(PURGE, &values, DB::execute).await? > 0 {}
        Ok(())
    }

    fn namespace(&self) -> Value<'_> {
        Value::Text(self.outbox.namespace.as_str())
    }
}

fn end_outage(outages: &AtomicU32) {
    if outages.swap(0, Ordering::Relaxed) > 0 {
        tracing::info!("the outage has ended, and the relay publishes messages again");
    }
}

/// Counts the outage, and returns the backoff before the next attempt.
fn count_outage(outages: &AtomicU32, outage: &Failure) -> Duration {
    let outages = outages.fetch_add(1, Ordering::Relaxed).saturating_add(1);
    if outages == 1 {
        tracing::warn!("the relay cannot publish, and the messages wait in the outbox: {outage}");
    }
    clock::backoff(MIN_BACKOFF, MAX_OUTAGE_BACKOFF, outages)
}

/// Converts a row to a message, and checks whether a broker would accept this message.
/// [`Outbox::send`] stores only such messages, but another program may have written the row.
fn read(row: OutboxRow) -> (Message, Outcome) {
    let headers = serde_json::from_str(&row.headers);
    let checked = headers.as_ref().map(drop).map_err(|error| {
        Failure::permanent(format!("the headers are not a JSON list of pairs: {error}"))
    });
    let message = Message {
        headers: headers.unwrap_or_default(),
        ordering_key: row.ordering_key,
        failures: row.failures.try_into().unwrap_or(u32::MAX),
        unhandled_for: Duration::from_millis(row.unhandled_ms.try_into().unwrap_or_default()),
        ..Message::new(row.message_id, row.event_type, row.body)
    };
    let checked = checked.and_then(|()| message.check());
    (message, checked)
}

impl<DB: SqlDatabase> fmt::Debug for Relay<DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Relay for the outbox of the namespace `{}`",
            self.outbox.namespace.as_str()
        )
    }
}
