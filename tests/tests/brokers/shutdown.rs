//! The shutdown of a consumer.

use std::time::Duration;

use idempotent_runtime::{
    ErrorKind,
    messages::{Delivery, MessageBusSettings},
};
use idempotent_tests::wait::eventually;
use tokio::time::Instant;

use crate::{
    broker::{Broker, Running, Source as _, proxied},
    payments::{Paid, Payments, paid},
};

on_each_broker! {
    a_shutdown_finishes_running_handlers_and_leaves_other_messages_in_the_queue
    a_consumer_that_stops_during_its_start_returns_its_messages
    a_shutdown_waits_for_handlers_until_the_drain_timeout
    the_drain_timeout_can_be_unlimited
    a_consumer_stops_while_the_broker_is_down
    a_shutdown_does_not_wait_for_the_timeout_of_a_silent_broker
    a_configuration_error_ends_the_consumer_at_once
}

async fn a_shutdown_finishes_running_handlers_and_leaves_other_messages_in_the_queue<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let settings = MessageBusSettings::default().prefetch(2);
    let consumer = payments.consumer("billing", settings.clone()).await;
    let running = Running::start(broker.source("billing"), consumer);
    let gate = payments.gate.write().await;
    for item in ["a", "b", "c", "d", "e"] {
        let slow = format!(r#"{{"item": "{item}", "takes": 500}}"#);
        broker.publish(item, &slow).await;
    }
    // Either of the two prefetched messages can get the write lock of SQLite first.
    let has_begun = |item: &str| !payments.calls.of(item).is_empty();
    eventually("the first handler is running", async || {
        has_begun("a") || has_begun("b")
    })
    .await;
    let first = if has_begun("a") { "a" } else { "b" };
    tokio::join!(running.end(), async move { drop(gate) });
    let handled = payments.items().await;
    assert!(
        handled.contains(&first.to_owned()) && handled.len() < 5,
        "{handled:?}"
    );
    // The broker may still be taking back a message that was on its way.
    eventually("the other messages are in the queue", async || {
        let left = broker.len("billing").await.unwrap();
        handled.len() + usize::try_from(left).unwrap() == 5
    })
    .await;

    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(broker.source("billing"), consumer);
    eventually("all messages are handled", async || {
        payments.handled().await == 5
    })
    .await;
    running.end().await;
    for item in ["a", "b", "c", "d", "e"] {
        assert_eq!(payments.calls.of(item).len(), 1, "{item}");
    }
}

/// The broker has already sent the message when the consumer stops.
async fn a_consumer_that_stops_during_its_start_returns_its_messages<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let settings = MessageBusSettings::default();
    let consumer = payments.consumer("billing", settings.clone()).await;
    broker.create_queues("billing", consumer).await;
    // Otherwise the message could go to the consumer that has just stopped.
    broker.until_unused("billing").await;
    broker.publish("one", &paid("tea")).await;

    let (proxy, url) = proxied(broker.url());
    proxy.stall_after(B::SUBSCRIBE);
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(broker.source_at(&url, "billing"), consumer);
    broker.until_consumed("billing").await;
    running.end().await;
    proxy.pass();
    eventually("the message is back in the queue", async || {
        broker.len("billing").await == Some(1)
    })
    .await;
}

async fn a_shutdown_waits_for_handlers_until_the_drain_timeout<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let source = broker
        .source("billing")
        .drain_timeout(Duration::from_millis(200));
    let running = Running::start(source, consumer);
    broker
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
        broker.len("billing").await == Some(1)
    })
    .await;
}

async fn the_drain_timeout_can_be_unlimited<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let settings = MessageBusSettings::default();
    let consumer = payments.consumer("billing", settings).await;
    let source = broker.source("billing").drain_timeout(Duration::MAX);
    let running = Running::start(source, consumer);
    broker
        .publish("one", r#"{"item": "tea", "takes": 500}"#)
        .await;
    eventually("the handler is running", async || {
        !payments.calls.of("tea").is_empty()
    })
    .await;
    running.end().await;
    assert_eq!(payments.items().await, ["tea"]);
}

async fn a_consumer_stops_while_the_broker_is_down<B: Broker>() {
    let payments = Payments::new().await;
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let source = B::Source::new(B::UNREACHABLE, "billing").unwrap();
    let running = Running::start(source, consumer);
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

async fn a_shutdown_does_not_wait_for_the_timeout_of_a_silent_broker<B: Broker>() {
    let (broker, payments) = (B::new().await, Payments::new().await);
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let (proxy, url) = proxied(broker.url());
    proxy.stall();
    let running = Running::start(B::Source::new(&url, "billing").unwrap(), consumer);
    eventually("the consumer connects", async || proxy.connections() > 0).await;
    let start = Instant::now();
    running.end().await;
    // The timeout of a connection is ten seconds.
    let took = start.elapsed();
    assert!(took < Duration::from_secs(8), "{took:?}");
}

async fn a_configuration_error_ends_the_consumer_at_once<B: Broker>() {
    let payments = Payments::new().await;
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let consumer = consumer.on(async |_: Delivery<Paid>, _| Ok(()));
    let rejected = B::Source::new(B::UNREACHABLE, "billing")
        .unwrap()
        .run(consumer, std::future::pending::<()>())
        .await;
    assert!(
        rejected
            .unwrap_err()
            .to_string()
            .contains("two handlers for `paid`")
    );
    let rejected = B::Source::new("secret:5672", "billing").err().unwrap();
    assert_eq!(rejected.kind(), ErrorKind::Configuration);
    assert!(!format!("{rejected:#}").contains("secret"), "{rejected}");
}
