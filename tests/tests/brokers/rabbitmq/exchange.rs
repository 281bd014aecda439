//! An exchange for one test, and the queues that receive its messages.

use std::{sync::Arc, thread, time::Duration};

use idempotent_runtime::{
    Error,
    messages::{Consumer, Message, RabbitMqPublisher, RabbitMqSubscription, RawMessage},
    store::SqlDatabase,
};
use idempotent_tests::{rabbitmq::RabbitServer, wait::eventually};
use lapin::{
    BasicProperties, Channel, Confirmation, Connection, ConnectionProperties, ExchangeKind, Queue,
    message::BasicGetMessage,
    options::{
        BasicGetOptions, BasicPublishOptions, ConfirmSelectOptions, ExchangeDeclareOptions,
        ExchangeDeleteOptions, QueueBindOptions, QueueDeclareOptions, QueueDeleteOptions,
    },
    types::{AMQPValue, FieldTable, ShortString},
};
use tokio::{
    task::{block_in_place, spawn_blocking},
    time::timeout,
};

use crate::{
    broker::{Broker, DeadLetter, Ending, Headers, Source, new_message},
    payments::PAID,
};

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

    pub(crate) fn channel(&self) -> &Channel {
        &self.channel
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

    async fn find(&self, name: &str) -> Option<Queue> {
        let channel = self.connection.create_channel().await.unwrap();
        let passive = QueueDeclareOptions::durable().passive();
        let queue = channel.queue_declare(self.queue(name).into(), passive, FieldTable::default());
        queue.await.ok()
    }

    /// Waits for a message in a queue, and removes it. The queue may not exist yet: a consumer
    /// creates its other queues after it has bound the main one.
    pub(crate) async fn receive(&self, name: &str) -> BasicGetMessage {
        eventually("a message arrives", async || self.len(name).await > Some(0)).await;
        let options = BasicGetOptions { no_ack: true };
        let message = self.channel.basic_get(self.queue(name).into(), options);
        message.await.unwrap().unwrap()
    }
}

impl Broker for TestExchange {
    type Source = RabbitMqSubscription;
    type Publisher = RabbitMqPublisher;
    type Raw = BasicProperties;

    const UNREACHABLE: &str = "amqp://127.0.0.1:1";
    /// The class and the method of `basic.consume`.
    const SUBSCRIBE: &[u8] = &[0, 60, 0, 20];
    const UNROUTABLE: &str = "has no queue";
    const FOREIGN_WILDCARD: &str = ">";

    async fn new() -> Self {
        let server = spawn_blocking(RabbitServer::shared).await.unwrap();
        let mut exchange = Self::at(&server.url()).await;
        exchange.server = Some(server);
        exchange
    }

    fn url(&self) -> &str {
        &self.url
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn queue(&self, name: &str) -> String {
        format!("{}.{name}", self.name)
    }

    fn source_at(&mut self, url: &str, name: &str) -> RabbitMqSubscription {
        let queue = self.queue(name);
        self.queues.push(queue.clone());
        let source = RabbitMqSubscription::new(url, queue)
            .unwrap()
            .inbox_name(name);
        source.bind(&self.name, "#")
    }

    async fn len(&self, name: &str) -> Option<u32> {
        Some(self.find(name).await?.message_count())
    }

    async fn until_consumed(&self, name: &str) {
        eventually("a consumer uses the queue", async || {
            self.find(name)
                .await
                .is_some_and(|queue| queue.consumer_count() > 0)
        })
        .await;
    }

    async fn delete(&self, name: &str) {
        let options = QueueDeleteOptions::default();
        self.channel
            .queue_delete(self.queue(name).into(), options)
            .await
            .unwrap();
    }

    async fn with_own_server() -> Self {
        let server = block_in_place(RabbitServer::start);
        let mut exchange = Self::at(&server.url()).await;
        exchange.server = Some(Arc::new(server));
        exchange
    }

    async fn restart(&mut self, ending: Ending) {
        let server = self.server.as_mut().and_then(Arc::get_mut).unwrap();
        block_in_place(|| {
            match ending {
                Ending::Stop => server.stop(),
                Ending::Kill => server.kill(),
            }
            server.start_again();
        });
        (self.connection, self.channel) = connect(&self.url).await;
    }

    fn publisher(&self, url: &str, confirm_timeout: Duration) -> RabbitMqPublisher {
        let publisher = RabbitMqPublisher::new(url)
            .unwrap()
            .try_exchange(&self.name);
        publisher
            .unwrap()
            .try_confirm_timeout(confirm_timeout)
            .unwrap()
    }

    async fn send(&self, message: &Message) {
        let pairs = message.headers.iter();
        let properties = headers(pairs.map(|(name, value)| (name.as_str(), text(value))));
        let properties = match message.id.as_str() {
            // A consumer must not use the correlation id instead.
            "" => properties.with_correlation_id("shared".into()),
            id => properties.with_message_id(id.into()),
        };
        let body = str::from_utf8(&message.body).unwrap();
        self.publish_as(&message.event_type, properties, body).await;
    }

    async fn bind(&mut self, name: &str, event_type: &str, capacity: Option<i32>) {
        let mut arguments = FieldTable::default();
        if let Some(capacity) = capacity {
            arguments.insert("x-max-length".into(), AMQPValue::LongInt(capacity));
            arguments.insert("x-overflow".into(), text("reject-publish"));
        }
        let (queue, channel) = (self.queue(name), &self.channel);
        self.queues.push(queue.clone());
        let options = QueueDeclareOptions::durable();
        let declared = channel.queue_declare(queue.as_str().into(), options, arguments);
        declared.await.unwrap();
        let (exchange, options) = (self.name().into(), QueueBindOptions::default());
        let none = FieldTable::default();
        let bound = channel.queue_bind(queue.into(), exchange, event_type.into(), options, none);
        bound.await.unwrap();
    }

    async fn dead_letter(&self) -> DeadLetter<BasicProperties> {
        let dead = self.receive("billing.dead").await;
        let raw = dead.properties.clone();
        assert_eq!(*raw.expiration(), None, "the dead letter would expire");
        DeadLetter {
            id: raw.message_id().as_ref().map(ToString::to_string),
            origin: header(&raw, "x-idempotent-exchange"),
            event_type: header(&raw, "x-idempotent-routing-key"),
            headers: strings(&raw),
            data: dead.data.clone(),
            raw,
        }
    }

    async fn move_back(&self, dead: &DeadLetter<BasicProperties>) {
        let body = str::from_utf8(&dead.data).unwrap();
        self.publish_as(&dead.event_type, dead.raw.clone(), body)
            .await;
    }
}

impl Source for RabbitMqSubscription {
    fn new(url: &str, name: &str) -> Result<Self, Error> {
        Self::new(url, name)
    }

    fn bind_all(self, origin: &str) -> Self {
        self.bind(origin, "#")
    }

    fn bind(self, origin: &str, pattern: &str) -> Self {
        self.bind(origin, pattern)
    }

    fn inbox_name(self, name: &str) -> Self {
        self.inbox_name(name)
    }

    fn in_order(self) -> Self {
        self.in_order()
    }

    fn drain_timeout(self, limit: Duration) -> Self {
        self.drain_timeout(limit)
    }

    fn message_id(self, find: fn(&RawMessage<'_>) -> Option<String>) -> Self {
        self.message_id(find)
    }

    fn run<DB: SqlDatabase>(
        self,
        consumer: Consumer<DB>,
        shutdown: impl Future<Output: Send> + Send + 'static,
    ) -> impl Future<Output = Result<(), Error>> + Send + 'static {
        self.run(consumer, shutdown)
    }
}

/// Creates an empty virtual host on the shared server, and returns its address.
pub(super) async fn new_virtual_host() -> String {
    let name = new_message(PAID).id;
    let create = move || {
        let server = RabbitServer::shared();
        server.evaluate(&format!(
            r#"rabbit_vhost:add(<<"{name}">>, <<"test">>),
            rabbit_auth_backend_internal:set_permissions(<<"guest">>, <<"{name}">>, <<".*">>, <<".*">>, <<".*">>, <<"test">>)."#
        ));
        format!("{}/{name}", server.url())
    };
    spawn_blocking(create).await.unwrap()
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
            let endings = (1..=5).map(|n| format!(".retry.{n}"));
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

/// All headers that contain strings.
fn strings(properties: &BasicProperties) -> Headers {
    let headers = properties.headers().iter().flat_map(FieldTable::inner);
    headers
        .filter_map(|(name, value)| Some((name.to_string(), value.as_long_string()?.to_string())))
        .collect()
}

pub(super) fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

pub(super) fn headers(
    headers: impl IntoIterator<Item = (impl Into<ShortString>, AMQPValue)>,
) -> BasicProperties {
    let mut table = FieldTable::default();
    for (name, value) in headers {
        table.insert(name.into(), value);
    }
    BasicProperties::default().with_headers(table)
}
