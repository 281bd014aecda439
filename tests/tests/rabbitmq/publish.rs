//! Messages are published until a queue has confirmed them.

use std::time::Duration;

use idempotent_runtime::{
    MessageBusSettings,
    messages::{Failure, Message, Outbox, Outcome, Publisher as _, RabbitPublisher, Relay},
};
use idempotent_tests::{proxy::Then, wait::eventually};
use lapin::{
    ExchangeKind,
    options::{
        ExchangeDeclareOptions, ExchangeDeleteOptions, QueueBindOptions, QueueDeclareOptions,
    },
    types::{AMQPValue, FieldTable, ShortString},
};
use sqlx::{Sqlite, SqlitePool};
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{Instant, sleep},
};

use crate::{
    exchange::{Running, TestExchange, header, new_message, proxied},
    payments::{Paid, Payments},
};

async fn publish<const N: usize>(
    publisher: &RabbitPublisher,
    event_types: [&str; N],
) -> Vec<Outcome> {
    publisher
        .publish(&event_types.map(new_message))
        .await
        .unwrap()
}

fn is_temporary(outcome: &Outcome) -> bool {
    matches!(outcome, Err(Failure::Temporary(_)))
}

/// Creates a queue for messages with this routing key.
async fn bind(exchange: &mut TestExchange, name: &str, key: &str) {
    bind_with(exchange, name, key, FieldTable::default()).await;
}

/// Creates a queue for one message. It refuses further messages.
async fn bind_small(exchange: &mut TestExchange, name: &str, key: &str) {
    let mut arguments = FieldTable::default();
    arguments.insert("x-max-length".into(), AMQPValue::LongInt(1));
    arguments.insert(
        "x-overflow".into(),
        AMQPValue::LongString("reject-publish".into()),
    );
    bind_with(exchange, name, key, arguments).await;
}

async fn bind_with(exchange: &mut TestExchange, name: &str, key: &str, arguments: FieldTable) {
    drop(exchange.rabbit(name));
    let (queue, channel) = (exchange.queue(name), exchange.channel());
    let options = QueueDeclareOptions::durable();
    let declared = channel.queue_declare(queue.as_str().into(), options, arguments);
    declared.await.unwrap();
    let (exchange, options) = (exchange.name().into(), QueueBindOptions::default());
    let none = FieldTable::default();
    let bound = channel.queue_bind(queue.as_str().into(), exchange, key.into(), options, none);
    bound.await.unwrap();
}

fn publisher(exchange: &TestExchange, url: &str) -> RabbitPublisher {
    let publisher = RabbitPublisher::new(url).unwrap();
    publisher.exchange(exchange.name()).unwrap()
}

#[tokio::test]
async fn a_message_is_published_when_a_queue_has_stored_it() {
    let mut exchange = TestExchange::new().await;
    // An address can end with a slash.
    let publisher = publisher(&exchange, &format!("{}/", exchange.url()));
    let publisher = publisher.confirm_timeout(Duration::MAX);
    let [Err(Failure::Temporary(reason))] = &*publish(&publisher, ["paid"]).await else {
        panic!("no queue receives the message");
    };
    assert!(
        reason.contains("`paid`") && reason.contains(exchange.name()),
        "{reason}"
    );

    bind(&mut exchange, "billing", "paid").await;
    let paid = new_message("paid").header("tenant", "a");
    assert_eq!(
        publisher.publish(std::slice::from_ref(&paid)).await,
        Ok(vec![Ok(())])
    );
    let received = exchange.receive("billing").await;
    let properties = &received.properties;
    let text = |value: &Option<ShortString>| value.as_ref().map(ToString::to_string);
    assert_eq!(text(properties.message_id()), Some(paid.id));
    assert_eq!(text(properties.kind()).as_deref(), Some("paid"));
    assert_eq!(
        text(properties.content_type()).as_deref(),
        Some("application/json")
    );
    assert_eq!(*properties.delivery_mode(), Some(2));
    assert_eq!(header(properties, "tenant"), "a");
    assert_eq!(received.data, b"{}");
}

#[tokio::test]
async fn each_message_of_a_batch_has_an_outcome_of_its_own() {
    let mut exchange = TestExchange::new().await;
    bind_small(&mut exchange, "small", "few").await;
    bind(&mut exchange, "billing", "paid").await;
    let publisher = publisher(&exchange, exchange.url());
    assert_eq!(publish(&publisher, ["few"]).await, [Ok(())]);
    for round in 0..20 {
        let event_type = |n: usize| ["lost", "few", "paid", "paid", "paid"][(n * 7 + round) % 5];
        let event_types: [_; 50] = std::array::from_fn(event_type);
        let outcomes = publish(&publisher, event_types).await;
        for (event_type, outcome) in event_types.iter().zip(&outcomes) {
            assert_eq!(
                outcome.is_ok(),
                *event_type == "paid",
                "{event_type}: {outcome:?}"
            );
            assert!(
                outcome.is_ok() || is_temporary(outcome),
                "{event_type}: {outcome:?}"
            );
        }
    }
    assert_eq!(exchange.len("billing").await, Some(20 * 30));
}

/// The client or RabbitMQ closes the connection when a message is not valid.
#[tokio::test]
async fn an_invalid_message_does_not_stop_the_others() {
    let mut exchange = TestExchange::new().await;
    bind(&mut exchange, "billing", "paid").await;
    let publisher = publisher(&exchange, exchange.url());
    let large = new_message("paid").header("large", "x".repeat(1 << 20));
    let messages = [
        new_message("paid"),
        large,
        new_message("paid"),
        new_message("lost"),
    ];
    let outcomes = publisher.publish(&messages).await.unwrap();
    assert!(
        matches!(
            &*outcomes,
            [
                Ok(()),
                Err(Failure::Permanent(_)),
                Ok(()),
                Err(Failure::Temporary(_))
            ]
        ),
        "{outcomes:?}"
    );
    let nameless = Message::new("", "paid", "{}");
    let refused = publisher.publish(&[nameless]).await;
    assert!(matches!(refused, Err(Failure::Permanent(_))), "{refused:?}");
}

/// An administrator can add the permission later.
#[tokio::test]
async fn a_message_without_permission_is_a_temporary_failure() {
    let exchange = TestExchange::new().await;
    let name = format!("{}.internal", exchange.name());
    let options = ExchangeDeclareOptions {
        internal: true,
        auto_delete: true,
        ..Default::default()
    };
    let (channel, none) = (exchange.channel(), FieldTable::default());
    let declared =
        channel.exchange_declare(name.as_str().into(), ExchangeKind::Topic, options, none);
    declared.await.unwrap();
    let publisher = RabbitPublisher::new(exchange.url())
        .unwrap()
        .exchange(&name)
        .unwrap();
    let outcomes = publish(&publisher, ["paid", "paid"]).await;
    assert!(outcomes.iter().all(is_temporary), "{outcomes:?}");
    let deleted = channel.exchange_delete(name.as_str().into(), ExchangeDeleteOptions::default());
    deleted.await.unwrap();
}

#[tokio::test]
async fn a_message_without_a_confirmation_is_not_published() {
    let mut exchange = TestExchange::new().await;
    bind(&mut exchange, "billing", "paid").await;
    let (proxy, url) = proxied(exchange.url());
    let publisher = publisher(&exchange, &url).confirm_timeout(Duration::from_secs(2));
    assert_eq!(publish(&publisher, ["paid"]).await, [Ok(())]);
    for then in [Then::Close, Then::Hang] {
        proxy.lose_reply_to(b"lost.reply", then);
        let start = Instant::now();
        let lost = [
            Message::new("lost.reply", "paid", "{}"),
            new_message("paid"),
        ];
        let outcomes = publisher.publish(&lost).await;
        assert!(
            outcomes.iter().flatten().all(Result::is_err),
            "{then:?}: {outcomes:?}"
        );
        assert!(start.elapsed() < Duration::from_secs(10), "{then:?}");
        assert_eq!(publish(&publisher, ["paid"]).await, [Ok(())], "{then:?}");
    }
    proxy.cut();
    let outcomes = publisher.publish(&[new_message("paid")]).await;
    assert!(
        outcomes.iter().flatten().all(Result::is_err),
        "{outcomes:?}"
    );
    proxy.pass();
    assert_eq!(publish(&publisher, ["paid"]).await, [Ok(())]);
}

/// For example, most replicas of the queue are down.
#[tokio::test]
async fn a_queue_without_confirmations_does_not_delay_others() {
    let mut exchange = TestExchange::new().await;
    bind(&mut exchange, "stuck", "few").await;
    bind(&mut exchange, "billing", "paid").await;
    let publisher = publisher(&exchange, exchange.url()).confirm_timeout(Duration::from_secs(2));
    assert_eq!(publish(&publisher, ["few"]).await, [Ok(())]);
    exchange
        .server
        .as_ref()
        .unwrap()
        .suspend(&exchange.queue("stuck"));
    eventually("the queue stores nothing", async || {
        is_temporary(&publish(&publisher, ["few"]).await[0])
    })
    .await;
    let outcomes = publish(&publisher, ["few", "paid"]).await;
    assert!(
        is_temporary(&outcomes[0]) && outcomes[1].is_ok(),
        "{outcomes:?}"
    );
}

/// The password would be readable on the network.
#[tokio::test]
async fn an_address_with_tls_is_refused_without_tls_support() {
    let exchange = TestExchange::new().await;
    for (url, reason) in [
        (exchange.url().replace("amqp://", "amqps://"), "TLS"),
        // The client must not replace this address by `localhost`.
        ("amqp://guest:guest@[::1]:1".to_owned(), "refused"),
    ] {
        match publisher(&exchange, &url)
            .publish(&[new_message("paid")])
            .await
        {
            Err(Failure::Outage(error)) => assert!(error.contains(reason), "{error}"),
            other => panic!("{other:?}"),
        }
    }
}

/// A running relay.
struct RunningRelay {
    shutdown: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl RunningRelay {
    #[expect(clippy::disallowed_methods, reason = "`end` waits for the task")]
    fn start(outbox: &Outbox<Sqlite>, exchange: &TestExchange, url: &str) -> Self {
        let publisher = publisher(exchange, url).confirm_timeout(Duration::from_secs(2));
        let (shutdown, stopped) = oneshot::channel();
        let task = tokio::spawn(Relay::new(outbox, publisher).run(stopped));
        Self { shutdown, task }
    }

    async fn end(self) {
        drop(self.shutdown);
        self.task.await.unwrap();
    }
}

async fn pay(pool: &SqlitePool, outbox: &Outbox<Sqlite>, item: &str) {
    let mut order = pool.begin_with("BEGIN IMMEDIATE").await.unwrap();
    let paid = Paid {
        item: item.to_owned(),
        ..Paid::default()
    };
    outbox.publish(&mut order, &paid).await.unwrap();
    order.commit().await.unwrap();
}

async fn outbox(payments: &Payments<Sqlite>) -> Outbox<Sqlite> {
    Outbox::migrate(&payments.pool).await.unwrap();
    Outbox::new(payments.pool.clone(), "shop").await.unwrap()
}

#[tokio::test]
async fn an_event_waits_in_the_outbox_until_a_queue_receives_it() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let outbox = outbox(&payments).await;
    let relay = RunningRelay::start(&outbox, &exchange, exchange.url());
    pay(&payments.pool, &outbox, "tea").await;
    eventually("the relay has failed", async || {
        let errors = "SELECT count(*) FROM outbox_messages WHERE last_error LIKE '%has no queue%'";
        let errors: i64 = sqlx::query_scalar(errors)
            .fetch_one(&payments.pool)
            .await
            .unwrap();
        errors == 1
    })
    .await;
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
    eventually("the message is handled", async || {
        payments.handled().await == 1
    })
    .await;
    running.end().await;
    relay.end().await;
}

/// There are more refused messages than a relay publishes at a time.
#[tokio::test]
async fn a_full_queue_does_not_delay_others() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let outbox = outbox(&payments).await;
    bind_small(&mut exchange, "small", "few").await;
    bind(&mut exchange, "billing", "paid").await;
    let mut many = payments.pool.begin_with("BEGIN IMMEDIATE").await.unwrap();
    for _ in 0..1000 {
        outbox.send(&mut many, &new_message("few")).await.unwrap();
    }
    many.commit().await.unwrap();
    pay(&payments.pool, &outbox, "tea").await;
    let relay = RunningRelay::start(&outbox, &exchange, exchange.url());
    exchange.receive("billing").await;
    relay.end().await;
}

#[tokio::test]
async fn each_event_has_one_effect_when_the_network_fails() {
    const EVENTS: usize = 300;
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let outbox = outbox(&payments).await;
    let (proxy, url) = proxied(exchange.url());
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let running = Running::start(exchange.rabbit_at(&url, "billing"), consumer);
    exchange.until_consumed("billing").await;
    let relay = RunningRelay::start(&outbox, &exchange, &url);
    for n in 0..EVENTS {
        pay(&payments.pool, &outbox, &format!("{n:03}")).await;
        if n % 50 == 25 {
            proxy.cut();
            sleep(Duration::from_millis(100)).await;
            proxy.pass();
        }
    }
    eventually("all messages are handled", async || {
        payments.handled().await == EVENTS
    })
    .await;
    running.end().await;
    relay.end().await;
    let expected: Vec<_> = (0..EVENTS).map(|n| format!("{n:03}")).collect();
    assert_eq!(payments.items().await, expected);
}
