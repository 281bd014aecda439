//! An exchange for one test, and the queues that receive its messages.

use std::{sync::Arc, thread, time::Duration};

use idempotent_runtime::{
    Error,
    messages::{Consumer, Message, RabbitMq},
    store::SqlDatabase,
};
use idempotent_tests::{proxy::Proxy, rabbitmq::RabbitServer, wait::eventually};
use lapin::{
    BasicProperties, Channel, Confirmation, Connection, ConnectionProperties, ExchangeKind, Queue,
    message::BasicGetMessage,
    options::{
        BasicGetOptions, BasicPublishOptions, ConfirmSelectOptions, ExchangeDeclareOptions,
        ExchangeDeleteOptions, QueueDeclareOptions, QueueDeleteOptions,
    },
    types::{AMQPValue, FieldTable},
};
use tokio::{
    sync::oneshot,
    task::{JoinHandle, spawn_blocking},
    time::timeout,
};

use crate::payments::Paid;

/// The limit for everything that must happen some time.
const TIMEOUT: Duration = Duration::from_mins(1);
/// The type of most events.
pub(crate) const PAID: &str = "paid";

/// A message with a new id.
pub(crate) fn new_message(event_type: &str) -> Message {
    let id = Message::of(&Paid::default()).unwrap().id;
    Message::new(id, event_type, "{}")
}

/// The exchange is deleted together with this value.
pub(crate) struct TestExchange {
    url: String,
    name: String,
    queues: Vec<String>,
    channel: Channel,
    connection: Connection,
    /// Kept until the test has ended.
    pub(crate) server: Option<Arc<RabbitServer>>,
}

impl TestExchange {
    /// Creates an exchange on the server that all tests share.
    pub(crate) async fn new() -> Self {
        let server = spawn_blocking(RabbitServer::shared).await.unwrap();
        let mut exchange = Self::at(&server.url()).await;
        exchange.server = Some(server);
        exchange
    }

    /// Creates an exchange on another server.
    pub(crate) async fn at(url: &str) -> Self {
        let (connection, channel) = connect(url).await;
        let name = format!("test.{}", new_message(PAID).id);
        let durable = ExchangeDeclareOptions {
            durable: true,
            ..ExchangeDeclareOptions::default()
        };
        let (kind, arguments) = (ExchangeKind::Topic, FieldTable::default());
        let declared = channel.exchange_declare(name.as_str().into(), kind, durable, arguments);
        declared.await.unwrap();
        Self {
            url: url.to_owned(),
            name,
            queues: Vec::new(),
            channel,
            connection,
            server: None,
        }
    }

    /// Connects again after a restart of the server.
    pub(crate) async fn reconnect(&mut self) {
        (self.connection, self.channel) = connect(&self.url).await;
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    pub(crate) fn channel(&self) -> &Channel {
        &self.channel
    }

    /// The full name of a queue.
    pub(crate) fn queue(&self, name: &str) -> String {
        format!("{}.{name}", self.name)
    }

    /// The source of a consumer: a queue that receives all messages of this exchange.
    pub(crate) fn rabbit(&mut self, name: &str) -> RabbitMq {
        let url = self.url.clone();
        self.rabbit_at(&url, name)
    }

    /// Like [`rabbit`](Self::rabbit), with another address of the server.
    pub(crate) fn rabbit_at(&mut self, url: &str, name: &str) -> RabbitMq {
        let queue = self.queue(name);
        self.queues.push(queue.clone());
        RabbitMq::new(url, queue).unwrap().bind(&self.name, "#")
    }

    /// Publishes an event with this id.
    pub(crate) async fn publish(&self, id: &str, body: &str) {
        let properties = BasicProperties::default().with_message_id(id.into());
        self.publish_with(properties, body).await;
    }

    pub(crate) async fn publish_with(&self, properties: BasicProperties, body: &str) {
        self.publish_as(PAID, properties, body).await;
    }

    /// Publishes an event of another type. Waits until a queue exists that receives it.
    pub(crate) async fn publish_as(&self, key: &str, properties: BasicProperties, body: &str) {
        let is_published = async || self.try_publish(key, properties.clone(), body).await;
        eventually("a queue receives the message", is_published).await;
    }

    async fn try_publish(&self, key: &str, properties: BasicProperties, body: &str) -> bool {
        let options = BasicPublishOptions {
            mandatory: true,
            ..BasicPublishOptions::default()
        };
        let name = self.name.as_str().into();
        let properties = properties.with_delivery_mode(2);
        let sent =
            self.channel
                .basic_publish(name, key.into(), options, body.as_bytes(), properties);
        sent.await.unwrap().await.unwrap() == Confirmation::Ack(None)
    }

    /// How many messages wait in a queue. `None` if the queue does not exist.
    pub(crate) async fn len(&self, name: &str) -> Option<u32> {
        Some(self.find(name).await?.message_count())
    }

    /// Waits until a consumer uses a queue. The queue is bound to the exchange then.
    pub(crate) async fn until_consumed(&self, name: &str) {
        eventually("a consumer uses the queue", async || {
            self.find(name)
                .await
                .is_some_and(|queue| queue.consumer_count() > 0)
        })
        .await;
    }

    /// Creates the queues of this consumer.
    pub(crate) async fn create_queues<DB: SqlDatabase>(
        &mut self,
        name: &str,
        consumer: Consumer<DB>,
    ) {
        let running = Running::start(self.rabbit(name), consumer);
        self.until_consumed(name).await;
        running.end().await;
    }

    async fn find(&self, name: &str) -> Option<Queue> {
        let channel = self.connection.create_channel().await.unwrap();
        let passive = QueueDeclareOptions::durable().passive();
        let queue = channel.queue_declare(self.queue(name).into(), passive, FieldTable::default());
        queue.await.ok()
    }

    /// Waits for a message in a queue, and removes it.
    pub(crate) async fn receive(&self, name: &str) -> BasicGetMessage {
        let queue = self.queue(name);
        let mut received = None;
        eventually("a message arrives", async || {
            let options = BasicGetOptions { no_ack: true };
            let message = self.channel.basic_get(queue.as_str().into(), options).await;
            received = message.unwrap();
            received.is_some()
        })
        .await;
        received.unwrap()
    }

    pub(crate) async fn delete(&self, name: &str) {
        let options = QueueDeleteOptions::default();
        self.channel
            .queue_delete(self.queue(name).into(), options)
            .await
            .unwrap();
    }
}

/// A proxy in front of the server at this address, and the address of the proxy.
pub(crate) fn proxied(url: &str) -> (Proxy, String) {
    let (start, address) = url.rsplit_once('@').unwrap();
    let proxy = Proxy::to(address.parse().unwrap());
    let url = format!("{start}@{}", proxy.address());
    (proxy, url)
}

async fn connect(url: &str) -> (Connection, Channel) {
    let connection = Connection::connect(url, ConnectionProperties::default())
        .await
        .unwrap();
    let channel = connection.create_channel().await.unwrap();
    channel
        .confirm_select(ConfirmSelectOptions::default())
        .await
        .unwrap();
    (connection, channel)
}

impl Drop for TestExchange {
    /// Deletes the exchange and its queues, because other tests use the same server.
    fn drop(&mut self) {
        if self.server.is_none() {
            return;
        }
        let (url, exchange) = (self.url.clone(), self.name.clone());
        let queues = std::mem::take(&mut self.queues);
        let delete = async move {
            let (_connection, channel) = connect(&url).await;
            let endings = (1..=20).map(|n| format!(".retry.{n}"));
            let endings: Vec<_> = endings
                .chain(["", ".dead", ".unhandled"].map(String::from))
                .collect();
            for queue in queues {
                for ending in &endings {
                    let name = format!("{queue}{ending}").into();
                    drop(
                        channel
                            .queue_delete(name, QueueDeleteOptions::default())
                            .await,
                    );
                }
            }
            let options = ExchangeDeleteOptions::default();
            drop(channel.exchange_delete(exchange.into(), options).await);
        };
        // The runtime of the test waits for this function.
        let deleting = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            // A suspended queue does not answer.
            drop(
                runtime
                    .unwrap()
                    .block_on(async { timeout(Duration::from_secs(10), delete).await }),
            );
        });
        drop(deleting.join());
    }
}

/// A running consumer.
pub(crate) struct Running {
    shutdown: oneshot::Sender<()>,
    task: JoinHandle<Result<(), Error>>,
}

impl Running {
    #[expect(clippy::disallowed_methods, reason = "`end` waits for the task")]
    pub(crate) fn start<DB: SqlDatabase>(rabbit: RabbitMq, consumer: Consumer<DB>) -> Self {
        let (shutdown, stopped) = oneshot::channel();
        let run = rabbit.run(consumer, stopped);
        Self {
            shutdown,
            task: tokio::spawn(run),
        }
    }

    /// Stops the consumer, and waits until it has ended.
    pub(crate) async fn end(self) {
        drop(self.shutdown);
        let ended = timeout(TIMEOUT, self.task).await;
        ended.unwrap().unwrap().unwrap();
    }

    pub(crate) fn is_running(&self) -> bool {
        !self.task.is_finished()
    }
}

/// A header that contains a string.
pub(crate) fn header(properties: &BasicProperties, name: &str) -> String {
    let headers = properties.headers().as_ref().unwrap();
    let value = headers
        .inner()
        .get(name)
        .and_then(AMQPValue::as_long_string);
    value
        .unwrap_or_else(|| panic!("no header {name}"))
        .to_string()
}
