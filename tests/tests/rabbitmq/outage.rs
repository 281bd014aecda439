//! Outages of RabbitMQ and of the database while a consumer is running.

use std::time::Duration;

use idempotent_runtime::{
    MessageBusSettings,
    messages::{Consumer, Delivery, Failure, Inbox, Publisher as _, RabbitPublisher},
};
use idempotent_tests::{postgres::PostgresServer, rabbitmq::RabbitServer, wait::eventually};
use sqlx::postgres::PgPoolOptions;
use tokio::{
    task::block_in_place,
    time::{Instant, sleep},
};

use crate::{
    exchange::{Running, TestExchange, new_message, proxied},
    payments::{Paid, Payments, paid},
};

/// The limit for a consumer that connects again.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_acknowledged_while_the_database_is_down() {
    let mut server = PostgresServer::start();
    let (mut exchange, payments) = (
        TestExchange::new().await,
        Payments::on(server.pool(10)).await,
    );
    let settings = MessageBusSettings::default().prefetch(2).retry_limit(0);
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
    exchange.publish("warm", &paid("0")).await;
    eventually("the consumer is running", async || {
        payments.handled().await == 1
    })
    .await;

    block_in_place(|| server.kill());
    for n in 1..=5 {
        exchange
            .publish(&n.to_string(), &paid(&n.to_string()))
            .await;
    }
    eventually("the consumer has two messages", async || {
        exchange.len("billing").await == Some(3)
    })
    .await;
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(3) {
        assert_eq!(exchange.len("billing").await, Some(3));
        sleep(Duration::from_millis(200)).await;
    }
    block_in_place(|| server.restart());
    eventually("all messages are handled", async || {
        payments.handled().await == 6
    })
    .await;
    running.end().await;
    assert_eq!(payments.items().await, ["0", "1", "2", "3", "4", "5"]);
    assert_eq!(exchange.len("billing.dead").await, Some(0));
}

/// The retry limit is zero, but an outage of the database does not count as a failure of the
/// handler.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_of_the_database_is_no_failure_of_the_message() {
    let mut server = PostgresServer::start();
    let (mut exchange, payments) = (
        TestExchange::new().await,
        Payments::on(server.pool(10)).await,
    );
    let settings = MessageBusSettings::default().retry_limit(0);
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
    exchange
        .publish("one", r#"{"item": "tea", "takes": 500}"#)
        .await;
    eventually("the handler is running", async || {
        !payments.calls.of("tea").is_empty()
    })
    .await;
    block_in_place(|| server.restart());
    eventually("the message is handled", async || {
        payments.handled().await == 1
    })
    .await;
    running.end().await;
    assert_eq!(payments.calls.of("tea").len(), 2);
    assert_eq!(payments.items().await, ["tea"]);
}

/// RabbitMQ counts a delivery each time the service stops, and the limit is 20.
#[tokio::test]
async fn a_message_survives_many_restarts_of_the_service_during_an_outage() {
    let mut exchange = TestExchange::new().await;
    for restart in 0..22 {
        let pool = PgPoolOptions::new()
            .connect_lazy("postgres://x@127.0.0.1:1/x")
            .unwrap();
        let inbox = Inbox::new(pool, "billing").await.unwrap();
        let consumer = Consumer::new(inbox, MessageBusSettings::default()).unwrap();
        let consumer = consumer.on(async |_: Delivery<Paid>, _| Ok(()));
        let running = Running::start(exchange.rabbit("billing"), consumer);
        if restart == 0 {
            exchange.publish("one", &paid("tea")).await;
        }
        sleep(Duration::from_millis(1200)).await;
        running.end().await;
        assert_eq!(
            exchange.len("billing.dead").await,
            Some(0),
            "after {restart} restarts"
        );
    }
}

#[tokio::test]
async fn a_handled_message_is_not_handled_again_when_its_acknowledgement_is_lost() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let (proxy, url) = proxied(exchange.url());
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let running = Running::start(exchange.rabbit_at(&url, "billing"), consumer);
    exchange
        .publish("one", r#"{"item": "tea", "takes": 1500}"#)
        .await;
    eventually("the handler is running", async || {
        !payments.calls.of("tea").is_empty()
    })
    .await;
    sleep(Duration::from_millis(500)).await;
    proxy.cut();
    proxy.pass();
    exchange.publish("two", &paid("milk")).await;
    eventually("both messages are handled", async || {
        payments.handled().await == 2
    })
    .await;
    eventually("the first message is acknowledged", async || {
        exchange.len("billing").await == Some(0)
    })
    .await;
    running.end().await;
    assert_eq!(exchange.len("billing").await, Some(0));
    assert_eq!(payments.calls.of("tea").len(), 1);
    assert_eq!(payments.items().await, ["milk", "tea"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_connects_again_after_a_restart_of_rabbitmq() {
    let mut server = block_in_place(RabbitServer::start);
    let payments = Payments::new().await;
    let mut exchange = TestExchange::at(&server.url()).await;
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
    exchange.publish("0", &paid("0")).await;
    eventually("the consumer is running", async || {
        payments.handled().await == 1
    })
    .await;

    for (n, end) in [
        (1, RabbitServer::stop as fn(&mut _)),
        (2, RabbitServer::kill),
    ] {
        block_in_place(|| {
            end(&mut server);
            server.start_again();
        });
        let start = Instant::now();
        exchange.reconnect().await;
        exchange
            .publish(&n.to_string(), &paid(&n.to_string()))
            .await;
        eventually("the message is handled", async || {
            payments.handled().await == n + 1
        })
        .await;
        assert!(start.elapsed() < RECONNECT_TIMEOUT, "{:?}", start.elapsed());
    }
    running.end().await;
    assert_eq!(payments.items().await, ["0", "1", "2"]);
}

/// RabbitMQ does not accept messages then. A consumer publishes a failed message again, so this
/// message has to wait. More messages fail than the prefetch limit allows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_are_consumed_while_the_memory_of_rabbitmq_is_full() {
    let server = block_in_place(RabbitServer::start);
    let payments = Payments::new().await;
    let mut exchange = TestExchange::at(&server.url()).await;
    let settings = MessageBusSettings::default().prefetch(2);
    let consumer = payments.consumer("billing", settings.clone()).await;
    exchange.create_queues("billing", consumer).await;
    for n in 21..=30 {
        let failing = format!(r#"{{"item": "{n}", "fails": 1}}"#);
        exchange.publish(&n.to_string(), &failing).await;
    }
    for n in 1..=20 {
        exchange
            .publish(&n.to_string(), &paid(&n.to_string()))
            .await;
    }

    server.set_memory_alarm(true);
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
    eventually("the other messages are handled", async || {
        payments.handled().await == 20
    })
    .await;
    let publisher = RabbitPublisher::new(&server.url()).unwrap();
    let publisher = publisher.confirm_timeout(Duration::from_secs(1));
    eventually("the publisher reports an outage", async || {
        let outcome = publisher.publish(&[new_message("paid")]).await;
        matches!(outcome, Err(Failure::Outage(_)))
    })
    .await;

    server.set_memory_alarm(false);
    eventually("the failed messages are handled", async || {
        payments.handled().await == 30
    })
    .await;
    running.end().await;
    assert_eq!(payments.items().await.len(), 30);
    assert_eq!(exchange.len("billing.dead").await, Some(0));
}

/// The connection is lost, but the consumer gets no error.
#[tokio::test]
async fn a_consumer_connects_again_when_its_connection_is_silent() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let (proxy, url) = proxied(exchange.url());
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let running = Running::start(exchange.rabbit_at(&url, "billing"), consumer);
    exchange.publish("0", &paid("0")).await;
    eventually("the consumer is running", async || {
        payments.handled().await == 1
    })
    .await;

    proxy.strand();
    let start = Instant::now();
    exchange.publish("1", &paid("1")).await;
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
    exchange.publish("2", &paid("2")).await;
    eventually("the message is handled", async || {
        payments.handled().await == 3
    })
    .await;
    assert!(start.elapsed() < RECONNECT_TIMEOUT, "{:?}", start.elapsed());
    running.end().await;
    assert_eq!(payments.items().await, ["0", "1", "2"]);
}

#[tokio::test]
async fn a_deleted_queue_is_created_again() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let settings = MessageBusSettings::default().retry_min_interval(Duration::from_millis(50));
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
    exchange.publish("0", &paid("0")).await;
    eventually("the consumer is running", async || {
        payments.handled().await == 1
    })
    .await;

    exchange.delete("billing").await;
    exchange.publish("1", &paid("1")).await;
    eventually("the message is handled", async || {
        payments.handled().await == 2
    })
    .await;

    // A failed message waits in this queue for its retry.
    exchange.delete("billing.retry.1").await;
    exchange.publish("2", r#"{"item": "2", "fails": 2}"#).await;
    eventually("the message is handled", async || {
        payments.handled().await == 3
    })
    .await;
    running.end().await;
    assert_eq!(payments.items().await, ["0", "1", "2"]);
}
