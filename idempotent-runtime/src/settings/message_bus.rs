//! The settings of a consumer of messages.

use std::time::Duration;

use serde::{Deserialize, Deserializer};

use super::{HOUR, SECOND, Setting};

/// What delivers messages to a consumer: a broker such as RabbitMQ, or a bus within the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Transport {
    /// A broker. It redelivers a message until a consumer acknowledges it.
    Broker,
    /// An [`InProcessBus`](crate::messages::InProcessBus), which calls the handlers in this
    /// process. It redelivers a message only after a handler has failed, or after a restart if the
    /// process has died.
    InProcess,
}

const MILLISECOND: Duration = Duration::from_millis(1);
const MAX_PREFIX_LENGTH: usize = 100;

settings! {
    /// How a consumer treats its messages. Each setting has a default. If values are out of range,
    /// [`Consumer::new`](crate::messages::Consumer::new) returns one error that names all of them.
    ///
    /// | setting | default | bounds |
    /// |---|---|---|
    /// | `enable_inbox` | on with a broker, off with an `InProcessBus` | `true`, `false` |
    /// | `retry_limit` | 5 | 0 to 20 |
    /// | `min_backoff` | 1 s | 1 ms to 1 h |
    /// | `max_backoff` | 30 s | `min_backoff` to 24 h |
    /// | `unhandled_timeout` | 1 h | 0 s to 7 days |
    /// | `prefetch` | 10 | 1 to 1000 |
    /// | `handler_timeout` | 5 min | 1 s to 25 min |
    /// | `endpoint_prefix` | none | up to 100 letters, digits, `-`, `_` and `.` |
    ///
    /// In a configuration file durations are strings with a unit, as in
    /// [`Settings`](crate::Settings).
    MessageBusSettings {
        enable_inbox: Option<bool> = None;
        retry_limit: u32 = 5, 0..=20;
        min_backoff: Duration = SECOND, MILLISECOND..=HOUR;
        max_backoff: Duration = 30 * SECOND, MILLISECOND..=24 * HOUR;
        unhandled_timeout: Duration = HOUR, Duration::ZERO..=7 * 24 * HOUR;
        prefetch: u16 = 10, 1..=1000;
        // RabbitMQ redelivers a message if it gets no acknowledgement within 30 minutes. So a
        // handler must end earlier.
        handler_timeout: Duration = Duration::from_mins(5), SECOND..=Duration::from_mins(25);
        endpoint_prefix: String = String::new();
    }
}

impl MessageBusSettings {
    /// How many times a message is redelivered if its handler fails. Default 5, from 0 to 20. After
    /// that the message becomes a dead letter, with the reason.
    #[must_use]
    pub fn retry_limit(mut self, retry_limit: u32) -> Self {
        self.retry_limit = retry_limit;
        self
    }

    /// The backoff before the first retry. It doubles with each retry. Default 1 s.
    #[must_use]
    pub fn min_backoff(mut self, min_backoff: Duration) -> Self {
        self.min_backoff = min_backoff;
        self
    }

    /// The maximum backoff. Default 30 s.
    #[must_use]
    pub fn max_backoff(mut self, max_backoff: Duration) -> Self {
        self.max_backoff = max_backoff;
        self
    }

    /// How long a message is redelivered if there is no handler for it. Default 1 h, at most 7
    /// days. After that the message becomes a dead letter, with the reason. These deliveries do not
    /// count towards the [`retry_limit`](Self::retry_limit).
    ///
    /// During a deployment old and new replicas share their messages, and only the new ones
    /// have a handler for a new type of event. So this time must be longer than a deployment
    /// takes.
    #[must_use]
    pub fn unhandled_timeout(mut self, unhandled_timeout: Duration) -> Self {
        self.unhandled_timeout = unhandled_timeout;
        self
    }

    /// How many messages are handled at the same time. Default 10, from 1 to 1000. Each of them
    /// uses a connection of the database pool, so the pool must have more connections than this
    /// number. With a smaller pool, the consumer handles fewer messages and logs a warning.
    #[must_use]
    pub fn prefetch(mut self, prefetch: u16) -> Self {
        self.prefetch = prefetch;
        self
    }

    /// How long a handler may take for one message. Default 5 min, from 1 s to 25 min. After
    /// that the handler is stopped, and the message has failed.
    #[must_use]
    pub fn handler_timeout(mut self, handler_timeout: Duration) -> Self {
        self.handler_timeout = handler_timeout;
        self
    }

    /// Whether an [`Inbox`](crate::messages::Inbox) skips messages that were handled before.
    /// Default: `true` with a broker, because a broker often delivers a message twice, and `false`
    /// within the process. If you set `false` with a broker, a warning is logged.
    #[must_use]
    pub fn enable_inbox(mut self, enable: bool) -> Self {
        self.enable_inbox = Some(enable);
        self
    }

    /// The prefix of all queue names, such as `staging.`. Default: none.
    #[must_use]
    pub fn endpoint_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.endpoint_prefix = prefix.into();
        self
    }

    /// True if an inbox skips messages that were handled before, when they arrive through
    /// `transport`.
    #[must_use]
    pub fn is_inbox_enabled(&self, transport: Transport) -> bool {
        self.enable_inbox.unwrap_or(transport == Transport::Broker)
    }

    fn other_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let min = self.min_backoff;
        let max = self.max_backoff;
        if max < min {
            problems.push(format!(
                "`max_backoff` is {}, less than `min_backoff`, which is {}",
                max.to_text(),
                min.to_text()
            ));
        }
        let prefix = &self.endpoint_prefix;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if prefix.len() > MAX_PREFIX_LENGTH || !prefix.bytes().all(is_allowed) {
            problems.push(format!(
                "`endpoint_prefix` is {prefix:?}, not up to {MAX_PREFIX_LENGTH} letters, digits, \
                 `-`, `_` and `.`"
            ));
        }
        problems
    }
}

impl Setting for Option<bool> {
    fn parse(text: &str) -> Result<Self, String> {
        bool::parse(text).map(Some)
    }
}
