//! The shutdown of a consumer.

use std::time::Duration;

use idempotent_runtime::{
    ErrorKind, MessageBusSettings,
    messages::{Delivery, RabbitMq},
};
use idempotent_tests::wait::eventually;
use tokio::time::Instant;

use crate::{
    exchange::{Running, TestExchange, proxied},
    payments::{Paid, Payments, paid},
};

/// The start of a `basic.consume` command: its class and its method.
const BASIC_CONSUME: &[u8] = &[0, 60, 0, 20];

#[tokio::test]
async fn a_shutdown_finishes_running_handlers_and_leaves_other_messages_in_the_queue() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let settings = MessageBusSettings::default().prefetch(2);
    let consumer = payments.consumer("billing", settings.clone()).await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
    for item in ["a", "b", "c", "d", "e"] {
        let slow = format!(r#"{{"item": "{item}", "takes": 500}}"#);
        exchange.publish(item, &slow).await;
    }
    eventually("the first handler is running", async || {
        !payments.calls.of("a").is_empty()
    })
    .await;
    running.end().await;
    let handled = payments.items().await;
    assert!(
        handled.contains(&"a".to_owned()) && handled.len() < 5,
        "{handled:?}"
    );
    let left = exchange.len("billing").await.unwrap();
    assert_eq!(
        handled.len() + usize::try_from(left).unwrap(),
        5,
        "{handled:?}"
    );

    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
    eventually("all messages are handled", async || {
        payments.handled().await == 5
    })
    .await;
    running.end().await;
    for item in ["a", "b", "c", "d", "e"] {
        assert_eq!(payments.calls.of(item).len(), 1, "{item}");
    }
}

/// RabbitMQ has already sent the message when the consumer stops.
#[tokio::test]
async fn a_consumer_that_stops_during_its_start_returns_its_messages() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let settings = MessageBusSettings::default();
    let consumer = payments.consumer("billing", settings.clone()).await;
    exchange.create_queues("billing", consumer).await;
    exchange.publish("one", &paid("tea")).await;

    let (proxy, url) = proxied(exchange.url());
    proxy.stall_after(BASIC_CONSUME);
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(exchange.rabbit_at(&url, "billing"), consumer);
    exchange.until_consumed("billing").await;
    running.end().await;
    proxy.pass();
    eventually("the message is back in the queue", async || {
        exchange.len("billing").await == Some(1)
    })
    .await;
}

#[tokio::test]
async fn a_shutdown_waits_for_handlers_until_the_drain_timeout() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let rabbit = exchange.rabbit("billing").drain(Duration::from_millis(200));
    let running = Running::start(rabbit, consumer);
    exchange
        .publish("one", r#"{"item": "tea", "takes": 60000}"#)
        .await;
    eventually("the handler is running", async || {
        !payments.calls.of("tea").is_empty()
    })
    .await;
    let start = Instant::now();
    running.end().await;
    assert!(
        start.elapsed() < Duration::from_secs(5),
        "{:?}",
        start.elapsed()
    );
    eventually("the message is back in the queue", async || {
        exchange.len("billing").await == Some(1)
    })
    .await;
}

#[tokio::test]
async fn the_drain_timeout_can_be_unlimited() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let settings = MessageBusSettings::default();
    let consumer = payments.consumer("billing", settings).await;
    let rabbit = exchange.rabbit("billing").drain(Duration::MAX);
    let running = Running::start(rabbit, consumer);
    exchange
        .publish("one", r#"{"item": "tea", "takes": 500}"#)
        .await;
    eventually("the handler is running", async || {
        !payments.calls.of("tea").is_empty()
    })
    .await;
    running.end().await;
    assert_eq!(payments.items().await, ["tea"]);
}

#[tokio::test]
async fn a_consumer_stops_while_rabbitmq_is_down() {
    let payments = Payments::new().await;
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let rabbit = RabbitMq::new("amqp://127.0.0.1:1", "billing").unwrap();
    let running = Running::start(rabbit, consumer);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(running.is_running());
    let start = Instant::now();
    running.end().await;
    assert!(
        start.elapsed() < Duration::from_secs(1),
        "{:?}",
        start.elapsed()
    );
}

#[tokio::test]
async fn a_configuration_error_ends_the_consumer_at_once() {
    let payments = Payments::new().await;
    let rabbit = |queue: &str| RabbitMq::new("amqp://127.0.0.1:1", queue).unwrap();
    for rabbit in [
        rabbit(""),
        rabbit("amq.queue"),
        rabbit(&"long".repeat(61)),
        rabbit("billing").bind("", "paid"),
        rabbit("billing").bind("events", "long".repeat(64)),
    ] {
        let consumer = payments
            .consumer("billing", MessageBusSettings::default())
            .await;
        let refused = rabbit.run(consumer, std::future::pending::<()>()).await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Configuration);
    }
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let consumer = consumer.on(async |_: Delivery<Paid>, _| Ok(()));
    let refused = rabbit("billing")
        .run(consumer, std::future::pending::<()>())
        .await;
    assert!(
        refused
            .unwrap_err()
            .to_string()
            .contains("two handlers for `paid`")
    );
    let refused = RabbitMq::new("secret:5672", "billing").unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Configuration);
    assert!(!refused.to_string().contains("secret"), "{refused}");
}
