//! Messages are published until a queue has confirmed them.

use std::time::Duration;

use idempotent_runtime::messages::{Failure, Message, MessageBusSettings, Outbox, Publisher as _};
use idempotent_tests::{proxy::Then, wait::eventually};
use sqlx::{Sqlite, SqlitePool};
use tokio::time::{Instant, sleep};

use crate::{
    broker::{Broker, Running, is_temporary, new_message, proxied, publish},
    payments::{Paid, Payments},
};

on_each_broker! {
    each_message_of_a_batch_has_an_outcome_of_its_own
    an_invalid_message_does_not_stop_the_others
    a_message_without_a_confirmation_is_not_published
    an_event_waits_in_the_outbox_until_a_queue_receives_it
    a_full_queue_does_not_delay_others
    each_event_has_one_effect_when_the_network_fails
}

async fn each_message_of_a_batch_has_an_outcome_of_its_own<B: Broker>() {
    let mut broker = B::new().await;
    broker.bind("small", "few", Some(1)).await;
    broker.bind("billing", "paid", None).await;
    let publisher = broker.publisher(broker.url(), Duration::from_secs(10));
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
    assert_eq!(broker.len("billing").await, Some(20 * 30));
}

/// The client or the broker may close the connection when a message is not valid.
async fn an_invalid_message_does_not_stop_the_others<B: Broker>() {
    let mut broker = B::new().await;
    broker.bind("billing", "paid", None).await;
    let publisher = broker.publisher(broker.url(), Duration::from_secs(10));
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
                Err(Failure::Permanent { .. }),
                Ok(()),
                Err(Failure::Temporary { .. })
            ]
        ),
        "{outcomes:?}"
    );
}

async fn a_message_without_a_confirmation_is_not_published<B: Broker>() {
    let mut broker = B::new().await;
    broker.bind("billing", "paid", None).await;
    let (proxy, url) = proxied(broker.url());
    let publisher = broker.publisher(&url, Duration::from_secs(4));
    assert_eq!(publish(&publisher, ["paid"]).await, [Ok(())]);
    for then in [Then::Close, Then::Hang] {
        proxy.lose_reply_to(b"lost.reply", then);
        let start = Instant::now();
        let batch = [
            Message::new("lost.reply", "paid", "{}"),
            new_message("paid"),
        ];
        let connections = proxy.connections();
        let outcomes = publisher.publish(&batch).await;
        if let Ok(outcomes) = outcomes {
            assert!(outcomes[0].is_err(), "{then:?}: {outcomes:?}");
            let has_resumed = B::RESUMES_BATCH && proxy.connections() > connections;
            assert!(outcomes[1].is_err() || has_resumed, "{then:?}");
        }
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

async fn an_event_waits_in_the_outbox_until_a_queue_receives_it<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let outbox = outbox(&payments).await;
    let relay = Running::relay(&outbox, &broker, broker.url());
    pay(&payments.pool, &outbox, "tea").await;
    eventually("the relay has failed", async || {
        let errors = "SELECT count(*) FROM outbox_messages WHERE last_error LIKE $1";
        let errors: i64 = sqlx::query_scalar(errors)
            .bind(format!("%{}%", B::UNROUTABLE))
            .fetch_one(&payments.pool)
            .await
            .unwrap();
        errors == 1
    })
    .await;
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let running = Running::start(broker.source("billing"), consumer);
    eventually("the message is handled", async || {
        payments.handled().await == 1
    })
    .await;
    running.end().await;
    relay.end().await;
}

/// There are more rejected messages than a relay publishes at a time.
async fn a_full_queue_does_not_delay_others<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let outbox = outbox(&payments).await;
    broker.bind("small", "few", Some(1)).await;
    broker.bind("billing", "paid", None).await;
    let mut many = payments.pool.begin_with("BEGIN IMMEDIATE").await.unwrap();
    for _ in 0..1000 {
        outbox
            .publish_message(&mut many, &new_message("few"))
            .await
            .unwrap();
    }
    many.commit().await.unwrap();
    pay(&payments.pool, &outbox, "tea").await;
    let relay = Running::relay(&outbox, &broker, broker.url());
    eventually("the payment arrives", async || {
        broker.len("billing").await > Some(0)
    })
    .await;
    relay.end().await;
}

async fn each_event_has_one_effect_when_the_network_fails<B: Broker>() {
    const EVENTS: usize = 300;
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let outbox = outbox(&payments).await;
    let (proxy, url) = proxied(broker.url());
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let running = Running::start(broker.source_at(&url, "billing"), consumer);
    broker.until_consumed("billing").await;
    let relay = Running::relay(&outbox, &broker, &url);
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
