//! Makes dead letters of the messages that the client cannot read.
//!
//! Such a message closes the connection before the consumer learns its sequence. So the consumer then
//! reads the unacknowledged part of the stream through the API, which encodes the headers.

use std::time::SystemTime;

use async_nats::{
    HeaderName,
    jetstream::{
        Context,
        consumer::{DeliverPolicy, Info},
        stream::RawMessage,
    },
};
use base64::{Engine as _, prelude::BASE64_STANDARD};

use super::{
    connection::Connection,
    message::{Publishing, removal_advice},
    publisher::send,
    topology::first_message,
};
use crate::{
    messages::outcome::{Failure, Outcome},
    telemetry::metrics,
};

/// The search for unreadable messages among those of one durable consumer.
pub(super) struct UnreadableSearch<'a> {
    connection: &'a Connection,
    name: &'a str,
    prefix: &'a str,
    /// When the durable consumer was created, and the sequence up to which no message is left to end.
    progress: Option<(SystemTime, u64)>,
}

impl<'a> UnreadableSearch<'a> {
    /// `name` is the name of the consumer, and `prefix` comes before the event type in a subject.
    pub(super) fn new(connection: &'a Connection, name: &'a str, prefix: &'a str) -> Self {
        Self {
            connection,
            name,
            prefix,
            progress: None,
        }
    }

    /// Returns true if it has found unreadable messages, and ended all of them. If this future is
    /// dropped, the next call continues.
    pub(super) async fn run(&mut self, durable: &Info) -> Result<bool, Failure> {
        let jetstream = self.connection.jetstream().await?;
        let created = durable.created.into();
        let progress = self.progress.filter(|(time, _)| *time == created);
        let mut sequence = durable
            .ack_floor
            .stream_sequence
            .max(progress.map_or(0, |(_, sequence)| sequence));
        let (mut has_ended, mut has_failed) = (false, false);
        let (stream, filter) = (&durable.stream_name, &durable.config.filter_subject);
        while let Some(message) = first_message(&jetstream, stream, filter, sequence + 1).await?
            && message.sequence <= durable.delivered.stream_sequence
        {
            sequence = message.sequence;
            // Before the first acknowledgement, NATS 2.9 reports a floor of 0.
            let is_skipped = match durable.config.deliver_policy {
                DeliverPolicy::ByStartTime { start_time } => message.time < start_time,
                _ => false,
            };
            let is_readable = has_readable_headers(&message)?
                && has_readable_subject(&jetstream, stream, &message).await?;
            if !is_skipped && !is_readable {
                let ended = self.make_dead_letter(durable, message).await;
                has_ended |= ended.is_ok();
                if let Err(error) = ended {
                    has_failed = true;
                    tracing::error!(
                        task = "consumer",
                        "an unreadable message interrupts the consumer `{}`, and could not be \
                         made a dead letter: {error}. {}",
                        self.name,
                        removal_advice(stream, sequence)
                    );
                }
            }
            if !has_failed {
                self.progress = Some((created, sequence));
            }
        }
        Ok(has_ended && !has_failed)
    }

    async fn make_dead_letter(&self, durable: &Info, message: RawMessage) -> Outcome {
        let Self {
            connection,
            name,
            prefix,
            ..
        } = *self;
        let (stream, sequence) = (&durable.stream_name, message.sequence);
        let jetstream = connection.jetstream().await?;
        let dead_letter = Publishing::unreadable(name, stream, prefix, message)?;
        if !send(connection, &jetstream, dead_letter).await?.duplicate {
            metrics::inbox("inbox.dead_lettered");
            tracing::error!(
                consumer = name,
                "the message {sequence} of the stream `{stream}` is now a dead letter, because a \
                 header or its subject is malformed, for example by a line break: fix its producer"
            );
        }
        // Of the numbers in the reply subject of a delivery, NATS needs only the stream's sequence.
        let reply_subject = format!("$JS.ACK.{stream}.{}.1.{sequence}.0.0.0", durable.name);
        jetstream
            .client()
            .request(reply_subject, "+ACK".into())
            .await?;
        Ok(())
    }
}

async fn has_readable_subject(
    jetstream: &Context,
    stream: &str,
    message: &RawMessage,
) -> Result<bool, Failure> {
    // If there are headers, the client takes any Unicode space for the end of the subject.
    if message.headers.is_some() && message.subject.split_whitespace().count() > 1 {
        return Ok(false);
    }
    if !message.subject.contains(char::REPLACEMENT_CHARACTER) {
        return Ok(true);
    }
    // The API replaces bytes that are not UTF-8. Then the subject no longer finds its own message.
    let found = first_message(jetstream, stream, &message.subject, message.sequence).await?;
    Ok(found.is_some_and(|found| found.sequence == message.sequence))
}

/// Follows the rules by which async-nats reads a delivery. Its parser for stored messages is stricter,
/// and would reject messages that a replica is handling.
fn has_readable_headers(message: &RawMessage) -> Result<bool, Failure> {
    let Some(headers) = &message.headers else {
        return Ok(true);
    };
    let Ok(headers) = String::from_utf8(BASE64_STANDARD.decode(headers)?) else {
        return Ok(false);
    };
    let lines: Vec<_> = headers.lines().collect();
    let status = lines.first().and_then(|line| line.strip_prefix("NATS/1.0"));
    let code = status.and_then(|status| status.trim().split(' ').next());
    let is_delivery = matches!(code.map(str::trim), Some("" | "200"));
    let mut follows_field = false;
    let has_valid_fields = lines.iter().skip(1).all(|line| {
        let is_continuation = follows_field && line.starts_with(char::is_whitespace);
        let is_field = line
            .split_once(':')
            .is_some_and(|(name, _)| name.parse::<HeaderName>().is_ok());
        follows_field = is_field || is_continuation;
        follows_field || line.is_empty()
    });
    Ok(is_delivery && has_valid_fields)
}
