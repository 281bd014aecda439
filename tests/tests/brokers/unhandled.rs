//! Events without a handler. During a deployment, only some replicas have the new handler.

use std::time::Duration;

use idempotent_runtime::messages::{Consumer, Delivery, Event, Message, MessageBusSettings};
use idempotent_tests::wait::eventually;
use serde::Deserialize;
use sqlx::Sqlite;
use tokio::time::{Instant, sleep};

use crate::{
    broker::{Broker, Running},
    payments::{Payments, paid},
};

on_each_broker! {
    no_event_is_lost_while_only_some_replicas_have_its_handler
    an_event_without_a_handler_is_a_dead_letter_after_the_timeout
    failures_are_counted_across_replicas_without_a_handler
}

#[derive(Deserialize)]
struct Cancelled {
    item: String,
}

impl Event for Cancelled {
    const TYPE: &'static str = "cancelled";
}

fn settings() -> MessageBusSettings {
    MessageBusSettings::default().min_backoff(Duration::from_millis(50))
}

/// The next version of a consumer, which also handles `cancelled`. The handler fails for the item
/// "bad".
async fn next_version(
    payments: &Payments<Sqlite>,
    settings: MessageBusSettings,
) -> Consumer<Sqlite> {
    let consumer = payments.consumer("billing", settings).await;
    consumer.on(async |cancelled: Delivery<Cancelled>, mut tx| {
        if cancelled.item == "bad" {
            return Err("the item is bad".into());
        }
        let insert = sqlx::query("INSERT INTO payments (item) VALUES ($1)");
        insert.bind(&cancelled.item).execute(&mut *tx).await?;
        Ok(())
    })
}

async fn cancel(broker: &impl Broker, item: &str) {
    let body = format!(r#"{{"item": "{item}"}}"#);
    broker
        .send(&Message::new(item, Cancelled::TYPE, body))
        .await;
}

async fn no_event_is_lost_while_only_some_replicas_have_its_handler<B: Broker>() {
    for retry_limit in [0, 5] {
        let (mut broker, payments) = (B::new().await, Payments::new().await);
        let settings = settings().retry_limit(retry_limit);
        let old = payments.consumer("billing", settings.clone()).await;
        let old = Running::start(broker.source("billing"), old);
        broker.until_consumed("billing").await;
        let mut items: Vec<_> = (0..100).map(|number| format!("{number:02}")).collect();
        for item in &items {
            cancel(&broker, item).await;
        }
        // The old replica still handles other events.
        broker.publish("paid", &paid("paid")).await;
        eventually("the message is handled", async || {
            payments.handled().await == 1
        })
        .await;
        // With one new replica, an event could go to the old one too often.
        let mut new = Vec::new();
        for _ in 0..3 {
            let consumer = next_version(&payments, settings.clone()).await;
            new.push(Running::start(broker.source("billing"), consumer));
        }
        eventually("all messages are handled", async || {
            payments.handled().await == 101
        })
        .await;
        old.end().await;
        for new in new {
            new.end().await;
        }
        items.push("paid".to_owned());
        assert_eq!(payments.items().await, items);
        for queue in ["billing", "billing.unhandled", "billing.dead"] {
            assert_eq!(broker.len(queue).await, Some(0), "{queue}");
        }
    }
}

async fn an_event_without_a_handler_is_a_dead_letter_after_the_timeout<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let settings = settings().unhandled_timeout(Duration::from_secs(1));
    let consumer = payments.consumer("billing", settings.retry_limit(1)).await;
    let running = Running::start(broker.source("billing"), consumer);
    broker.until_consumed("billing").await;
    let start = Instant::now();
    cancel(&broker, "tea").await;
    let dead = broker.dead_letter().await;
    let waited = start.elapsed();
    assert!(waited >= Duration::from_secs(1), "{waited:?}");
    let reason = &dead.headers["x-idempotent-reason"];
    assert!(reason.contains("no handler for `cancelled`"), "{reason}");
    assert_eq!(dead.headers["x-idempotent-attempts"], "0");
    assert_eq!(dead.event_type, "cancelled");

    // When the dead letter is moved back, the timeout starts again.
    let start = Instant::now();
    broker.move_back(&dead).await;
    broker.dead_letter().await;
    let waited = start.elapsed();
    assert!(waited >= Duration::from_secs(1), "{waited:?}");
    running.end().await;
}

/// The message goes to a replica with the handler, to one without it, and back.
async fn failures_are_counted_across_replicas_without_a_handler<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    // The first replica must stop before the retry, also on a busy machine.
    let backoff = Duration::from_secs(7);
    let settings = MessageBusSettings::default()
        .retry_limit(1)
        .min_backoff(backoff);
    let new = next_version(&payments, settings.clone()).await;
    let new = Running::start(broker.source("billing"), new);
    cancel(&broker, "bad").await;
    eventually("the handler has failed", async || {
        broker.len("billing.retry.1").await == Some(1)
    })
    .await;
    new.end().await;
    let old = payments.consumer("billing", settings.clone()).await;
    let old = Running::start(broker.source("billing"), old);
    sleep(backoff + Duration::from_millis(500)).await;
    old.end().await;
    assert_eq!(broker.len("billing.dead").await, Some(0));
    let new = next_version(&payments, settings).await;
    let new = Running::start(broker.source("billing"), new);
    let dead = broker.dead_letter().await;
    new.end().await;
    assert_eq!(dead.headers["x-idempotent-reason"], "the item is bad");
    assert_eq!(dead.headers["x-idempotent-attempts"], "2");
}
