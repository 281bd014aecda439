//! Names the subjects, streams and durable consumers, and creates the missing ones.

use std::time::{Duration, UNIX_EPOCH};

use async_nats::jetstream::{
    Context,
    consumer::{AckPolicy, DeliverPolicy, PullConsumer, pull},
    response::Response,
    stream::{Config, RetentionPolicy},
};
use serde::Deserialize;
use serde_json::json;

use crate::{
    clock,
    error::{Error, ErrorKind},
    messages::{message::MAX_NAME_LENGTH, outcome::Failure},
};

/// The subjects that one durable consumer of JetStream receives. NATS 2.9 allows only one filter
/// for each durable consumer.
pub(super) struct Subscription {
    pub(super) filter: String,
    /// The part of a subject before the event type, with its final dot. `None` for retries.
    pub(super) prefix: Option<String>,
    durable_name: String,
    /// A new durable consumer skips older messages. `None` for retries.
    max_age: Option<Duration>,
    /// Created if no stream stores the subjects.
    stream: Config,
}

impl Subscription {
    pub(super) fn events(
        name: &str,
        prefix: &str,
        pattern: &str,
        inbox_retention: Duration,
    ) -> Result<Self, Error> {
        check_name("subject prefix", prefix)?;
        let filter = format!("{prefix}.{pattern}");
        let durable_name = escape(&format!("{name}@{filter}"));
        let mut tokens = filter.strip_suffix(".>").unwrap_or(&filter).split('.');
        if !tokens.all(|token| token == "*" || is_subject(token))
            || durable_name.len() > MAX_NAME_LENGTH
        {
            let reason = format!(
                "the consumer `{name}` cannot subscribe to {filter:?}: use words without whitespace between dots, `*` for one word, and `>` only at the end. The name and the subject together must have less than {MAX_NAME_LENGTH} bytes"
            );
            return Err(Error::new(ErrorKind::Configuration, reason));
        }
        Ok(Self {
            filter,
            // An earlier durable consumer may have handled older events, which the inbox has
            // forgotten. The last tenth of the retention is the time to catch up.
            max_age: Some(inbox_retention / 10 * 9),
            prefix: Some(format!("{prefix}.")),
            durable_name,
            // With the policy `Interest`, NATS would confirm and drop an event that has no durable
            // consumer yet.
            stream: stream(prefix, format!("{prefix}.>"), RetentionPolicy::Limits),
        })
    }

    pub(super) fn retries(name: &str) -> Self {
        Self {
            filter: retry_subject(name),
            prefix: None,
            durable_name: escape(name),
            max_age: None,
            stream: retry_stream(name),
        }
    }

    /// Creates the stream and the durable consumer, unless they exist.
    pub(super) async fn declare(
        &self,
        jetstream: &Context,
        ack_wait: Duration,
    ) -> Result<PullConsumer, Failure> {
        let Self {
            filter,
            durable_name,
            ..
        } = self;
        let stream = match self.find_streams(jetstream).await?.as_slice() {
            [] => jetstream.create_stream(&self.stream).await?,
            [name] => jetstream.get_stream(name).await?,
            several => {
                return Err(Failure::permanent(format!(
                    "the streams {several:?} all store subjects of `{filter}`: call `bind` once for each stream"
                )));
            }
        };
        let config = pull::Config {
            durable_name: Some(durable_name.clone()),
            filter_subject: filter.clone(),
            deliver_policy: self.start(),
            ack_policy: AckPolicy::Explicit,
            ack_wait,
            // Messages count as pending during their backoff. A limit would block the others.
            max_ack_pending: -1,
            ..Default::default()
        };
        let durable = stream.get_or_create_consumer(durable_name, config).await?;
        let found = &durable.cached_info().config;
        if found.filter_subject != *filter
            || found.ack_policy != AckPolicy::Explicit
            || found.max_deliver > 0
        {
            return Err(Failure::permanent(format!(
                "the durable consumer `{durable_name}` could lose messages: give it the filter `{filter}`, explicit acknowledgements and no `max_deliver`"
            )));
        }
        Ok(durable)
    }

    /// Where a durable consumer begins if it is created now.
    fn start(&self) -> DeliverPolicy {
        let oldest = self
            .max_age
            .and_then(|age| clock::system_time().checked_sub(age));
        match oldest {
            Some(time) if time > UNIX_EPOCH => DeliverPolicy::ByStartTime {
                start_time: time.into(),
            },
            _ => DeliverPolicy::All,
        }
    }

    /// `Context::stream_by_subject` would return only the first of several streams.
    async fn find_streams(&self, jetstream: &Context) -> Result<Vec<String>, Failure> {
        #[derive(Deserialize)]
        struct Names {
            streams: Option<Vec<String>>,
        }
        let request = json!({ "subject": self.filter });
        match jetstream.request("STREAM.NAMES", &request).await? {
            Response::Ok(Names { streams }) => Ok(streams.unwrap_or_default()),
            Response::Err { error } => Err(error.into()),
        }
    }
}

pub(super) fn retry_subject(name: &str) -> String {
    format!("idempotent.{name}.retry")
}

pub(super) fn dead_letter_subject(name: &str) -> String {
    format!("idempotent.{name}.dead")
}

/// Creates the streams for retries and dead letters, unless they exist.
pub(super) async fn declare_failure_streams(
    jetstream: &Context,
    name: &str,
) -> Result<(), Failure> {
    let dead = stream(
        &format!("{name}_dead"),
        dead_letter_subject(name),
        RetentionPolicy::Limits,
    );
    jetstream.get_or_create_stream(dead).await?;
    jetstream.get_or_create_stream(retry_stream(name)).await?;
    Ok(())
}

fn retry_stream(name: &str) -> Config {
    stream(
        &format!("{name}_retry"),
        retry_subject(name),
        RetentionPolicy::WorkQueue,
    )
}

fn stream(name: &str, subject: String, retention: RetentionPolicy) -> Config {
    Config {
        name: escape(name),
        subjects: vec![subject],
        retention,
        ..Default::default()
    }
}

/// Replaces the characters that the name of a stream or of a durable consumer cannot contain.
fn escape(name: &str) -> String {
    name.replace(['.', '/', '\\'], "~")
        .replace('*', "+")
        .replace('>', "#")
}

/// True for a valid subject without wildcards.
pub(super) fn is_subject(subject: &str) -> bool {
    let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || matches!(c, '*' | '>');
    !subject.contains(is_forbidden) && !subject.split('.').any(str::is_empty)
}

pub(super) fn check_name(kind: &str, name: &str) -> Result<(), Error> {
    /// In bytes. Leaves room for a suffix such as `_retry`.
    const MAX_LENGTH: usize = 200;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if is_subject(name) && name.len() <= MAX_LENGTH && name.chars().all(is_allowed) {
        return Ok(());
    }
    let reason = format!(
        "{name:?} is not a valid {kind} for NATS: use 1 to {MAX_LENGTH} letters, digits, `-` and `_`, with dots only between words"
    );
    Err(Error::new(ErrorKind::Configuration, reason))
}
