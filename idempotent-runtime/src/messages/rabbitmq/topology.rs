//! Creates the queues of a consumer, and the exchanges that they are bound to.

use lapin::{
    Connection, ErrorKind, ExchangeKind,
    options::{ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions},
    protocol::{AMQPErrorKind, AMQPSoftError},
    types::{AMQPValue, FieldTable},
};

use super::message::text;
use crate::messages::broker::DELIVERY_LIMIT;

pub(super) fn dead_letter_queue(queue: &str) -> String {
    format!("{queue}.dead")
}

/// The name of the retry queue for messages that have failed this many times. A message waits there
/// until its pause has ended.
///
/// There is a retry queue for each number of failures, because RabbitMQ only checks whether the
/// pause of the first message in a queue has ended. In a single queue, a message with a short pause
/// would wait behind a message with a long pause.
pub(super) fn retry_queue(queue: &str, failures: u32) -> String {
    format!("{queue}.retry.{failures}")
}

/// The name of the queue for messages that have no handler in this process, or that were delivered
/// often while the database was down. They wait there until RabbitMQ moves them back, and may then
/// reach a replica with a handler.
pub(super) fn unhandled_queue(queue: &str) -> String {
    format!("{queue}.unhandled")
}

/// Creates the queues, exchanges and bindings that are missing. Does not change existing queues and
/// exchanges.
pub(super) async fn declare(
    connection: &Connection,
    queue: &str,
    is_classic: bool,
    retries: u32,
    bindings: &[(String, String)],
) -> lapin::Result<()> {
    let dead = dead_letter_queue(queue);
    declare_queue(
        connection,
        &dead,
        &arguments(is_classic, None, Some(i32::MAX)),
    )
    .await?;
    let arguments_of_queue = arguments(is_classic, Some(&dead), Some(DELIVERY_LIMIT));
    declare_queue(connection, queue, &arguments_of_queue).await?;
    let retries = (1..=retries).map(|failures| retry_queue(queue, failures));
    for waiting in retries.chain([unhandled_queue(queue)]) {
        declare_queue(connection, &waiting, &arguments(false, Some(queue), None)).await?;
    }
    for (exchange, routing_key) in bindings {
        declare_exchange(connection, exchange).await?;
        let (options, none) = (QueueBindOptions::default(), FieldTable::default());
        let (exchange, key) = (exchange.as_str().into(), routing_key.as_str().into());
        let channel = connection.create_channel().await?;
        match channel
            .queue_bind(queue.into(), exchange, key, options, none)
            .await
        {
            Err(error) if soft_error(&error) == Some(AMQPSoftError::ACCESSREFUSED) => {
                tracing::warn!(
                    "the RabbitMQ user of this process may not bind the queue `{queue}` to `{routing_key}`: give it this permission or bind the queue yourself, otherwise these events do not arrive: {error}"
                );
            }
            bound => bound?,
        }
    }
    Ok(())
}

/// The arguments for creating a queue. Messages that expire or are rejected in this queue move to
/// the queue `next`, and so do messages that were delivered more than `limit` times. Without a
/// `next`, they are deleted. Always give a `limit` to a queue without a `next`: the default of
/// RabbitMQ 4 is 20, and each look at a message in its management UI counts as a delivery.
fn arguments(is_classic: bool, next: Option<&str>, limit: Option<i32>) -> FieldTable {
    let mut arguments = FieldTable::default();
    if let Some(limit) = limit.filter(|_| !is_classic) {
        arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(limit));
    }
    let mut insert = |name: &str, value| {
        arguments.insert(name.into(), text(value));
    };
    insert(
        "x-queue-type",
        if is_classic { "classic" } else { "quorum" },
    );
    if let Some(next) = next {
        insert("x-dead-letter-exchange", "");
        insert("x-dead-letter-routing-key", next);
        if !is_classic {
            // With `at-least-once`, RabbitMQ removes a message only after the queue `next` has
            // stored it. This works only together with `reject-publish`, which lets a full queue
            // refuse new messages and keep the old ones.
            insert("x-dead-letter-strategy", "at-least-once");
            insert("x-overflow", "reject-publish");
        }
    }
    arguments
}

/// Creates a durable queue, unless there is a queue with this name.
async fn declare_queue(
    connection: &Connection,
    name: &str,
    arguments: &FieldTable,
) -> lapin::Result<()> {
    create_or_find(|passive| async move {
        let options = QueueDeclareOptions {
            passive,
            ..QueueDeclareOptions::durable()
        };
        let channel = connection.create_channel().await?;
        channel
            .queue_declare(name.into(), options, arguments.clone())
            .await
            .map(drop)
    })
    .await
}

/// Creates a durable exchange of the type `topic`, unless there is an exchange with this name.
pub(super) async fn declare_exchange(connection: &Connection, name: &str) -> lapin::Result<()> {
    create_or_find(|passive| async move {
        let options = ExchangeDeclareOptions {
            passive,
            durable: true,
            ..Default::default()
        };
        let channel = connection.create_channel().await?;
        let arguments = FieldTable::default();
        channel
            .exchange_declare(name.into(), ExchangeKind::Topic, options, arguments)
            .await
    })
    .await
}

/// Creates a queue or an exchange if it does not exist. `declare(false)` creates it.
/// `declare(true)` only checks whether it exists, and lapin logs an error if not. So this function
/// calls `declare(true)` only if the user of RabbitMQ may not create anything.
async fn create_or_find<F>(declare: impl Fn(bool) -> F) -> lapin::Result<()>
where
    F: Future<Output = lapin::Result<()>>,
{
    let is_refused = |answer: &lapin::Result<()>| {
        let error = answer.as_ref().err().and_then(soft_error);
        error == Some(AMQPSoftError::ACCESSREFUSED)
    };
    let mut answer = declare(false).await;
    if is_refused(&answer) {
        answer = declare(true).await;
    }
    match answer.as_ref().map_err(soft_error) {
        // The queue or exchange exists with other properties. It is used without changes.
        Err(Some(AMQPSoftError::PRECONDITIONFAILED)) => Ok(()),
        // Since version 4.2.6, RabbitMQ may also forbid this user to check whether the queue
        // exists. Then the queue is assumed to exist.
        _ if is_refused(&answer) => Ok(()),
        _ => answer,
    }
}

/// Returns the error if it is a soft error of AMQP. After a soft error RabbitMQ closes the channel,
/// but not the connection.
pub(super) fn soft_error(error: &lapin::Error) -> Option<AMQPSoftError> {
    if let ErrorKind::ProtocolError(error) = error.kind()
        && let AMQPErrorKind::Soft(error) = error.kind()
    {
        return Some(error.clone());
    }
    None
}
