//! Messages with an ordering key are published in their order.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use idempotent_runtime::messages::{Failure, Relay};
use tokio::time::Instant;

use crate::{
    broker::Broker,
    on_both,
    shop::{Shop, TestDatabase, message, start},
};

on_both! {
    messages_of_a_key_keep_their_order
    a_failure_delays_only_the_messages_of_its_key
    a_dead_letter_delays_nothing
}

/// Three relays publish the messages, and the broker often fails.
async fn messages_of_a_key_keep_their_order<DB: TestDatabase>(shop: Shop<DB>) {
    let tries = AtomicU32::new(0);
    let broker = Broker::answering(move |_| match tries.fetch_add(1, Ordering::Relaxed) % 11 {
        3 => Err(Failure::Outage("away".to_owned())),
        7 => Err(Failure::Temporary("no queue".to_owned())),
        _ => Ok(()),
    });
    let messages = (0..10).flat_map(|number| {
        ["a", "b", "c"].map(|key| message(format!("{key}{number}")).ordered_by(key))
    });
    shop.enqueue(messages).await;
    let mut relays = Vec::new();
    for _ in 0..3 {
        let outbox = shop.outbox_elsewhere().await;
        let relay = Relay::new(&outbox, broker.clone());
        relays.push(start(relay.poll(Duration::from_millis(20))));
    }
    shop.until_left(0).await;
    for relay in relays {
        relay.stop().await;
    }
    let accepted = broker.accepted();
    for key in ["a", "b", "c"] {
        let of_key: Vec<_> = accepted
            .iter()
            .filter(|body| body.starts_with(key))
            .collect();
        let expected: Vec<_> = (0..10).map(|number| format!("{key}{number}")).collect();
        assert_eq!(of_key, expected.iter().collect::<Vec<_>>());
    }
}

async fn a_failure_delays_only_the_messages_of_its_key<DB: TestDatabase>(shop: Shop<DB>) {
    let begun = Instant::now();
    let broker = Broker::answering(move |message| {
        if &message.body[..] == b"a1" && begun.elapsed() < Duration::from_secs(2) {
            return Err(Failure::Temporary("no queue".to_owned()));
        }
        Ok(())
    });
    let ordered = |body: &str| message(body).ordered_by(&body[..1]);
    shop.enqueue(["a1", "a2", "b1", "b2"].map(ordered)).await;
    shop.enqueue([message("free")]).await;
    let relay = start(Relay::new(&shop.outbox, broker.clone()));
    shop.until_left(0).await;
    relay.stop().await;
    assert_eq!(broker.accepted()[3..], ["a1", "a2"]);
}

async fn a_dead_letter_delays_nothing<DB: TestDatabase>(shop: Shop<DB>) {
    let broker = Broker::answering(|message| {
        if &message.body[..] == b"a1" {
            return Err(Failure::Permanent("never".to_owned()));
        }
        Ok(())
    });
    shop.enqueue(["a1", "a2"].map(|body| message(body).ordered_by("a")))
        .await;
    let relay = start(Relay::new(&shop.outbox, broker.clone()));
    shop.until_left(1).await;
    relay.stop().await;
    assert_eq!(broker.accepted(), ["a2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn twenty_thousand_messages_of_one_key_block_no_other() {
    let shop = Shop::postgres().await;
    shop.enqueue([message("tea").ordered_by("a")]).await;
    shop
        .run("INSERT INTO outbox_messages (namespace, message_id, event_type, body, headers, ordering_key) SELECT namespace, message_id || n, event_type, body, headers, ordering_key FROM outbox_messages, generate_series(1, 20000) AS n")
        .await;
    shop.enqueue([message("free")]).await;
    let broker = Broker::new();
    let relay = start(Relay::new(&shop.outbox, broker.clone()));
    shop.until_left(20_001 - 20).await;
    assert!(broker.accepted()[..10].contains(&"free".to_owned()));
    relay.stop().await;
}

/// Two relays that lease messages of each other's keys would wait for each other.
#[tokio::test]
async fn a_message_that_another_relay_has_locked_is_not_waited_for() {
    let shop = Shop::postgres().await;
    let ordered = |body: &str| message(body).ordered_by(&body[..1]);
    shop.enqueue(["a1", "a2", "b1"].map(ordered)).await;
    let mut other = shop.pool.begin().await.unwrap();
    let first = "SELECT FROM outbox_messages ORDER BY id LIMIT 1 FOR UPDATE";
    sqlx::raw_sql(first).execute(&mut *other).await.unwrap();

    let broker = Broker::new();
    let relay = start(Relay::new(&shop.outbox, broker.clone()));
    shop.until_left(2).await;
    assert_eq!(broker.accepted(), ["b1"]);
    other.commit().await.unwrap();
    shop.until_left(0).await;
    relay.stop().await;
    assert_eq!(broker.accepted(), ["b1", "a1", "a2"]);
}
