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
//! - A [`Consumer`] calls the handler for each type of event, and decides when a failed message is
//!   delivered again.
//!
//! With the feature `rabbitmq`, `RabbitPublisher` publishes the events to RabbitMQ, and `RabbitMq`
//! delivers the messages of a queue to a consumer.
//!
//! # Message ids
//!
//! The inbox recognises a duplicate by the message id, which the producer sets. The outbox sets
//! this id for you. Most clients of RabbitMQ do not set it (pika, kombu, celery, dramatiq, amqplib
//! and `rabbitmq-client` among them), so set the property `message_id` there. Do not use the
//! delivery tag as the id, because it changes with each delivery. Do not use the correlation id,
//! because several messages share it.
//!
//! # A loop of your own
//!
//! For another broker, call [`Consumer::deliver`] or [`Inbox::process`] for each message, and
//! acknowledge the message after that. A record of Kafka has no id, so use its topic, partition and
//! offset as the id:
//!
//! ```
//! # struct Record { topic: String, partition: i32, offset: i64, payload: Vec<u8> }
//! # struct Stream; impl Stream { async fn recv(&self) -> Record { loop {} } async fn commit(&self, _: &Record) {} }
//! use idempotent_runtime::{messages::{Consumer, Message}, store::SqlDatabase};
//!
//! async fn consume<DB: SqlDatabase>(stream: Stream, billing: Consumer<DB>) {
//!     loop {
//!         let record = stream.recv().await;
//!         let id = format!("{}/{}/{}", record.topic, record.partition, record.offset);
//!         let mut message = Message::new(id, "order.placed", record.payload.clone());
//!         // Retries this record before it reads the next one, so that the order of the partition is kept.
//!         while let Err(failure) = billing.deliver(&message).await {
//!             let Some(pause) = billing.count_failure(&mut message, &failure) else {
//!                 // .. store the record as a dead letter, so that it does not stop the partition
//!                 break;
//!             };
//!             tokio::time::sleep(pause).await;
//!         }
//!         stream.commit(&record).await;
//!     }
//! }
//! ```
//!
//! NATS delivers a message again if it is not acknowledged:
//!
//! ```
//! # struct Nats { id: Option<String>, payload: Vec<u8> }
//! # enum AckKind { Nak(Option<std::time::Duration>), Term }
//! # impl Nats { fn header(&self, _: &str) -> Option<String> { self.id.clone() } async fn double_ack(&self) {} async fn ack_with(&self, _: AckKind) {} }
//! use std::time::Duration;
//! use idempotent_runtime::{messages::{Failure, Inbox, Message}, store::SqlDatabase};
//!
//! async fn handle<DB: SqlDatabase>(nats: Nats, inbox: &Inbox<DB>) {
//!     let id = nats.header("Nats-Msg-Id").unwrap_or_default();
//!     let message = Message::new(id, "order.placed", nats.payload.clone());
//!     let handled = inbox.process(&message, async |tx| {
//!         // .. write through `tx`
//! #       drop(tx);
//!         Ok::<_, Failure>(())
//!     });
//!     match handled.await {
//!         Ok(_) => nats.double_ack().await,
//!         Err(Failure::Permanent(_)) => nats.ack_with(AckKind::Term).await, // for example, it has no id
//!         Err(_) => nats.ack_with(AckKind::Nak(Some(Duration::from_secs(5)))).await,
//!     }
//! }
//! ```

#[cfg(feature = "rabbitmq")]
mod rabbitmq;
mod in_process_bus;
mod relay;
mod outbox;
mod consumer;
mod inbox;
mod database;
mod message;
mod outcome;

#[cfg(feature = "postgres")]
pub use self::outbox::PostgresOutbox;
#[cfg(feature = "sqlite")]
pub use self::outbox::SqliteOutbox;
#[cfg(feature = "rabbitmq")]
pub use self::rabbitmq::{RabbitMq, RabbitPublisher};
pub use self::{
    consumer::{Consumer, Delivery},
    in_process_bus::InProcessBus,
    inbox::{Inbox, NoopInbox, Staged},
    message::{Event, Message},
    outbox::{Outbox, OutboxStatement},
    outcome::{Failure, Outcome},
    relay::{Publisher, Relay},
};
