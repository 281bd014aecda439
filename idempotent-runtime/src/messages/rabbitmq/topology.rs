//! Creates the queues of a consumer, and the exchanges that they are bound to.

use lapin::{
    Connection, ErrorKind, ExchangeKind,
    options::{ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions},
    protocol::{AMQPErrorKind, AMQPSoftError},
    types::{AMQPValue, FieldTable},
};

use super::message::text;
use crate::messages::broker::DELIVERY_LIMIT;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum QueueType {
    Classic,
    Quorum,
}

pub(super) struct Binding {
    pub(super) exchange: String,
    pub(super) routing_key: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DeclareMode {
    Create,
    /// Only checks whether the queue or the exchange exists.
    Passive,
}

pub(super) fn dead_letter_queue(queue: &str) -> String {
    format!("{queue}.dead")
}

/// The name of the retry queue for messages that have failed this many times. A message waits there
/// until its backoff has ended.
///
/// There is a retry queue for each number of failures, because RabbitMQ only checks whether the
/// backoff of the first message in a queue has ended. In a single queue, a message with a short
/// backoff would wait behind a message with a long backoff.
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
    queue_type: QueueType,
    retries: u32,
    bindings: &[Binding],
) -> lapin::Result<()> {
    let dead = dead_letter_queue(queue);
    declare_queue(
        connection,
        &dead,
        &arguments(queue_type, None, Some(i32::MAX)),
    )
    .await?;
    let arguments_of_queue = arguments(queue_type, Some(&dead), Some(DELIVERY_LIMIT));
    declare_queue(connection, queue, &arguments_of_queue).await?;
    let retries = (1..=retries).map(|failures| retry_queue(queue, failures));
    for waiting in retries.chain([unhandled_queue(queue)]) {
        declare_queue(
            connection,
            &waiting,
            &arguments(QueueType::Quorum, Some(queue), None),
        )
        .await?;
    }
    for Binding {
        exchange,
        routing_key,
    } in bindings
    {
        declare_exchange(connection, exchange).await?;
        let options = QueueBindOptions::default();
        let none = FieldTable::default();
        let exchange = exchange.as_str().into();
        let key = routing_key.as_str().into();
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
fn arguments(queue_type: QueueType, next: Option<&str>, limit: Option<i32>) -> FieldTable {
    let is_classic = queue_type == QueueType::Classic;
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
            // reject new messages and keep the old ones.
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
    create_or_find(|mode| async move {
        let options = QueueDeclareOptions {
            passive: mode == DeclareMode::Passive,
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
    create_or_find(|mode| async move {
        let options = ExchangeDeclareOptions {
            passive: mode == DeclareMode::Passive,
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

/// Creates a queue or an exchange if it does not exist. lapin logs an error if a passive
/// declaration finds nothing. So that mode is used only if the RabbitMQ user may not create
/// anything.
async fn create_or_find<F>(declare: impl Fn(DeclareMode) -> F) -> lapin::Result<()>
where
    F: Future<Output = lapin::Result<()>>,
{
    let is_rejected = |result: &lapin::Result<()>| {
        let error = result.as_ref().err().and_then(soft_error);
        error == Some(AMQPSoftError::ACCESSREFUSED)
    };
    let mut result = declare(DeclareMode::Create).await;
    if is_rejected(&result) {
        result = declare(DeclareMode::Passive).await;
    }
    match result.as_ref().map_err(soft_error) {
        // The queue or exchange exists with other properties. It is used without changes.
        Err(Some(AMQPSoftError::PRECONDITIONFAILED)) => Ok(()),
        // Since version 4.2.6, RabbitMQ may also forbid this user to check whether the queue
        // exists. Then the queue is assumed to exist.
        _ if is_rejected(&result) => Ok(()),
        _ => result,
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
