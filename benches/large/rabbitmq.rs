//! Large bodies through RabbitMQ.

use futures_util::StreamExt as _;
use idempotent_runtime::{
    Error,
    messages::{Consumer, Message, Publisher, RabbitMqPublisher, RabbitMqSubscription},
};
use lapin::{
    BasicProperties, Channel, Connection, ConnectionProperties,
    options::{
        BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions,
        ConfirmSelectOptions, QueueBindOptions, QueueDeclareOptions, QueueDeleteOptions,
    },
    types::FieldTable,
};
use sqlx::Sqlite;

use crate::broker::{Broker, CONCURRENCY, NAME, compare};

const EXCHANGE: &str = "amq.topic";
const QUEUE: &str = "bench.large";
const PERSISTENT: u8 = 2;

struct RabbitMq {
    url: String,
    channel: Channel,
}

pub(crate) async fn report() {
    let url = std::env::var("AMQP_URL");
    let url = url.unwrap_or_else(|_| "amqp://guest:guest@127.0.0.1:5672".to_owned());
    let (_connection, channel) = connect(&url).await;
    let confirms = channel.confirm_select(ConfirmSelectOptions::default());
    confirms.await.expect("a channel");
    let none = FieldTable::default;
    let declared = channel.queue_declare(QUEUE.into(), QueueDeclareOptions::durable(), none());
    declared.await.expect("a queue");
    let options = QueueBindOptions::default();
    let bound = channel.queue_bind(
        QUEUE.into(),
        EXCHANGE.into(),
        "document".into(),
        options,
        none(),
    );
    bound.await.expect("a binding");

    let broker = RabbitMq { url, channel };
    compare(&broker).await;
    for suffix in [
        "",
        ".dead",
        ".unhandled",
        ".retry.1",
        ".retry.2",
        ".retry.3",
        ".retry.4",
        ".retry.5",
    ] {
        let queue = format!("{QUEUE}{suffix}").into();
        let deleted = broker
            .channel
            .queue_delete(queue, QueueDeleteOptions::default());
        deleted.await.expect("the broker answers");
    }
}

async fn connect(url: &str) -> (Connection, Channel) {
    let connection = Connection::connect(url, ConnectionProperties::default()).await;
    let connection =
        connection.expect("RabbitMQ answers: `apt-get install rabbitmq-server`, or set AMQP_URL");
    let channel = connection.create_channel().await.expect("a channel");
    (connection, channel)
}

impl Broker for RabbitMq {
    const LABEL: &str = "rabbitmq";

    fn publisher(&self) -> impl Publisher {
        let publisher = RabbitMqPublisher::new(&self.url).expect("an address");
        publisher.try_exchange(EXCHANGE).expect("a name")
    }

    async fn subscribe(
        &self,
        consumer: Consumer<Sqlite>,
        shutdown: impl Future,
    ) -> Result<(), Error> {
        let queue = RabbitMqSubscription::new(&self.url, QUEUE)?.inbox_name(NAME);
        let queue = queue.externally_managed().bind(EXCHANGE, "document");
        queue.run(consumer, shutdown).await
    }

    async fn publish_by_hand(&self, messages: &[Message]) {
        let mut confirmations = Vec::new();
        for message in messages {
            let properties = BasicProperties::default()
                .with_message_id(message.id.as_str().into())
                .with_delivery_mode(PERSISTENT);
            let (key, options) = (
                message.event_type.as_str().into(),
                BasicPublishOptions::default(),
            );
            let sent = self.channel.basic_publish(
                EXCHANGE.into(),
                key,
                options,
                &message.body,
                properties,
            );
            confirmations.push(sent.await.expect("a channel"));
        }
        for confirmation in confirmations {
            assert!(confirmation.await.expect("a confirmation").is_ack());
        }
    }

    async fn consume_by_hand(&self, messages: usize, handle: impl AsyncFn(&[u8])) {
        let (connection, channel) = connect(&self.url).await;
        let limited = channel.basic_qos(CONCURRENCY, BasicQosOptions::default());
        limited.await.expect("a channel");
        let options = BasicConsumeOptions::default();
        let deliveries =
            channel.basic_consume(QUEUE.into(), "".into(), options, FieldTable::default());
        let mut deliveries = deliveries.await.expect("a queue").take(messages);
        while let Some(delivery) = deliveries.next().await {
            let delivery = delivery.expect("a message");
            handle(&delivery.data).await;
            let acknowledged = delivery.ack(BasicAckOptions::default()).await;
            acknowledged.expect("a channel");
        }
        connection
            .close(200, "OK".into())
            .await
            .expect("a connection");
    }
}
