//! The settings of a runtime, with their defaults and bounds.

use std::{fmt::Debug, ops::RangeInclusive, str::FromStr, time::Duration};

use axum::http::HeaderName;
use serde::{
    Deserialize, Deserializer,
    de::{IntoDeserializer, value},
};
use serde_json::Value;

use crate::error::{Error, ErrorKind};

/// Defines a struct of settings from a table: name, type, default, and the range of allowed values
/// if there is one.
///
/// A configuration file can be loaded even if it contains an unreadable value. `problems` reports
/// this value later, together with all other wrong settings.
macro_rules! settings {
    (
        $(#[$attribute:meta])*
        $settings:ident { $($name:ident: $type:ty = $default:expr $(, $range:expr)?;)* }
    ) => {
        $(#[$attribute])*
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct $settings {
            $(pub(crate) $name: $type,)*
            /// An error message for each value that could not be read from a configuration file.
            unreadable: Vec<String>,
        }

        impl Default for $settings {
            fn default() -> Self {
                Self { $($name: $default,)* unreadable: Vec::new() }
            }
        }

        impl<'de> Deserialize<'de> for $settings {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                #[derive(Deserialize)]
                #[serde(deny_unknown_fields)]
                struct File {
                    $($name: Option<serde_json::Value>,)*
                }
                let file = File::deserialize(deserializer)?;
                let mut settings = Self::default();
                $($crate::settings::read(
                    stringify!($name), file.$name, &mut settings.$name, &mut settings.unreadable,
                );)*
                Ok(settings)
            }
        }

        impl $settings {
            /// Returns an error message for each invalid value.
            pub(crate) fn problems(&self) -> Vec<String> {
                let mut problems = self.unreadable.clone();
                $($(problems.extend(
                    $crate::settings::check_range(stringify!($name), &self.$name, &$range),
                );)?)*
                problems.extend(self.other_problems());
                problems
            }
        }
    };
}

#[cfg(feature = "messages")]
mod message_bus;

#[cfg(feature = "messages")]
pub use self::message_bus::{MessageBusSettings, Transport};

/// What happens to a request if the store fails before the handler has run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum OnStoreFailure {
    /// Fail open: the handler runs without a claim, so a duplicate may run too. This is counted and
    /// logged.
    Open,
    /// Fail closed: the client gets a 503 with `Retry-After: 1`, and the handler does not run.
    Closed,
}

/// What happens to a retry if the outcome of the earlier attempt is unknown. This is the case if
/// the process of the earlier attempt died, or could not reach the store for longer than the lease.
///
/// Set this option on a handler: `#[idempotent(on_lost_run = "unknown")]`. A panic then counts as a
/// lost run too. A [`MemoryStore`](crate::MemoryStore) does not survive a crash, so there it only
/// covers panics. A [`Workflow`](crate::Workflow) continues after a crash instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnLostRun {
    /// The retry runs the handler again.
    Retry,
    /// The retry gets a 409, because the earlier attempt may have taken effect. This ends when the
    /// process of the earlier attempt has stored its response after all, or when an
    /// [operator](crate::operator) decides. This needs a store with journals: on any other, a
    /// request gets a 500.
    Unknown,
}

/// The isolation level of a transaction in PostgreSQL. SQLite is always serializable.
///
/// A handler chooses it with `#[idempotent(transaction, isolation = "serializable")]`, and a
/// consumer with `Inbox::isolation`: see [the guide](crate::guide::tenants#isolation-levels).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum IsolationLevel {
    /// Each statement sees what was committed before it began.
    ReadCommitted,
    /// All statements see what was committed before the first statement.
    RepeatableRead,
    /// The result is the same as if the transactions had run one after the other.
    Serializable,
}

const SECOND: Duration = Duration::from_secs(1);
/// No client retries for longer than a week. Without this limit a wrong value could fill the store.
pub(crate) const MAX_RETENTION: Duration = Duration::from_hours(7 * 24);
const HOUR: Duration = Duration::from_hours(1);
const MIB: usize = 1024 * 1024;
pub(crate) const RETENTION_BOUNDS: RangeInclusive<Duration> = HOUR..=MAX_RETENTION;
pub(crate) const LEASE_BOUNDS: RangeInclusive<Duration> = SECOND..=HOUR;
pub(crate) const WAIT_BOUNDS: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_mins(1);

settings! {
    /// The settings of a runtime. Each one has a default. If values are out of range,
    /// [`build`](crate::RuntimeBuilder::build) returns one error that names all of them.
    ///
    /// | setting | default | bounds |
    /// |---|---|---|
    /// | `retention` | 24 h | 1 h to 168 h |
    /// | `lease` | 30 s | 1 s to 1 h |
    /// | `wait` | 5 s | 0 to 60 s |
    /// | `store_timeout` | 1 s | 1 ms to 60 s |
    /// | `store_grace_period` | 2 s | 100 ms to 60 s |
    /// | `max_request_bytes` | 16 MiB | 1 B to 1 GiB |
    /// | `upload_timeout` | 30 s | 1 s to 1 h |
    /// | `max_response_bytes` | 1 MiB | 1 B to 1 GiB |
    /// | `max_in_flight` | 4096 | 1 or more |
    /// | `max_waiters_per_key` | 1000 | 1 or more |
    /// | `call_timeout` | 30 s | 1 ms to 1 h |
    /// | `call_grace_period` | 60 s | 1 ms to 24 h |
    /// | `max_open_journals_per_caller` | 10,000 | 1 or more |
    /// | `max_journal_steps` | 64 | 1 to 10,000 |
    /// | `max_journal_bytes` | 128 KiB | 1 KiB to 16 MiB |
    /// | `progress_timeout` | 60 s | 1 ms to 24 h |
    /// | `max_workflow_backoff` | 5 min | 1 ms to 24 h |
    /// | `worker` | `true` | `true`, `false` |
    /// | `worker_concurrency` | 8 | 1 to 10,000 |
    /// | `worker_interval` | 5 s | 1 ms to 1 h |
    /// | `on_store_failure` | `open` | `open`, `closed` |
    /// | `header` | `Idempotency-Key` | a header name |
    /// | `replay_header` | `X-Idempotent-Replay` | a header name |
    ///
    /// A configuration file can set them too, in any format that `serde` reads. There, durations
    /// are strings with a unit, such as `"24h"`, `"5s"` or `"1h 30m"`:
    ///
    /// ```
    /// use std::time::Duration;
    /// use idempotent_runtime::{OnStoreFailure, Settings};
    ///
    /// let file = r#"{ "retention": "48h", "wait": "2s", "on_store_failure": "closed" }"#;
    /// let settings: Settings = serde_json::from_str(file)?;
    ///
    /// assert_eq!(settings, Settings::default()
    ///     .retention(Duration::from_hours(48))
    ///     .wait(Duration::from_secs(2))
    ///     .on_store_failure(OnStoreFailure::Closed));
    /// # Ok::<(), serde_json::Error>(())
    /// ```
    Settings {
        retention: Duration = 24 * HOUR, RETENTION_BOUNDS;
        lease: Duration = 30 * SECOND, LEASE_BOUNDS;
        wait: Duration = 5 * SECOND, WAIT_BOUNDS;
        store_timeout: Duration = SECOND, Duration::from_millis(1)..=Duration::from_mins(1);
        store_grace_period: Duration = 2 * SECOND, Duration::from_millis(100)..=Duration::from_mins(1);
        max_request_bytes: usize = 16 * MIB, 1..=1024 * MIB;
        upload_timeout: Duration = 30 * SECOND, SECOND..=HOUR;
        max_response_bytes: usize = MIB, 1..=1024 * MIB;
        max_in_flight: usize = 4096, 1..=usize::MAX;
        max_waiters_per_key: usize = 1000, 1..=usize::MAX;
        call_timeout: Duration = 30 * SECOND, Duration::from_millis(1)..=HOUR;
        call_grace_period: Duration = 60 * SECOND, Duration::from_millis(1)..=24 * HOUR;
        max_open_journals_per_caller: usize = 10_000, 1..=usize::MAX;
        max_journal_steps: usize = 64, 1..=10_000;
        max_journal_bytes: usize = 128 * 1024, 1024..=16 * MIB;
        progress_timeout: Duration = 60 * SECOND, Duration::from_millis(1)..=24 * HOUR;
        max_workflow_backoff: Duration = Duration::from_mins(5), Duration::from_millis(1)..=24 * HOUR;
        worker: bool = true;
        worker_concurrency: usize = 8, 1..=10_000;
        worker_interval: Duration = 5 * SECOND, Duration::from_millis(1)..=HOUR;
        on_store_failure: OnStoreFailure = OnStoreFailure::Open;
        header: HeaderName = HeaderName::from_static("idempotency-key");
        replay_header: HeaderName = HeaderName::from_static("x-idempotent-replay");
    }
}

impl Settings {
    /// How long the record of a finished request is kept. Default 24 h, from 1 h to 168 h.
    /// Handlers with the option `key` ignore this setting: their default is a week.
    #[must_use]
    pub fn retention(mut self, retention: Duration) -> Self {
        self.retention = retention;
        self
    }

    /// How long a claim stays valid after its process has died. After this time a retry can run
    /// the handler. While a handler runs, its claim is renewed after each third of this time.
    /// Default 30 s, from 1 s to 1 h. A [`MemoryStore`](crate::MemoryStore) needs no lease,
    /// because its claims disappear together with the process.
    #[must_use]
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }

    /// How long a duplicate waits for the first request with the same key. Then it gets a 409.
    /// Default 5 s, from 0 to 60 s.
    #[must_use]
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// How long a request waits until the store has answered one command. Default 1 s, from
    /// 1 ms to 60 s. A store that is always slower, such as a database, can ask for [more
    /// time](crate::store::Store::timeout). If the process was suspended meanwhile, for example
    /// with its virtual machine, the answer may have arrived but was not read yet. Then the
    /// request waits once more for this time.
    #[must_use]
    pub fn store_timeout(mut self, store_timeout: Duration) -> Self {
        self.store_timeout = store_timeout;
        self
    }

    /// How long the store may answer neither a command nor a new handshake before it counts as
    /// down. The period begins when a command has failed, and requests wait during it. Default
    /// 2 s, from 100 ms to 60 s. A store that refuses connections is down at once.
    #[must_use]
    pub fn store_grace_period(mut self, store_grace_period: Duration) -> Self {
        self.store_grace_period = store_grace_period;
        self
    }

    /// The largest request body of a request with a key. Default 16 MiB. A request with a
    /// larger body gets a 413. A higher `DefaultBodyLimit` raises this limit, and a lower one
    /// still applies. This limit applies even if the handler does not read the body, because
    /// the body is always compared with the body of a retry.
    #[must_use]
    pub fn max_request_bytes(mut self, max_request_bytes: usize) -> Self {
        self.max_request_bytes = max_request_bytes;
        self
    }

    /// How long a request with a key or a transaction waits for each KiB of its body. Default
    /// 30 s, from 1 s to 1 h. After this time the request gets a 408. With the option `key`, or
    /// without a key, the extractor or the handler gets a read error instead.
    #[must_use]
    pub fn upload_timeout(mut self, upload_timeout: Duration) -> Self {
        self.upload_timeout = upload_timeout;
        self
    }

    /// The largest response body that is stored. Default 1 MiB. The first client still gets a
    /// larger response, but a retry gets a 409. The store must return a stored response within
    /// `store_timeout`, so raise that timeout together with this limit.
    #[must_use]
    pub fn max_response_bytes(mut self, max_response_bytes: usize) -> Self {
        self.max_response_bytes = max_response_bytes;
        self
    }

    /// How many handlers of requests with a key run at the same time. Default 4096. Further
    /// requests get a 503. A caller also gets a 503 if it already uses as many slots as are
    /// still free, so one caller gets at most half of them. All work of `once` counts as one
    /// caller. This does not apply to a shared scope.
    #[must_use]
    pub fn max_in_flight(mut self, max_in_flight: usize) -> Self {
        self.max_in_flight = max_in_flight;
        self
    }

    /// How many duplicates wait for the same key at the same time. Default 1000. Further
    /// duplicates get a 409 at once.
    #[must_use]
    pub fn max_waiters_per_key(mut self, max_waiters_per_key: usize) -> Self {
        self.max_waiters_per_key = max_waiters_per_key;
        self
    }

    /// How long one try of [`Steps::call`](crate::Steps::call) may take. After this time the
    /// call is cancelled, and its step is in doubt. Default 30 s, from 1 ms to 1 h.
    #[must_use]
    pub fn call_timeout(mut self, call_timeout: Duration) -> Self {
        self.call_timeout = call_timeout;
        self
    }

    /// How long a call can still take effect at its provider after `call_timeout`. An operator
    /// can decide a step in doubt only after both times have passed, and retries stop that much
    /// before the provider forgets the key. Default 60 s, from 1 ms to 24 h.
    #[must_use]
    pub fn call_grace_period(mut self, call_grace_period: Duration) -> Self {
        self.call_grace_period = call_grace_period;
        self
    }

    /// How many open journals one caller may have: unfinished workflows and unknown outcomes. Then
    /// its new requests get a 429. Retries of an open journal are never stopped, and a shared scope
    /// has no limit. The limit is approximate: running requests can exceed it, and a replica checks
    /// it only for a caller that has left a journal open there. Callers identified by `Basic`
    /// credentials share 65,536 counters, because the store must not get a full digest of a
    /// password. Default 10,000, because the sender of a webhook is a single caller.
    #[must_use]
    pub fn max_open_journals_per_caller(mut self, max_open_journals_per_caller: usize) -> Self {
        self.max_open_journals_per_caller = max_open_journals_per_caller;
        self
    }

    /// How many steps a workflow may have. A workflow that needs more is parked before its next
    /// step. Default 64, from 1 to 10,000. Each write of a step sends the whole journal, so the
    /// cost of a workflow grows with the square of its steps.
    #[must_use]
    pub fn max_journal_steps(mut self, max_journal_steps: usize) -> Self {
        self.max_journal_steps = max_journal_steps;
        self
    }

    /// How large a journal may be. A larger one is parked before its next step, so no result is
    /// lost. An input may use a quarter of this, and a request with a larger one gets a 413.
    /// Default 128 KiB, from 1 KiB to 16 MiB.
    #[must_use]
    pub fn max_journal_bytes(mut self, max_journal_bytes: usize) -> Self {
        self.max_journal_bytes = max_journal_bytes;
        self
    }

    /// An attempt of a workflow is cancelled, and tried again later, if it ends no step for
    /// `call_timeout` plus this time. Default 60 s, from 1 ms to 24 h.
    #[must_use]
    pub fn progress_timeout(mut self, progress_timeout: Duration) -> Self {
        self.progress_timeout = progress_timeout;
        self
    }

    /// The longest time between a failed attempt of a workflow and the next one of the worker. The
    /// backoff starts at one second and doubles, and jitter takes up to half of it. Default 5 min,
    /// from 1 ms to 24 h.
    #[must_use]
    pub fn max_workflow_backoff(mut self, max_workflow_backoff: Duration) -> Self {
        self.max_workflow_backoff = max_workflow_backoff;
        self
    }

    /// Whether this replica continues unfinished workflows without their clients. Default `true`.
    /// At least one replica must do so. A runtime without workflows has no worker.
    #[must_use]
    pub fn worker(mut self, worker: bool) -> Self {
        self.worker = worker;
        self
    }

    /// How many attempts the worker of this replica runs at the same time. Default 8, from 1 to
    /// 10,000. Their transaction steps use at most half of the connections of the pool.
    #[must_use]
    pub fn worker_concurrency(mut self, worker_concurrency: usize) -> Self {
        self.worker_concurrency = worker_concurrency;
        self
    }

    /// How long the worker waits before it looks for due journals again. Default 5 s, from 1 ms to
    /// 1 h. For each registered workflow, this takes one query in a database, or 64 commands in
    /// Redis.
    #[must_use]
    pub fn worker_interval(mut self, worker_interval: Duration) -> Self {
        self.worker_interval = worker_interval;
        self
    }

    /// What happens to a request if the store fails before the handler has run. Default
    /// [`OnStoreFailure::Open`]. Handlers with the option `required`, `key` or `workflow`, and
    /// protocols that require a key, ignore this setting, and their requests get a 503.
    #[must_use]
    pub fn on_store_failure(mut self, on_store_failure: OnStoreFailure) -> Self {
        self.on_store_failure = on_store_failure;
        self
    }

    /// The header with the key. Default `Idempotency-Key`.
    #[must_use]
    pub fn header(mut self, header: HeaderName) -> Self {
        self.header = header;
        self
    }

    /// The header that marks a replay. Default `X-Idempotent-Replay`.
    #[must_use]
    pub fn replay_header(mut self, replay_header: HeaderName) -> Self {
        self.replay_header = replay_header;
        self
    }

    /// How long a call can take effect after it began.
    pub(crate) fn call_margin(&self) -> Duration {
        self.call_timeout + self.call_grace_period
    }

    fn other_problems(&self) -> Option<String> {
        let is_same = self.header == self.replay_header;
        is_same.then(|| format!("`header` and `replay_header` are both `{}`", self.header))
    }

    /// Warns if the application has chosen a `store_timeout` below the time that the store needs.
    pub(crate) fn warn_of_short_timeout(&self, needed: Duration) {
        if self.store_timeout < needed && self.store_timeout != Self::default().store_timeout {
            tracing::warn!(
                "`store_timeout` is {:?}, but this store needs {needed:?}, which applies instead: \
                 raise or remove the setting",
                self.store_timeout
            );
        }
    }

    /// Warns if a single slow renewal can let a claim expire. `needed` is the time that the store
    /// needs for one command.
    pub(crate) fn warn_of_short_leases(&self, needed: Duration) {
        let store_timeout = self.store_timeout.max(needed);
        if store_timeout > self.lease / 3 {
            tracing::warn!(
                ?store_timeout,
                lease = ?self.lease,
                "one slow command of the store can let the claim of a running request expire, \
                 because `store_timeout` is more than a third of `lease`: raise `lease`"
            );
        }
    }
}

/// A type that a setting can have.
pub(crate) trait Setting: Debug + Sized {
    fn parse(text: &str) -> Result<Self, String>;

    fn to_text(&self) -> String {
        format!("{self:?}")
    }
}

impl Setting for Duration {
    fn parse(text: &str) -> Result<Self, String> {
        humantime::parse_duration(text)
            .map_err(|error| format!("{error} (a duration is written as \"24h\" or \"1h 30m\")"))
    }

    fn to_text(&self) -> String {
        humantime::format_duration(*self).to_string()
    }
}

impl Setting for OnStoreFailure {
    fn parse(text: &str) -> Result<Self, String> {
        Self::deserialize(text.into_deserializer()).map_err(|error: value::Error| error.to_string())
    }
}

/// Implements `Setting` for types that implement `FromStr`.
macro_rules! parsed_settings {
    ($($type:ty),*) => {
        $(impl Setting for $type {
            fn parse(text: &str) -> Result<Self, String> {
                text.parse().map_err(|error: <Self as FromStr>::Err| error.to_string())
            }
        })*
    };
}

parsed_settings!(bool, u16, u32, usize, String, HeaderName);

/// Reads a value from a configuration file. A number may be written as a string, because formats
/// such as environment variables contain only strings.
fn read<T: Setting>(
    name: &str,
    value: Option<Value>,
    setting: &mut T,
    unreadable: &mut Vec<String>,
) {
    let Some(value) = value else { return };
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned);
    match T::parse(&text) {
        Ok(parsed) => *setting = parsed,
        Err(reason) => unreadable.push(format!("`{name}` is {value}: {reason}")),
    }
}

/// Like [`in_bounds`], for an option without an upper bound.
pub(crate) fn at_least<T: Setting + PartialOrd>(name: &str, value: T, min: &T) -> Result<T, Error> {
    if value >= *min {
        return Ok(value);
    }
    let (value, min) = (value.to_text(), min.to_text());
    let message = format!("`{name}` is {value}, but it must be at least {min}");
    Err(Error::new(ErrorKind::Configuration, message))
}

/// Returns `value`, or an error that names the option and its bounds.
pub(crate) fn in_bounds<T: Setting + PartialOrd>(
    name: &str,
    value: T,
    bounds: RangeInclusive<T>,
) -> Result<T, Error> {
    match check_range(name, &value, &bounds) {
        Some(problem) => Err(Error::new(ErrorKind::Configuration, problem)),
        None => Ok(value),
    }
}

fn check_range<T: Setting + PartialOrd>(
    name: &str,
    value: &T,
    range: &RangeInclusive<T>,
) -> Option<String> {
    (!range.contains(value)).then(|| {
        let value = value.to_text();
        let min = range.start().to_text();
        let max = range.end().to_text();
        format!("`{name}` is {value}, not between {min} and {max}")
    })
}
