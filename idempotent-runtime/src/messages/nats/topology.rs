//! Names the subjects, streams and durable consumers, and creates the missing ones.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_nats::jetstream::{
    Context,
    consumer::{AckPolicy, DeliverPolicy, FromConsumer as _, Info, PullConsumer, pull},
    context::{CreateStreamErrorKind, RequestErrorKind},
    response::Response,
    stream::{Config, ConsumerErrorKind, RetentionPolicy, Stream},
};
use serde::Deserialize;
use serde_json::json;

use super::check::{Contents, ENABLE_JETSTREAM, api_failure, check_durable, check_stream};
use crate::{
    clock,
    error::{Error, ErrorKind},
    messages::{broker::Order, message::MAX_NAME_LENGTH, outcome::Failure},
};

/// The subjects that one durable consumer of JetStream receives. NATS 2.9 allows only one filter
/// for each durable consumer. And so an old replica cannot remove the subjects of a new one.
pub(super) struct Subscription {
    pub(super) filter: String,
    /// The part of a subject before the event type, with its final dot. `None` for retries.
    pub(super) prefix: Option<String>,
    durable_name: String,
    /// A new durable consumer skips older messages. `None` for retries.
    max_age: Option<Duration>,
    order: Order,
    contents: Contents,
    /// Created if no stream stores the subjects.
    stream: Config,
}

impl Subscription {
    pub(super) fn events(
        name: &str,
        prefix: &str,
        pattern: &str,
        inbox_retention: Duration,
        order: Order,
    ) -> Result<Self, Error> {
        check_name("subject prefix", prefix)?;
        let filter = format!("{prefix}.{pattern}");
        let durable_name = escape(&format!("{name}@{filter}"));
        let mut tokens = filter.strip_suffix(".>").unwrap_or(&filter).split('.');
        if !tokens.all(|token| token == "*" || is_subject(token))
            || durable_name.len() > MAX_NAME_LENGTH
        {
            let reason = format!(
                "the consumer `{name}` cannot subscribe to {filter:?}: use words without \
                 whitespace between dots, `*` for one word, and `>` only at the end. The name and \
                 the subject together must have less than {MAX_NAME_LENGTH} bytes"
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
            order,
            contents: Contents::Events,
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
            order: Order::Any,
            contents: Contents::Retries,
            stream: retry_stream(name),
        }
    }

    /// Creates the stream and the durable consumer, unless they exist. `newest` is the newest
    /// message that this process has received.
    pub(super) async fn declare(
        &self,
        jetstream: &Context,
        ack_wait: Duration,
        newest: &mut Option<Position>,
    ) -> Result<PullConsumer, Failure> {
        let Self {
            filter,
            durable_name,
            ..
        } = self;
        let stream = declare_stream(jetstream, filter, &self.stream, self.contents).await?;
        let retention = stream.cached_info().config.retention;
        if retention == RetentionPolicy::Interest
            && stream.consumer_info(durable_name).await.is_err()
        {
            tracing::warn!(
                "the stream for `{filter}` has the retention policy `interest`, so the new durable \
                 consumer `{durable_name}` may miss the events that were published before now: \
                 start it before the publishers, or use the policy `limits`"
            );
        }
        let config = pull::Config {
            durable_name: Some(durable_name.clone()),
            filter_subject: filter.clone(),
            deliver_policy: self.start(retention),
            ack_policy: AckPolicy::Explicit,
            ack_wait,
            max_ack_pending: match self.order {
                // Messages count as pending during their backoff. A limit would block the others.
                Order::Any => -1,
                Order::Strict => 1,
            },
            ..Default::default()
        };
        let mut durable = declare_durable(&stream, durable_name, config).await?;
        check_durable(durable.cached_info(), filter, self.order, retention)?;
        if has_lost_messages(&stream, durable.cached_info(), *newest).await? {
            let problem = format!(
                "the stream for `{filter}` has lost its newest messages, so the durable consumer \
                 `{durable_name}` would skip the next ones"
            );
            // Deleting the durable consumer would drop the messages that it has not acknowledged.
            if retention == RetentionPolicy::Interest {
                tracing::error!("{problem}: publish the events since the restart of NATS again");
            } else {
                tracing::error!("{problem}. It is created again, and repeats older messages");
                let mut config =
                    pull::Config::try_from_consumer_config(durable.cached_info().config.clone())
                        .map_err(|error| Failure::permanent(error.to_string()))?;
                config.deliver_policy = self.start(retention);
                stream.delete_consumer(durable_name).await?;
                durable = declare_durable(&stream, durable_name, config).await?;
            }
            *newest = None;
        }
        Ok(durable)
    }

    /// Where a durable consumer begins if it is created now.
    fn start(&self, retention: RetentionPolicy) -> DeliverPolicy {
        // A work queue contains only unhandled messages, and allows no other start.
        let oldest = self
            .max_age
            .filter(|_| retention != RetentionPolicy::WorkQueue)
            .and_then(|age| clock::system_time().checked_sub(age));
        match oldest {
            Some(time) if time > UNIX_EPOCH => DeliverPolicy::ByStartTime {
                start_time: time.into(),
            },
            _ => DeliverPolicy::All,
        }
    }
}

/// Where and when a stream has stored a message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) sequence: u64,
    pub(super) time: SystemTime,
}

/// After a crash, a stream can come back without its newest messages. It then gives their sequence
/// numbers to new messages, which a durable consumer takes for delivered.
async fn has_lost_messages(
    stream: &Stream,
    durable: &Info,
    newest: Option<Position>,
) -> Result<bool, Failure> {
    // The stream is read after the durable consumer, so that a new message cannot look lost.
    if durable.delivered.stream_sequence > stream.get_info().await?.state.last_sequence {
        return Ok(true);
    }
    let Some(newest) = newest else {
        return Ok(false);
    };
    // An error usually means that the message was acknowledged or has expired.
    let stored = stream.get_raw_message(newest.sequence).await;
    Ok(stored.is_ok_and(|stored| stored.time > newest.time))
}

async fn declare_durable(
    stream: &Stream,
    name: &str,
    config: pull::Config,
) -> Result<PullConsumer, Failure> {
    let durable = stream.get_or_create_consumer(name, config).await;
    durable.map_err(|error| match error.kind() {
        ConsumerErrorKind::JetStream(error) => {
            api_failure(&format!("create the durable consumer `{name}`"), &error)
        }
        ConsumerErrorKind::InvalidConsumerType => Failure::permanent(format!(
            "the durable consumer `{name}` pushes its messages: create it again as a pull consumer"
        )),
        _ => error.into(),
    })
}

/// Returns the stream that stores the subjects of `filter`. If there is none, creates `missing`.
async fn declare_stream(
    jetstream: &Context,
    filter: &str,
    missing: &Config,
    contents: Contents,
) -> Result<Stream, Failure> {
    let stream = match find_streams(jetstream, filter).await?.as_slice() {
        [] => jetstream.create_stream(missing).await.map_err(|error| {
            let Config { name, subjects, .. } = missing;
            match error.kind() {
                CreateStreamErrorKind::JetStream(error) => api_failure(
                    &format!("create the stream `{name}` for {subjects:?}"),
                    &error,
                ),
                _ => error.into(),
            }
        })?,
        [name] => jetstream.get_stream(name).await?,
        several => {
            return Err(Failure::permanent(format!(
                "the streams {several:?} all store subjects of `{filter}`: call `bind` once for \
                 each stream"
            )));
        }
    };
    check_stream(&stream.cached_info().config, contents)?;
    Ok(stream)
}

/// `Context::stream_by_subject` would return only the first of several streams.
async fn find_streams(jetstream: &Context, filter: &str) -> Result<Vec<String>, Failure> {
    #[derive(Deserialize)]
    struct Names {
        streams: Option<Vec<String>>,
    }
    let request = json!({ "subject": filter });
    match jetstream.request("STREAM.NAMES", &request).await {
        Ok(Response::Err { error }) => Err(api_failure("list its streams", &error)),
        Ok(Response::Ok(Names { streams })) => Ok(streams.unwrap_or_default()),
        Err(error)
            if error.kind() == RequestErrorKind::NoResponders
                && !jetstream.client().server_info().jetstream =>
        {
            Err(Failure::permanent(format!(
                "NATS has no JetStream: {ENABLE_JETSTREAM}"
            )))
        }
        Err(error) => Err(error.into()),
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
    declare_stream(
        jetstream,
        &dead_letter_subject(name),
        &dead,
        Contents::DeadLetters,
    )
    .await?;
    declare_stream(
        jetstream,
        &retry_subject(name),
        &retry_stream(name),
        Contents::Retries,
    )
    .await?;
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
        "{name:?} is not a valid {kind} for NATS: use 1 to {MAX_LENGTH} letters, digits, `-` and \
         `_`, with dots only between words"
    );
    Err(Error::new(ErrorKind::Configuration, reason))
}
