//! What it costs to handle each message once.

use std::time::{Duration, Instant};

use idempotent_runtime::messages::{
    Consumer, Delivery, Inbox, Message, MessageBusSettings, NoopInbox, Publisher as _,
    RabbitMqPublisher, RabbitMqSubscription,
};
use lapin::{
    Channel, Connection, ConnectionProperties,
    options::{QueueBindOptions, QueueDeclareOptions, QueueDeleteOptions, QueuePurgeOptions},
    types::FieldTable,
};
use sqlx::{PgPool, Postgres};
use tokio::sync::oneshot;

use super::{Placed, stats};

const ROUNDS: usize = 9;
const MESSAGES: i64 = 2_000;
const PREFETCH: u16 = 20;

pub(crate) async fn report(pool: &PgPool, url: &str) {
    let queue = Queue::declare(url, "bench.inbox").await;
    let broker = RabbitMqPublisher::new(url).expect("an address");
    let mut times = [Vec::new(), Vec::new()];
    for round in 0..=ROUNDS {
        let noop = NoopInbox::new(pool.clone(), "bench");
        let inbox = Inbox::new(pool.clone(), "bench").await;
        for (inbox, times) in [noop, inbox].into_iter().zip(&mut times) {
            let messages: Vec<_> = (0..MESSAGES)
                .map(|order| Message::from_event(&Placed::new(order)).expect("a message"))
                .collect();
            let published = broker.publish(&messages).await.expect("a broker");
            assert!(
                published.iter().all(Result::is_ok),
                "the broker confirms all messages"
            );
            let elapsed = handle(pool, url, inbox.expect("an inbox")).await;
            // The first round warms up.
            if round > 0 {
                times.push(elapsed / MESSAGES as f64);
            }
        }
    }
    queue.delete().await;
    stats::print_comparison("inbox", &["noop", "inbox"], &times);
}

/// Returns the seconds to handle all messages in the queue.
async fn handle(pool: &PgPool, url: &str, inbox: Inbox<Postgres>) -> f64 {
    let clear = sqlx::raw_sql("TRUNCATE invoices");
    clear.execute(pool).await.expect("an empty table");
    let settings = MessageBusSettings::default().prefetch(PREFETCH);
    let consumer = Consumer::new(inbox, settings).expect("settings in bounds");
    let consumer = consumer.on(|placed: Delivery<Placed>, mut tx| async move {
        let insert = sqlx::query("INSERT INTO invoices (order_id) VALUES ($1)");
        insert.bind(placed.order).execute(&mut *tx).await?;
        Ok(())
    });
    let (stop, stopped) = oneshot::channel::<()>();
    let queue = RabbitMqSubscription::new(url, "bench.inbox").expect("an address");
    let queue = queue.inbox_name("bench");
    let start = Instant::now();
    let consuming = tokio::spawn(queue.run(consumer, async move { drop(stopped.await) }));
    while handled(pool).await < MESSAGES {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let took = start.elapsed().as_secs_f64();
    drop(stop);
    let ended = consuming.await.expect("it ends");
    ended.expect("a queue");
    took
}

async fn handled(pool: &PgPool) -> i64 {
    let handled = sqlx::query_scalar("SELECT count(*) FROM invoices");
    handled.fetch_one(pool).await.expect("the server answers")
}

/// A queue for the events of the benchmark.
pub(crate) struct Queue {
    name: &'static str,
    channel: Channel,
    _connection: Connection,
}

impl Queue {
    pub(crate) async fn declare(url: &str, name: &'static str) -> Self {
        let connection = Connection::connect(url, ConnectionProperties::default()).await;
        let connection = connection
            .expect("RabbitMQ answers: `apt-get install rabbitmq-server`, or set AMQP_URL");
        let channel = connection.create_channel().await.expect("a channel");
        let arguments = FieldTable::default;
        let durable = QueueDeclareOptions {
            durable: true,
            ..QueueDeclareOptions::default()
        };
        let declared = channel.queue_declare(name.into(), durable, arguments());
        declared.await.expect("a queue");
        // The publisher declares the exchange with the first message.
        let broker = RabbitMqPublisher::new(url).expect("an address");
        let first = Message::from_event(&Placed::new(0)).expect("a message");
        drop(broker.publish(&[first]).await);
        let bound = channel.queue_bind(
            name.into(),
            "events".into(),
            "bench.placed".into(),
            QueueBindOptions::default(),
            arguments(),
        );
        bound.await.expect("a binding");
        let queue = Self {
            name,
            channel,
            _connection: connection,
        };
        queue.purge().await;
        queue
    }

    pub(crate) async fn purge(&self) {
        let options = QueuePurgeOptions::default();
        let purged = self.channel.queue_purge(self.name.into(), options).await;
        purged.expect("the queue is there");
    }

    pub(crate) async fn delete(self) {
        let options = QueueDeleteOptions::default();
        let deleted = self.channel.queue_delete(self.name.into(), options).await;
        deleted.expect("the queue is there");
    }
}
