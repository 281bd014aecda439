//! What the tests need from a broker. With NATS, "queue" means a durable consumer or a stream.

use std::{collections::HashMap, time::Duration};

use idempotent_runtime::{
    Error, ErrorKind,
    messages::{Consumer, Failure, Message, Outbox, Outcome, Publisher, RawMessage, Relay},
    store::SqlDatabase,
};
use idempotent_tests::proxy::Proxy;
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{sleep, timeout},
};

use crate::payments::{PAID, Paid, Payments, settings};

/// The limit for everything that must happen some time.
const TIMEOUT: Duration = Duration::from_mins(1);

/// An exchange or a subject prefix for one test, and the queues that receive its messages.
pub(crate) trait Broker: Sized {
    type Source: Source;
    type Publisher: Publisher;
    /// A message as the client library returns it.
    type Raw;

    /// An address without a server.
    const UNREACHABLE: &str;
    /// A part of the command with which a consumer asks for events.
    const SUBSCRIBE: &[u8];
    /// A part of the reason why a message that no queue receives is not published.
    const UNROUTABLE: &str;
    /// The wildcard of the other broker, which matches nothing here.
    const FOREIGN_WILDCARD: &str;
    /// True if the client library can send the rest of a batch on a new connection.
    const RESUMES_BATCH: bool = false;

    async fn new() -> Self;
    /// Uses a server that the test may restart.
    async fn with_own_server() -> Self;
    async fn restart(&mut self, ending: Ending);
    /// From now on, new queues redeliver the messages of a stopped consumer as soon as they can.
    fn redeliver_soon(&mut self) {}

    fn url(&self) -> &str;
    /// The name of the exchange, or the subject prefix.
    fn name(&self) -> &str;
    /// The full name of a queue.
    fn queue(&self, name: &str) -> String;

    /// The source of a consumer: a queue that receives all messages.
    fn source(&mut self, name: &str) -> Self::Source {
        let url = self.url().to_owned();
        self.source_at(&url, name)
    }
    /// Like [`source`](Self::source), with another address of the server.
    fn source_at(&mut self, url: &str, name: &str) -> Self::Source;
    fn publisher(&self, url: &str, confirm_timeout: Duration) -> Self::Publisher;

    /// Publishes a payment with this id.
    async fn publish(&self, id: &str, body: &str) {
        self.send(&Message::new(id, PAID, body.to_owned())).await;
    }
    /// Publishes without the library. An empty id is left out. Waits until a queue exists.
    async fn send(&self, message: &Message);

    /// How many messages are left in a queue. `None` if the queue does not exist. RabbitMQ does not
    /// count the messages that a running consumer holds.
    async fn len(&self, name: &str) -> Option<u32>;
    /// How many messages of a queue no consumer has received.
    async fn undelivered(&self, name: &str) -> Option<u32> {
        self.len(name).await
    }
    /// Waits until a consumer uses a queue.
    async fn until_consumed(&self, name: &str);
    /// Waits until the broker has noticed that the last consumer of a queue has stopped.
    async fn until_unused(&self, _name: &str) {}
    /// Creates the queues of this consumer.
    async fn create_queues<DB: SqlDatabase>(&mut self, name: &str, consumer: Consumer<DB>) {
        let running = Running::start(self.source(name), consumer);
        self.until_consumed(name).await;
        running.end().await;
    }
    /// Creates a queue for one type of event. A full queue rejects further messages.
    async fn bind(&mut self, name: &str, event_type: &str, capacity: Option<i32>);
    async fn delete(&self, name: &str);

    /// Waits for a dead letter of `billing`, and removes it.
    async fn dead_letter(&self) -> DeadLetter<Self::Raw>;
    async fn move_back(&self, dead: &DeadLetter<Self::Raw>);
}

/// `RabbitMqSubscription` or `NatsSubscription`.
pub(crate) trait Source: Sized {
    fn new(url: &str, name: &str) -> Result<Self, Error>;
    fn bind_all(self, origin: &str) -> Self;
    fn bind(self, origin: &str, pattern: &str) -> Self;
    fn inbox_name(self, name: &str) -> Self;
    fn in_order(self) -> Self;
    fn drain_timeout(self, limit: Duration) -> Self;
    fn message_id(self, find: fn(&RawMessage<'_>) -> Option<String>) -> Self;
    fn run<DB: SqlDatabase>(
        self,
        consumer: Consumer<DB>,
        shutdown: impl Future<Output: Send> + Send + 'static,
    ) -> impl Future<Output = Result<(), Error>> + Send + 'static;
}

pub(crate) type Headers = HashMap<String, String>;

#[derive(Clone, Copy)]
pub(crate) enum Ending {
    Stop,
    Kill,
}

pub(crate) struct DeadLetter<Raw> {
    pub(crate) id: Option<String>,
    /// The exchange or the subject prefix of the first publication.
    pub(crate) origin: String,
    pub(crate) event_type: String,
    pub(crate) headers: Headers,
    pub(crate) data: Vec<u8>,
    pub(crate) raw: Raw,
}

/// A running consumer or relay.
pub(crate) struct Running {
    shutdown: oneshot::Sender<()>,
    task: JoinHandle<Result<(), Error>>,
}

impl Running {
    pub(crate) fn start<DB: SqlDatabase>(source: impl Source, consumer: Consumer<DB>) -> Self {
        let (shutdown, stopped) = oneshot::channel();
        let task = tokio::spawn(source.run(consumer, stopped));
        Self { shutdown, task }
    }

    pub(crate) fn relay<DB: SqlDatabase>(
        outbox: &Outbox<DB>,
        broker: &impl Broker,
        url: &str,
    ) -> Self {
        let relay = Relay::new(outbox, broker.publisher(url, Duration::from_secs(2)));
        let (shutdown, stopped) = oneshot::channel();
        let task = tokio::spawn(async {
            relay.run(stopped).await;
            Ok(())
        });
        Self { shutdown, task }
    }

    /// Begins the shutdown, and waits for its end.
    pub(crate) async fn end(self) {
        drop(self.shutdown);
        let ended = timeout(TIMEOUT, self.task).await;
        ended.unwrap().unwrap().unwrap();
    }

    pub(crate) fn is_running(&self) -> bool {
        !self.task.is_finished()
    }
}

/// Runs a consumer whose set-up is wrong, and checks that its error contains these texts.
pub(crate) async fn assert_rejected(source: impl Source, parts: &[&str]) {
    let payments = Payments::new().await;
    let consumer = payments.consumer("billing", settings(1)).await;
    let Err(error) = source.run(consumer, sleep(TIMEOUT)).await else {
        panic!("the consumer has not ended with {parts:?}");
    };
    assert_eq!(error.kind(), ErrorKind::Configuration);
    let error = format!("{error:#}");
    assert!(
        parts.iter().all(|part| error.contains(part)),
        "{parts:?}: {error}"
    );
}

/// A message with a new id.
pub(crate) fn new_message(event_type: &str) -> Message {
    let id = Message::from_event(&Paid::default()).unwrap().id;
    Message::new(id, event_type, "{}")
}

pub(crate) async fn publish<const N: usize>(
    publisher: &impl Publisher,
    event_types: [&str; N],
) -> Vec<Outcome> {
    publisher
        .publish(&event_types.map(new_message))
        .await
        .unwrap()
}

pub(crate) fn is_temporary(outcome: &Outcome) -> bool {
    matches!(outcome, Err(Failure::Temporary { .. }))
}

/// A proxy in front of the server at this address, and the address of the proxy.
pub(crate) fn proxied(url: &str) -> (Proxy, String) {
    let address = url.split(['@', '/']).rfind(|part| part.contains(':'));
    let address = address.unwrap();
    let proxy = Proxy::to(address.parse().unwrap());
    let url = url.replace(address, &proxy.address().to_string());
    (proxy, url)
}
