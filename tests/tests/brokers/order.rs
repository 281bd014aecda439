//! Consumers that keep the order of their messages.

use std::time::Duration;

use idempotent_tests::{log::Log, wait::eventually};
use tokio::time::{self, sleep};

use crate::{
    broker::{Broker, Running, Source as _, assert_rejected},
    nats::TestStream,
    payments::{Paid, Payments, paid, settings},
    rabbitmq::TestExchange,
};

on_each_broker! {
    two_replicas_keep_the_order_although_handlers_fail
    the_order_is_kept_when_a_replica_stops_with_a_failing_message
    an_existing_queue_that_does_not_keep_the_order_is_rejected
}

async fn two_replicas_keep_the_order_although_handlers_fail<B: Broker>() {
    const REJECTED: usize = 17;
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let mut replicas = Vec::new();
    for _ in 0..2 {
        let consumer = payments.consumer("billing", settings(10)).await;
        replicas.push(Running::start(
            broker.source("billing").in_order(),
            consumer,
        ));
    }
    let mut expected: Vec<_> = (0..40).map(|n| n.to_string()).collect();
    for (n, item) in expected.iter().enumerate() {
        let paid = Paid {
            item: item.clone(),
            fails: if n % 10 == 3 { 2 } else { 0 },
            rejects: n == REJECTED,
            ..Paid::default()
        };
        broker.publish(item, &paid.json()).await;
    }
    let rejected = expected.remove(REJECTED);
    payments.until_handled(expected.len()).await;
    assert_eq!(payments.history().await, expected);
    assert_eq!(broker.dead_letter().await.id, Some(rejected));
    for replica in replicas {
        replica.end().await;
    }
}

async fn the_order_is_kept_when_a_replica_stops_with_a_failing_message<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let gate = payments.gate.write().await;
    let first = payments.consumer("billing", settings(10)).await;
    let second = payments.consumer("billing", settings(10)).await;
    let first = Running::start(broker.source("billing").in_order(), first);
    broker.publish("0", r#"{"item": "0", "fails": 1}"#).await;
    broker.publish("1", &paid("1")).await;
    eventually("the handler is running", async || {
        !payments.calls.of("0").is_empty()
    })
    .await;
    let second = Running::start(broker.source("billing").in_order(), second);
    sleep(Duration::from_secs(1)).await;
    tokio::join!(first.end(), async {
        sleep(Duration::from_secs(1)).await;
        drop(gate);
    });
    payments.until_handled(2).await;
    second.end().await;
    assert_eq!(payments.history().await, ["0", "1"]);
}

/// Only a runtime with one thread can advance its clock.
#[tokio::test]
async fn no_retry_begins_later_than_20_minutes_after_the_delivery() {
    Box::pin(assert_three_attempts::<TestExchange>()).await;
    Box::pin(assert_three_attempts::<TestStream>()).await;
}

/// The attempts begin after 0, 9 and 18 minutes. Each backoff is between 4 and 8 minutes.
async fn assert_three_attempts<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let (log, _guard) = Log::begin();
    let backoff = Duration::from_mins(8);
    let settings = settings(1).min_backoff(backoff).max_backoff(backoff);
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(broker.source("billing").in_order(), consumer);
    broker.publish("0", r#"{"item": "0", "fails": 9}"#).await;
    broker.publish("1", &paid("1")).await;
    for failures in 1..=2 {
        eventually("the backoff begins", async || {
            log.with("is delivered again in").len() == failures
        })
        .await;
        time::pause();
        time::advance(Duration::from_mins(9)).await;
        time::resume();
    }
    let dead = broker.dead_letter().await;
    assert_eq!(dead.headers["x-idempotent-attempts"], "3");
    payments.until_handled(1).await;
    running.end().await;
}

async fn an_existing_queue_that_does_not_keep_the_order_is_rejected<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1)).await;
    broker.create_queues("billing", consumer).await;
    assert_rejected(broker.source("billing").in_order(), &["`in_order`"]).await;
}
