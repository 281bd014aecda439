//! Events without a handler. During a deployment, only some replicas have the new handler.

use std::time::Duration;

use idempotent_runtime::{
    MessageBusSettings,
    messages::{Consumer, Delivery, Event},
};
use idempotent_tests::wait::eventually;
use lapin::BasicProperties;
use serde::Deserialize;
use sqlx::Sqlite;
use tokio::time::{Instant, sleep};

use crate::{
    exchange::{Running, TestExchange, header},
    payments::{Payments, paid},
};

#[derive(Deserialize)]
struct Cancelled {
    item: String,
}

impl Event for Cancelled {
    const TYPE: &'static str = "cancelled";
}

fn settings() -> MessageBusSettings {
    MessageBusSettings::default().retry_min_interval(Duration::from_millis(50))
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

async fn cancel(exchange: &TestExchange, item: &str) {
    let properties = BasicProperties::default().with_message_id(item.into());
    let body = format!(r#"{{"item": "{item}"}}"#);
    exchange
        .publish_as(Cancelled::TYPE, properties, &body)
        .await;
}

#[tokio::test]
async fn no_event_is_lost_while_only_some_replicas_have_its_handler() {
    for retry_limit in [0, 5] {
        let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
        let settings = settings().retry_limit(retry_limit);
        let old = payments.consumer("billing", settings.clone()).await;
        let old = Running::start(exchange.rabbit("billing"), old);
        exchange.until_consumed("billing").await;
        let mut items: Vec<_> = (0..100).map(|number| format!("{number:02}")).collect();
        for item in &items {
            cancel(&exchange, item).await;
        }
        // The old replica still handles other events.
        exchange.publish("paid", &paid("paid")).await;
        eventually("the message is handled", async || {
            payments.handled().await == 1
        })
        .await;
        // With one new replica, an event could go to the old one too often.
        let mut new = Vec::new();
        for _ in 0..3 {
            let consumer = next_version(&payments, settings.clone()).await;
            new.push(Running::start(exchange.rabbit("billing"), consumer));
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
            assert_eq!(exchange.len(queue).await, Some(0), "{queue}");
        }
    }
}

#[tokio::test]
async fn an_event_without_a_handler_is_a_dead_letter_after_the_timeout() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let settings = settings().unhandled_timeout(Duration::from_secs(1));
    let consumer = payments.consumer("billing", settings.retry_limit(1)).await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
    exchange.until_consumed("billing").await;
    let start = Instant::now();
    cancel(&exchange, "tea").await;
    let dead = exchange.receive("billing.dead").await;
    let waited = start.elapsed();
    assert!(waited >= Duration::from_secs(1), "{waited:?}");
    let reason = header(&dead.properties, "x-idempotent-reason");
    assert!(reason.contains("no handler for `cancelled`"), "{reason}");
    assert_eq!(header(&dead.properties, "x-idempotent-attempts"), "0");
    assert_eq!(
        header(&dead.properties, "x-idempotent-routing-key"),
        "cancelled"
    );

    // When the dead letter is moved back, the timeout starts again.
    let start = Instant::now();
    exchange
        .publish_as(
            Cancelled::TYPE,
            dead.properties.clone(),
            r#"{"item": "tea"}"#,
        )
        .await;
    exchange.receive("billing.dead").await;
    let waited = start.elapsed();
    assert!(waited >= Duration::from_secs(1), "{waited:?}");
    running.end().await;
}

/// The message goes to a replica with the handler, to one without it, and back.
#[tokio::test]
async fn failures_are_counted_across_replicas_without_a_handler() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let settings = MessageBusSettings::default().retry_limit(1);
    let new = next_version(&payments, settings.clone()).await;
    let new = Running::start(exchange.rabbit("billing"), new);
    cancel(&exchange, "bad").await;
    eventually("the handler has failed", async || {
        exchange.len("billing.retry.1").await == Some(1)
    })
    .await;
    new.end().await;
    let old = payments.consumer("billing", settings.clone()).await;
    let old = Running::start(exchange.rabbit("billing"), old);
    // The first retry comes after a second.
    sleep(Duration::from_millis(1500)).await;
    old.end().await;
    assert_eq!(exchange.len("billing.dead").await, Some(0));
    let new = next_version(&payments, settings).await;
    let new = Running::start(exchange.rabbit("billing"), new);
    let dead = exchange.receive("billing.dead").await;
    new.end().await;
    assert_eq!(
        header(&dead.properties, "x-idempotent-reason"),
        "the item is bad"
    );
    assert_eq!(header(&dead.properties, "x-idempotent-attempts"), "2");
}
