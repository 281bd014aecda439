//! What a stream stores of a published message.

use std::{future::pending, slice, time::Duration};

use async_nats::jetstream::stream::Config;
use idempotent_runtime::messages::{
    Consumer, Delivery, Failure, Inbox, Message, NatsPublisher, Outbox, Publisher as _, Relay,
};
use idempotent_tests::{sqlite::SqliteFile, wait::eventually};
use tokio::select;

use super::TestStream;
use crate::{
    broker::{Broker as _, Running, is_temporary, new_message, publish},
    payments::{PAID, Paid, Payments, settings},
};

#[tokio::test]
async fn a_message_that_is_published_twice_is_stored_once() {
    let mut broker = TestStream::new().await;
    broker.bind("billing", PAID, None).await;
    let publisher = broker.publisher(broker.url(), Duration::MAX);
    let paid = new_message(PAID);
    for _ in 0..2 {
        assert_eq!(
            publisher.publish(slice::from_ref(&paid)).await,
            Ok(vec![Ok(())])
        );
    }
    assert_eq!(broker.len("billing").await, Some(1));
}

#[tokio::test]
async fn a_stream_stores_an_id_once_for_each_prefix_whatever_the_body() {
    let broker = TestStream::new().await;
    let config = Config {
        name: "regions".to_owned(),
        subjects: vec!["eu.>".to_owned(), "us.>".to_owned()],
        ..Config::default()
    };
    broker.jetstream.create_stream(config).await.unwrap();
    // A producer that builds a message again may give it a new timestamp.
    for (prefix, body, stored) in [("eu", "1", 1), ("us", "1", 2), ("us", "2", 2)] {
        let publisher = NatsPublisher::new(broker.url()).unwrap();
        let publisher = publisher.try_prefix(prefix).unwrap();
        let outcomes = publisher.publish(&[Message::new("17", PAID, body)]).await;
        assert_eq!(outcomes, Ok(vec![Ok(())]));
        assert_eq!(broker.len("regions").await, Some(stored), "{prefix} {body}");
    }
}

#[tokio::test]
async fn two_relays_do_not_split_their_events_between_two_prefixes() {
    let (broker, payments) = (TestStream::new().await, Payments::new().await);
    let config = Config {
        name: "regions".to_owned(),
        subjects: vec!["eu.>".to_owned(), "us.>".to_owned()],
        ..Config::default()
    };
    broker.jetstream.create_stream(config).await.unwrap();
    let outbox = payments.outbox().await;
    let mut transaction = payments.pool.begin().await.unwrap();
    let paid = new_message(PAID);
    outbox
        .publish_message(&mut transaction, &paid)
        .await
        .unwrap();
    transaction.commit().await.unwrap();

    let [eu, us] = ["eu", "us"].map(|prefix| {
        let publisher = NatsPublisher::new(broker.url()).unwrap();
        Relay::new(&outbox, publisher.try_prefix(prefix).unwrap())
    });
    // Each relay would publish a last batch.
    tokio::join!(eu.run(async {}), us.run(async {}));
    assert_eq!(broker.len("regions").await, Some(0));
}

#[tokio::test]
async fn a_rejected_message_is_not_confirmed_as_a_duplicate() {
    let mut broker = TestStream::new().await;
    broker.bind("small", PAID, Some(1)).await;
    let publisher = broker.publisher(broker.url(), Duration::MAX);
    assert_eq!(publish(&publisher, [PAID]).await, [Ok(())]);
    let second = [new_message(PAID)];
    for _ in 0..2 {
        assert!(is_temporary(&publisher.publish(&second).await.unwrap()[0]));
    }
}

#[tokio::test]
async fn a_message_that_nats_cannot_carry_unchanged_fails_permanently() {
    let mut broker = TestStream::new().await;
    broker.bind("billing", ">", None).await;
    let publisher = broker.publisher(broker.url(), Duration::from_secs(10));
    for message in [
        Message::new("", PAID, "{}"),
        Message::new("one ", PAID, "{}"),
        new_message("two words"),
        new_message("order.*"),
        new_message(PAID).header("a:b", "c"),
        new_message(PAID).header("a", "b\r\nNats-Rollup: all"),
        new_message(PAID).header("Nats-Msg-Id", "other"),
        new_message(PAID).header("x-idempotent-id", "other"),
        new_message(PAID).header("large", "x".repeat(56 << 10)),
        Message::new("large", PAID, " ".repeat((1 << 20) - (8 << 10))),
    ] {
        let outcomes = publisher
            .publish(&[message, new_message(PAID)])
            .await
            .unwrap();
        assert!(
            matches!(&*outcomes, [Err(Failure::Permanent { .. }), Ok(())]),
            "{outcomes:?}"
        );
    }
}

/// A subscriber that is no stream receives the first event, and never confirms it.
#[tokio::test]
async fn a_missing_confirmation_delays_no_other_ordering_key() {
    let mut broker = TestStream::new().await;
    broker.bind("billing", PAID, None).await;
    let client = broker.jetstream.client();
    let subject = format!("{}.slow", broker.name());
    let _subscriber = client.subscribe(subject).await.unwrap();
    client.flush().await.unwrap();

    let file = SqliteFile::new();
    let pool = file.pool();
    Outbox::migrate(&pool).await.unwrap();
    let outbox = Outbox::new(pool.clone(), "shop").await.unwrap();
    let mut transaction = pool.begin().await.unwrap();
    for event_type in ["slow"].into_iter().chain([PAID; 20]) {
        let message = new_message(event_type).ordered_by(event_type);
        outbox
            .publish_message(&mut transaction, &message)
            .await
            .unwrap();
    }
    transaction.commit().await.unwrap();

    let relay = Relay::new(&outbox, broker.publisher(broker.url(), Duration::MAX));
    let others = eventually("the other events arrive", async || {
        broker.len("billing").await == Some(20)
    });
    select! {
        () = relay.run(pending::<()>()) => {}
        () = others => {}
    }
    let stats = outbox.stats().await.unwrap();
    assert_eq!(stats.stuck, 0, "the first event still waits for NATS");
}

#[tokio::test]
async fn the_largest_event_has_room_for_its_retries_and_its_dead_letter() {
    let (mut broker, payments) = (TestStream::new().await, Payments::new().await);
    let inbox = Inbox::new(payments.pool.clone(), "billing").await.unwrap();
    // This is the longest reason that a dead letter keeps.
    let fail = async |_: Delivery<Paid>, _| Err(Failure::temporary("\u{1f375}".repeat(1000)));
    let consumer = Consumer::new(inbox, settings(1)).unwrap().on(fail);
    let running = Running::start(broker.source("billing"), consumer);
    broker.until_consumed("billing").await;
    let publisher = broker.publisher(broker.url(), Duration::MAX);
    for message in [
        Message::new("body", PAID, " ".repeat((1 << 20) - (8 << 10) - 130) + "{}"),
        Message::new("header", PAID, "{}").header("large", "x".repeat((56 << 10) - 130)),
    ] {
        assert_eq!(
            publisher.publish(slice::from_ref(&message)).await,
            Ok(vec![Ok(())])
        );
        let dead = broker.dead_letter().await;
        assert_eq!(dead.data, message.body);
        assert_eq!(dead.headers["x-idempotent-attempts"], "4");
    }
    running.end().await;
}
