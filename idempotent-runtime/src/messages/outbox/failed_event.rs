//! For operators: list, retry and discard the events that the relay has failed to publish.

use std::{fmt, str::FromStr, time::Duration};

use axum::BoxError;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::Outbox;
use crate::{
    clock,
    database::SqlDatabase,
    error::{Error, ErrorKind, describe_json_error},
    messages::{
        outcome::Failure,
        table_access::{Statement, Value, statement},
    },
};

const STATS: Statement = statement!("stats.sql" in "sql");
const LIST: Statement = statement!("list_failed.sql" in "sql");
const RETRY: Statement = statement!("retry.sql" in "sql");
const DISCARD: Statement = statement!("discard.sql" in "sql");

const PAGE_SIZE: u16 = 100;

/// How many events an [`Outbox`] contains.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxStats {
    /// The events that wait to be published. This includes stuck events, but no dead letters.
    pub backlog: u64,
    /// The age of the oldest event in the backlog. Zero if there is none.
    pub lag: Duration,
    /// The [stuck](FailedState::Stuck) events.
    pub stuck: u64,
    /// The [dead letters](FailedState::Dead).
    pub dead: u64,
}

/// An event that the relay has failed to publish. Its payload and headers are left out, because
/// they may contain personal data.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailedEvent {
    /// The id for [`Outbox::retry`] and [`Outbox::discard`].
    pub id: FailedEventId,
    /// Whether the relay still tries to publish the event.
    pub state: FailedState,
    /// The id that consumers and log lines show.
    pub message_id: String,
    /// The type, such as `order.placed`.
    pub event_type: String,
    /// The [ordering key](super::Message::ordered_by).
    pub ordering_key: Option<String>,
    /// The time since the event was stored.
    pub age: Duration,
    /// The number of failed attempts, including those that an outage or a crash has ended.
    pub attempts: u64,
    /// Why the last attempt failed. At most 1,000 characters.
    pub last_error: String,
}

/// Whether the relay still tries to publish a [`FailedEvent`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum FailedState {
    /// The relay tries again after a backoff. Later events with the same ordering key wait.
    Stuck,
    /// The relay has given up. Later events with the same ordering key do not wait.
    Dead,
}

/// Identifies a row of the outbox, because message ids need not be unique. It can be written as a
/// string and parsed again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FailedEventId(i64);

impl fmt::Display for FailedEventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for FailedEventId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        text.parse().map(Self).map_err(|_| {
            let message = "the id of a failed event is a number: copy it from the list";
            Error::new(ErrorKind::InvalidArgument, message)
        })
    }
}

/// Selects a page of failed events.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct FailedEventFilter {
    state: Option<FailedState>,
    after: Option<FailedEventId>,
}

impl FailedEventFilter {
    /// Selects the 100 oldest events that are stuck or dead.
    pub fn new() -> Self {
        Self::default()
    }

    /// Only events in this state.
    pub fn state(mut self, state: FailedState) -> Self {
        self.state = Some(state);
        self
    }

    /// Continues after an earlier page, with its [`next`](FailedEventPage::next).
    pub fn after(mut self, id: FailedEventId) -> Self {
        self.after = Some(id);
        self
    }
}

/// One page of failed events.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct FailedEventPage {
    /// At most 100 events, oldest first.
    pub events: Vec<FailedEvent>,
    /// Pass this to [`FailedEventFilter::after`] to get the next page. `None` on the last page.
    pub next: Option<FailedEventId>,
}

/// For operators. These methods see only the namespace of this outbox, and are safe while relays
/// run. Each changed event is logged with the target `idempotent_runtime::audit`.
impl<DB: SqlDatabase> Outbox<DB> {
    /// Counts the events. This reads the whole backlog.
    ///
    /// # Errors
    ///
    /// [`Store`](ErrorKind::Store): the database cannot be used.
    pub async fn stats(&self) -> Result<OutboxStats, Error> {
        let values = [Value::Text(self.namespace.as_str())];
        let rows = self.database.read(STATS, &values, DB::json_rows).await;
        let stats = parse::<StatsRow>(rows)?.pop().map(|row| OutboxStats {
            backlog: row.backlog,
            lag: clock::from_millis(row.lag.unwrap_or_default()),
            stuck: row.stuck,
            dead: row.dead,
        });
        Ok(stats.unwrap_or_default())
    }

    /// Lists stuck and dead events, oldest first. This may read the whole backlog.
    ///
    /// ```
    /// use idempotent_runtime::messages::{FailedEventFilter, FailedState, Outbox};
    /// use idempotent_runtime::{Error, store::SqlDatabase};
    ///
    /// async fn retry_dead_letters<DB: SqlDatabase>(outbox: &Outbox<DB>) -> Result<(), Error> {
    ///     let mut filter = FailedEventFilter::new().state(FailedState::Dead);
    ///     loop {
    ///         let page = outbox.failed_events(&filter).await?;
    ///         let ids: Vec<_> = page.events.iter().map(|event| event.id).collect();
    ///         outbox.retry(&ids).await?;
    ///         let Some(next) = page.next else { return Ok(()) };
    ///         filter = filter.after(next);
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Store`](ErrorKind::Store): the database cannot be used.
    pub async fn failed_events(
        &self,
        filter: &FailedEventFilter,
    ) -> Result<FailedEventPage, Error> {
        let is_dead = filter.state.map(|state| state == FailedState::Dead);
        let values = [
            Value::Text(self.namespace.as_str()),
            Value::Number(filter.after.map_or(0, |id| id.0)),
            Value::OptionalNumber(is_dead.map(i64::from)),
            // One more row shows whether there is another page.
            Value::Number((PAGE_SIZE + 1).into()),
        ];
        let mut rows = parse::<EventRow>(self.database.read(LIST, &values, DB::json_rows).await)?;
        let has_more = rows.len() > usize::from(PAGE_SIZE);
        rows.truncate(PAGE_SIZE.into());
        Ok(FailedEventPage {
            next: rows.last().filter(|_| has_more).map(|row| row.id),
            events: rows.into_iter().map(EventRow::into_event).collect(),
        })
    }

    /// [`retry`](Self::retry) skips dead letters that are older than this. Default 6 days.
    ///
    /// A retried event also goes to the consumers that have already handled it. Keep this age below
    /// the [retention](crate::messages::Inbox::retention) of their inboxes, because an inbox that has
    /// forgotten the event lets it take effect twice.
    #[must_use]
    pub fn max_retry_age(mut self, age: Duration) -> Self {
        self.max_retry_age = age;
        self
    }

    /// Lets the relay publish these events now, with their original message ids. A stuck event
    /// skips its backoff. A dead letter gets all its retries again, and counts as stuck until it is
    /// published.
    ///
    /// **A dead letter can arrive out of order.** Later events with its ordering key may have been
    /// published already, and one of them may be on its way at the same time. Those that are still
    /// in the outbox wait for the retried event again. Dead letters that are retried in one call
    /// keep their order among themselves.
    ///
    /// A dead letter is skipped if it is older than [`max_retry_age`](Self::max_retry_age).
    ///
    /// Returns the ids of the changed events, in ascending order. An event is skipped if it is
    /// gone, has never failed, or is being published by a relay at this moment.
    ///
    /// # Errors
    ///
    /// [`Store`](ErrorKind::Store): the database cannot be used. If only its reply was lost, the
    /// change has been made. The call is safe to repeat.
    pub async fn retry(&self, ids: &[FailedEventId]) -> Result<Vec<FailedEventId>, Error> {
        self.change("retry", RETRY, ids, Some(self.max_retry_age))
            .await
    }

    /// Deletes these events permanently. **Later events with the same ordering key are published
    /// without them.** Consumers may still get a discarded event, if an attempt that seemed to fail
    /// has reached the broker.
    ///
    /// Returns the ids of the deleted events. It skips the same events as [`retry`](Self::retry),
    /// but accepts any age.
    ///
    /// # Errors
    ///
    /// As [`retry`](Self::retry).
    pub async fn discard(&self, ids: &[FailedEventId]) -> Result<Vec<FailedEventId>, Error> {
        self.change("discard", DISCARD, ids, None).await
    }

    async fn change(
        &self,
        action: &str,
        statement: Statement,
        ids: &[FailedEventId],
        max_age: Option<Duration>,
    ) -> Result<Vec<FailedEventId>, Error> {
        let ids = serde_json::json!(ids).to_string();
        let mut values = vec![Value::Text(self.namespace.as_str()), Value::Text(&ids)];
        values.extend(max_age.map(Value::Time));
        let rows = self.database.write(statement, &values, DB::json_rows).await;
        // These events, or the next ones with their ordering keys, can be published now.
        self.stored.notify_one();
        let mut changed = Vec::new();
        for row in parse::<ChangedRow>(rows)? {
            tracing::info!(
                target: "idempotent_runtime::audit",
                action, id = %row.id, message_id = row.message_id, event_type = row.event_type,
                "an operator has changed an event in the outbox"
            );
            changed.push(row.id);
        }
        changed.sort_unstable();
        Ok(changed)
    }
}

#[derive(Deserialize)]
struct ChangedRow {
    id: FailedEventId,
    message_id: String,
    event_type: String,
}

#[derive(Deserialize)]
struct StatsRow {
    backlog: u64,
    /// In milliseconds.
    lag: Option<i64>,
    stuck: u64,
    dead: u64,
}

#[derive(Deserialize)]
struct EventRow {
    id: FailedEventId,
    state: FailedState,
    message_id: String,
    event_type: String,
    ordering_key: Option<String>,
    /// In milliseconds.
    age: i64,
    attempts: u64,
    last_error: Option<String>,
}

impl EventRow {
    fn into_event(self) -> FailedEvent {
        FailedEvent {
            id: self.id,
            state: self.state,
            message_id: self.message_id,
            event_type: self.event_type,
            ordering_key: self.ordering_key,
            age: clock::from_millis(self.age),
            attempts: self.attempts,
            last_error: self.last_error.unwrap_or_default(),
        }
    }
}

pub(super) fn parse<T: DeserializeOwned>(
    rows: Result<Vec<String>, Failure>,
) -> Result<Vec<T>, Error> {
    rows.map_err(Failure::into_error)
        .map_err(unusable)?
        .iter()
        .map(|row| serde_json::from_str(row).map_err(|error| unusable(describe_json_error(&error))))
        .collect()
}

fn unusable(cause: impl Into<BoxError>) -> Error {
    Error::new(ErrorKind::Store, "the outbox cannot be used").with_source(cause)
}
