//! Handles each message only once, and publishes an event if, and only if, the transaction of its
//! producer commits.
//!
//! A broker may deliver a message twice. A service that publishes an event before its commit can
//! report something that never happened. If it publishes the event after its commit, a crash in
//! between loses the event. So this module uses two transactions:
//!
//! ```text
//!   transaction of the producer         broker          transaction of the consumer
//!   ┌──────────────────────────┐                        ┌──────────────────────────┐
//!   │ its writes               │                        │ the message id           │
//!   │ the event in the outbox ─┼─► relay ─► queue ─► ───┼► the handler's writes    │
//!   └──────────────────────────┘                        └──────────────────────────┘
//! ```
//!
//! - An [`Outbox`] stores the event, and a [`Relay`] publishes it after the commit, to a broker or
//!   to an [`InProcessBus`].
//! - An [`Inbox`] stores the id of each message in the transaction of its handler, and skips
//!   duplicates.
//! - A [`Consumer`] calls the handler for each event type, and decides when a failed message is
//!   redelivered.
//!
//! With the feature `rabbitmq`, `RabbitMqPublisher` publishes the events to RabbitMQ, and
//! `RabbitMqSubscription` delivers the messages of a queue to a consumer. With the feature `nats`,
//! `NatsPublisher` and `NatsSubscription` do the same with NATS JetStream. [The
//! guide](crate::guide::messages#another-broker) shows how to use another broker, such as Kafka.
//!
//! # Message ids
//!
//! The inbox recognizes a duplicate by the message id, which the producer sets. The outbox sets
//! this id for you. Most clients of RabbitMQ do not set it (pika, kombu, celery, dramatiq, amqplib
//! and `rabbitmq-client` among them), so set the property `message_id` there. Do not use the
//! delivery tag as the id, because it changes with each delivery. Do not use the correlation id,
//! because several messages share it. With NATS, set the header `Nats-Msg-Id`.
//!
//! Each event needs its own id, so do not use an order number as the id if the order has several
//! events. If the inbox has already seen an id with a different event type, the message becomes a
//! *dead letter*: it is set aside for an operator. With NATS you may not get this dead letter,
//! because NATS itself drops a message that repeats a recent `Nats-Msg-Id`, whatever its type.

#[cfg(feature = "rabbitmq")]
mod rabbitmq;
#[cfg(feature = "nats")]
mod nats;
#[cfg(any(feature = "nats", feature = "rabbitmq"))]
mod broker;
#[cfg(any(feature = "nats", feature = "rabbitmq"))]
mod raw_message;
mod relay;
pub(crate) mod outbox;
mod consumer;
mod table_access;
#[cfg(feature = "opentelemetry-0_33")]
mod trace_context;
mod message;
mod outcome;

#[cfg(feature = "postgres")]
pub use self::outbox::PostgresOutbox;
#[cfg(feature = "sqlite")]
pub use self::outbox::SqliteOutbox;

#[cfg(feature = "nats")]
pub use self::nats::{NatsOptions, NatsPublisher, NatsSubscription};
#[cfg(feature = "rabbitmq")]
pub use self::rabbitmq::{RabbitMqPublisher, RabbitMqSubscription};
#[cfg(any(feature = "nats", feature = "rabbitmq"))]
pub use self::raw_message::RawMessage;
pub use self::{
    consumer::{
        Consumer, Delivery,
        inbox::{Inbox, InboxTransaction, NoopInbox},
    },
    message::{Event, Message},
    outbox::{
        Outbox, OutboxStatement,
        failed_event::{
            FailedEvent, FailedEventFilter, FailedEventId, FailedEventPage, FailedState,
            OutboxStats,
        },
    },
    outcome::{Failure, Outcome},
    relay::{Relay, in_process_bus::InProcessBus, publisher::Publisher},
};
pub use crate::settings::MessageBusSettings;
