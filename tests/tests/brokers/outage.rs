//! Outages of the broker and of the database while a consumer is running.

use std::time::Duration;

use idempotent_runtime::messages::{Consumer, Delivery, Inbox, MessageBusSettings};
use idempotent_tests::{postgres::PostgresServer, wait::eventually};
use sqlx::postgres::PgPoolOptions;
use tokio::{
    task::block_in_place,
    time::{Instant, sleep},
};

use crate::{
    broker::{Broker, Ending, Running, proxied},
    payments::{Paid, Payments, paid},
};

on_each_broker! {
    nothing_is_acknowledged_while_the_database_is_down
    an_outage_of_the_database_is_no_failure_of_the_message
    a_message_survives_many_restarts_of_the_service_during_an_outage
    a_handled_message_is_not_handled_again_when_its_acknowledgement_is_lost
    a_consumer_connects_again_after_a_restart_of_the_broker
    a_consumer_connects_again_when_its_connection_is_silent
    a_deleted_queue_is_created_again
}

/// The limit for a consumer that connects again.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);

async fn nothing_is_acknowledged_while_the_database_is_down<B: Broker>() {
    let mut server = PostgresServer::start();
    let (mut broker, payments) = (B::new().await, Payments::on(server.pool(10)).await);
    let settings = MessageBusSettings::default().prefetch(2).retry_limit(0);
    let successor = payments.consumer("billing", settings.clone()).await;
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(broker.source("billing"), consumer);
    broker.publish("warm", &paid("0")).await;
    eventually("the consumer is running", async || {
        payments.handled().await == 1
    })
    .await;

    block_in_place(|| server.kill());
    for n in 1..=5 {
        broker.publish(&n.to_string(), &paid(&n.to_string())).await;
    }
    eventually("the consumer has two messages", async || {
        broker.undelivered("billing").await == Some(3)
    })
    .await;
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(3) {
        assert_eq!(broker.undelivered("billing").await, Some(3));
        sleep(Duration::from_millis(200)).await;
    }
    // The consumer stops, so the two messages survive only if the broker still has them.
    running.end().await;
    let running = Running::start(broker.source("billing"), successor);
    block_in_place(|| server.restart());
    eventually("all messages are handled", async || {
        payments.handled().await == 6
    })
    .await;
    running.end().await;
    assert_eq!(payments.items().await, ["0", "1", "2", "3", "4", "5"]);
    assert_eq!(broker.len("billing.dead").await, Some(0));
}

/// The retry limit is zero, but an outage of the database does not count as a failure of the
/// handler.
async fn an_outage_of_the_database_is_no_failure_of_the_message<B: Broker>() {
    let mut server = PostgresServer::start();
    let (mut broker, payments) = (B::new().await, Payments::on(server.pool(10)).await);
    let settings = MessageBusSettings::default().retry_limit(0);
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(broker.source("billing"), consumer);
    let gate = payments.gate.write().await;
    broker.publish("one", &paid("tea")).await;
    eventually("the handler is running", async || {
        !payments.calls.of("tea").is_empty()
    })
    .await;
    block_in_place(|| server.restart());
    drop(gate);
    eventually("the message is handled", async || {
        payments.handled().await == 1
    })
    .await;
    running.end().await;
    assert_eq!(payments.calls.of("tea").len(), 2);
    assert_eq!(payments.items().await, ["tea"]);
}

/// The broker counts a delivery each time the service stops, and the limit is 20.
async fn a_message_survives_many_restarts_of_the_service_during_an_outage<B: Broker>() {
    let mut broker = B::new().await;
    broker.redeliver_soon();
    for restart in 0..22 {
        let pool = PgPoolOptions::new()
            .connect_lazy("postgres://x@127.0.0.1:1/x")
            .unwrap();
        let inbox = Inbox::new(pool, "billing").await.unwrap();
        let consumer = Consumer::new(inbox, MessageBusSettings::default()).unwrap();
        let consumer = consumer.on(async |_: Delivery<Paid>, _| Ok(()));
        let running = Running::start(broker.source("billing"), consumer);
        if restart == 0 {
            broker.publish("one", &paid("tea")).await;
        }
        sleep(Duration::from_millis(1200)).await;
        running.end().await;
        assert_eq!(
            broker.len("billing.dead").await,
            Some(0),
            "after {restart} restarts"
        );
    }
}

async fn a_handled_message_is_not_handled_again_when_its_acknowledgement_is_lost<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let (proxy, url) = proxied(broker.url());
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let running = Running::start(broker.source_at(&url, "billing"), consumer);
    broker
        .publish("one", r#"{"item": "tea", "takes": 1500}"#)
        .await;
    eventually("the handler is running", async || {
        !payments.calls.of("tea").is_empty()
    })
    .await;
    sleep(Duration::from_millis(500)).await;
    proxy.cut();
    proxy.pass();
    broker.publish("two", &paid("milk")).await;
    eventually("both messages are handled", async || {
        payments.handled().await == 2
    })
    .await;
    eventually("the first message is acknowledged", async || {
        broker.len("billing").await == Some(0)
    })
    .await;
    running.end().await;
    assert_eq!(broker.len("billing").await, Some(0));
    assert_eq!(payments.calls.of("tea").len(), 1);
    assert_eq!(payments.items().await, ["milk", "tea"]);
}

async fn a_consumer_connects_again_after_a_restart_of_the_broker<B: Broker>() {
    let payments = Payments::new().await;
    let mut broker = B::with_own_server().await;
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let running = Running::start(broker.source("billing"), consumer);
    broker.publish("0", &paid("0")).await;
    eventually("the consumer is running", async || {
        payments.handled().await == 1
    })
    .await;

    for (n, ending) in [(1, Ending::Stop), (2, Ending::Kill)] {
        broker.restart(ending).await;
        let start = Instant::now();
        broker.publish(&n.to_string(), &paid(&n.to_string())).await;
        eventually("the message is handled", async || {
            payments.handled().await == n + 1
        })
        .await;
        assert!(start.elapsed() < RECONNECT_TIMEOUT, "{:?}", start.elapsed());
    }
    running.end().await;
    assert_eq!(payments.items().await, ["0", "1", "2"]);
}

/// The connection is lost, but the consumer gets no error.
async fn a_consumer_connects_again_when_its_connection_is_silent<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let (proxy, url) = proxied(broker.url());
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let running = Running::start(broker.source_at(&url, "billing"), consumer);
    broker.publish("0", &paid("0")).await;
    eventually("the consumer is running", async || {
        payments.handled().await == 1
    })
    .await;

    proxy.strand();
    let start = Instant::now();
    broker.publish("1", &paid("1")).await;
    eventually("the message is handled", async || {
        payments.handled().await == 2
    })
    .await;
    assert!(start.elapsed() < RECONNECT_TIMEOUT, "{:?}", start.elapsed());

    // The next connection is silent from its start.
    proxy.stall();
    let before = proxy.connections();
    eventually("the consumer connects again", async || {
        proxy.connections() > before
    })
    .await;
    proxy.strand();
    proxy.pass();
    let start = Instant::now();
    broker.publish("2", &paid("2")).await;
    eventually("the message is handled", async || {
        payments.handled().await == 3
    })
    .await;
    assert!(start.elapsed() < RECONNECT_TIMEOUT, "{:?}", start.elapsed());
    running.end().await;
    assert_eq!(payments.items().await, ["0", "1", "2"]);
}

async fn a_deleted_queue_is_created_again<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let settings = MessageBusSettings::default().min_backoff(Duration::from_millis(50));
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(broker.source("billing"), consumer);
    broker.publish("0", &paid("0")).await;
    eventually("the consumer is running", async || {
        payments.handled().await == 1
    })
    .await;

    broker.delete("billing").await;
    broker.publish("1", &paid("1")).await;
    eventually("the message is handled", async || {
        payments.handled().await == 2
    })
    .await;

    // A failed message waits in this queue for its retry.
    broker.delete("billing.retry.1").await;
    broker.publish("2", r#"{"item": "2", "fails": 2}"#).await;
    eventually("the message is handled", async || {
        payments.handled().await == 3
    })
    .await;
    running.end().await;
    assert_eq!(payments.items().await, ["0", "1", "2"]);
}
