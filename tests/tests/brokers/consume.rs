//! Messages are handled once, delivered again after a failure, or become dead letters.

use std::{future::pending, slice, sync::mpsc, time::Duration};

use idempotent_runtime::messages::{
    Consumer, Delivery, Event, Inbox, Message, MessageBusSettings, Publisher as _,
};
use idempotent_tests::{
    http::{Runs, until},
    postgres::PostgresDatabase,
    wait::eventually,
};
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use crate::{
    broker::{Broker, Running, Source as _},
    payments::{PAID, Paid, Payments, SHORT, paid, settings},
};

on_each_broker! {
    a_producer_cannot_forge_the_event_type_with_headers
    an_id_header_that_another_producer_has_copied_hides_no_message
    an_id_header_that_another_producer_has_copied_is_no_id
    one_id_on_two_types_of_event_is_a_dead_letter
    each_consumer_group_handles_a_message_once
    a_message_that_always_fails_does_not_delay_others
    a_message_with_a_permanent_failure_is_a_dead_letter_at_once
    a_function_can_read_the_message_id_from_a_header
    a_retry_does_not_change_what_the_id_function_sees
    a_message_that_always_ends_the_database_connection_is_a_dead_letter
    a_consumer_leaves_one_database_connection_to_others
    a_dead_letter_that_is_moved_back_has_all_its_retries_again
    a_dead_letter_that_is_moved_back_again_after_a_month_has_no_second_effect
    headers_reach_the_handler_its_retries_and_the_dead_letter
    a_message_is_acknowledged_although_its_hook_hangs
}

async fn each_consumer_group_handles_a_message_once<B: Broker>() {
    let database = PostgresDatabase::new().await;
    let (mut broker, payments) = (B::new().await, Payments::on(database.pool(30)).await);
    let mut running = Vec::new();
    for name in ["billing", "billing", "mail"] {
        let consumer = payments.consumer(name, MessageBusSettings::default()).await;
        running.push(Running::start(broker.source(name), consumer));
        broker.until_consumed(name).await;
    }
    let slow = r#"{"item": "tea", "takes": 200}"#;
    for id in ["one", "one", "two", "two", "one", "two"] {
        broker.publish(id, slow).await;
    }
    eventually("all messages are acknowledged", async || {
        payments.handled().await == 4
            && broker.len("billing").await == Some(0)
            && broker.len("mail").await == Some(0)
    })
    .await;
    for running in running {
        running.end().await;
    }
    assert_eq!(broker.len("billing").await, Some(0));
    assert_eq!(broker.len("billing.dead").await, Some(0));
    assert_eq!(payments.calls.of("tea").len(), 4, "a handler ran again");
    assert_eq!(payments.items().await.len(), 4);
}

async fn a_message_that_always_fails_does_not_delay_others<B: Broker>() {
    for prefetch in [1, 10] {
        let (mut broker, payments) = (B::new().await, Payments::new().await);
        let consumer = payments.consumer("billing", settings(prefetch)).await;
        let running = Running::start(broker.source("billing"), consumer);
        let poison = Paid {
            item: "poison".to_owned(),
            fails: usize::MAX,
            ..Paid::default()
        };
        broker.publish("poison", &poison.json()).await;
        eventually("the handler has failed", async || {
            !payments.calls.of("poison").is_empty()
        })
        .await;
        let start = Instant::now();
        for n in 0..20 {
            broker.publish(&n.to_string(), &paid(&n.to_string())).await;
        }
        eventually("the other messages are handled", async || {
            payments.handled().await == 20
        })
        .await;
        let took = start.elapsed();
        assert!(
            took < Duration::from_secs(10),
            "{took:?}, prefetch {prefetch}"
        );

        let dead = broker.dead_letter().await;
        assert_eq!(dead.data, poison.json().as_bytes());
        assert_eq!(dead.id.as_deref(), Some("poison"));
        let reason = &dead.headers["x-idempotent-reason"];
        assert!(reason.starts_with("failure 4 of"), "{reason}");
        assert_eq!(dead.headers["x-idempotent-attempts"], "4");
        assert_eq!(dead.origin, broker.name());
        assert_eq!(dead.event_type, PAID);
        running.end().await;

        let calls = payments.calls.of("poison");
        assert_eq!(calls.len(), 4, "prefetch {prefetch}");
        for (retry, calls) in calls.windows(2).enumerate() {
            assert!(
                calls[1] - calls[0] >= SHORT * (1 << retry) / 2,
                "retry {retry}"
            );
        }
    }
}

async fn a_message_with_a_permanent_failure_is_a_dead_letter_at_once<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(10)).await;
    let running = Running::start(broker.source("billing"), consumer);
    for (id, body, reason) in [
        (
            "one",
            r#"{"item": "tea", "rejects": true}"#,
            "nobody ordered this",
        ),
        ("one", "{no JSON", "not a valid event `paid`"),
        ("", r#"{"item": "tea"}"#, "the message id is empty"),
    ] {
        broker.publish(id, body).await;
        let dead = broker.dead_letter().await;
        assert_eq!(dead.data, body.as_bytes());
        let found = &dead.headers["x-idempotent-reason"];
        assert!(found.contains(reason), "{found}");
        assert_eq!(dead.headers["x-idempotent-attempts"], "1");
    }
    running.end().await;
    assert_eq!(payments.calls.of("tea").len(), 1);
    assert_eq!(
        (payments.items().await.len(), payments.handled().await),
        (0, 0)
    );
}

async fn a_function_can_read_the_message_id_from_a_header<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1)).await;
    let source = broker.source("billing").message_id(|message| {
        assert!(
            message.header("broken").is_none(),
            "a function that panics returns no id"
        );
        message.header("x-id").map(str::to_owned)
    });
    let running = Running::start(source, consumer);
    broker
        .send(&Message::new("", PAID, paid("broken")).header("broken", "yes"))
        .await;
    for (id, item) in [("one", "a"), ("one", "a"), ("two", "b")] {
        broker
            .send(&Message::new("", PAID, paid(item)).header("x-id", id))
            .await;
    }
    let dead = broker.dead_letter().await;
    assert_eq!(dead.data, paid("broken").as_bytes());
    eventually("the other messages are handled", async || {
        payments.handled().await == 2
    })
    .await;
    running.end().await;
    assert_eq!(payments.items().await, ["a", "b"]);
}

async fn a_retry_does_not_change_what_the_id_function_sees<B: Broker>() {
    const BODY: &str = r#"{"item": "tea", "fails": 1}"#;
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1)).await;
    let source = broker.source("billing").message_id(|message| {
        assert_eq!(
            (message.id(), message.body()),
            (Some("one"), BODY.as_bytes())
        );
        assert!(message.subject().ends_with(PAID), "{message:?}");
        Some("own".to_owned())
    });
    let running = Running::start(source, consumer);
    broker.publish("one", BODY).await;
    payments.until_handled(1).await;
    running.end().await;
    assert_eq!(payments.calls.of("tea").len(), 2);
}

/// For example, a connection pooler ends the connection when a statement is too large.
async fn a_message_that_always_ends_the_database_connection_is_a_dead_letter<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let settings = MessageBusSettings::default().retry_limit(0);
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(broker.source("billing"), consumer);
    broker
        .publish("one", r#"{"item": "tea", "breaks": true}"#)
        .await;
    let dead = broker.dead_letter().await;
    assert_eq!(dead.headers["x-idempotent-attempts"], "1");
    running.end().await;
    assert_eq!(payments.calls.of("tea").len(), 5);
    assert_eq!(payments.items().await.len(), 0);
}

async fn a_consumer_leaves_one_database_connection_to_others<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let connections = payments.pool.options().get_max_connections();
    let settings = MessageBusSettings::default().prefetch(100);
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(broker.source("billing"), consumer);
    broker.until_consumed("billing").await;
    let gate = payments.gate.write().await;
    for n in 0..=connections {
        broker.publish(&n.to_string(), &paid("tea")).await;
    }
    eventually("the consumer has its messages", async || {
        !payments.calls.of("tea").is_empty() && broker.undelivered("billing").await <= Some(2)
    })
    .await;
    // The consumer has time to take too many.
    sleep(Duration::from_millis(500)).await;
    assert_eq!(broker.undelivered("billing").await, Some(2));
    drop(gate);
    running.end().await;
}

async fn a_dead_letter_that_is_moved_back_has_all_its_retries_again<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(10)).await;
    let running = Running::start(broker.source("billing"), consumer);
    broker
        .publish("one", r#"{"item": "tea", "fails": 5}"#)
        .await;
    let dead = broker.dead_letter().await;
    assert_eq!(dead.headers["x-idempotent-attempts"], "4");
    broker.move_back(&dead).await;
    payments.until_handled(1).await;
    running.end().await;
    assert_eq!(payments.calls.of("tea").len(), 6);
    assert_eq!(payments.items().await, ["tea"]);
}

/// NATS keeps a dead letter in its stream after somebody has published a copy of it.
async fn a_dead_letter_that_is_moved_back_again_after_a_month_has_no_second_effect<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1).retry_limit(1));
    let running = Running::start(broker.source("billing"), consumer.await);
    let mut dead_letters = Vec::new();
    // After the move, the cake needs a retry.
    for (item, fails) in [("tea", 2), ("cake", 3), ("milk", 2)] {
        let body = format!(r#"{{"item": "{item}", "fails": {fails}}}"#);
        broker.publish(item, &body).await;
        dead_letters.push(broker.dead_letter().await);
    }
    // The producer repeats the milk, so its dead letter is a duplicate at the first move.
    broker.publish("milk", &paid("milk")).await;
    payments.until_handled(1).await;

    for item in ["bread", "jam"] {
        for dead in &dead_letters {
            broker.move_back(dead).await;
        }
        broker.publish(item, &paid(item)).await;
        eventually("the messages are acknowledged", async || {
            payments.handled().await == 4
                && broker.len("billing").await == Some(0)
                && broker.len("billing.retry.1").await == Some(0)
        })
        .await;
        let pass_a_month = "UPDATE inbox_messages SET processed_at = processed_at - 30 * 86400000";
        sqlx::query(pass_a_month)
            .execute(&payments.pool)
            .await
            .unwrap();
        let inbox = Inbox::new(payments.pool.clone(), "billing").await.unwrap();
        assert_eq!(inbox.purge().await.unwrap(), 1, "only the {item} expires");
    }
    running.end().await;
    let items = ["bread", "cake", "jam", "milk", "tea"];
    assert_eq!(payments.items().await, items);
}

async fn headers_reach_the_handler_its_retries_and_the_dead_letter<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let (seen, messages) = mpsc::channel();
    let inbox = Inbox::new(payments.pool.clone(), "billing").await.unwrap();
    let consumer = Consumer::new(inbox, settings(1)).unwrap();
    let consumer = consumer.on(move |paid: Delivery<Paid>, _| {
        seen.send((paid.message.id, paid.message.headers)).unwrap();
        async { Err("a reason with\r\ntwo lines".into()) }
    });
    let running = Running::start(broker.source("billing"), consumer);
    broker.until_consumed("billing").await;
    let message = Message::new("one", PAID, "{}")
        .header("Tenant", "Zürich: 7")
        .header("empty", "")
        .header("traceparent", "00-4bf9-00f0-01");
    let publisher = broker.publisher(broker.url(), Duration::MAX);
    assert_eq!(
        publisher.publish(slice::from_ref(&message)).await,
        Ok(vec![Ok(())])
    );
    let dead = broker.dead_letter().await;
    running.end().await;
    assert!(dead.headers["x-idempotent-reason"].ends_with("two lines"));
    for (name, value) in &message.headers {
        assert_eq!(dead.headers[name], *value);
    }
    let messages: Vec<_> = messages.try_iter().collect();
    assert_eq!(messages, vec![(message.id, message.headers); 4]);
}

async fn a_producer_cannot_forge_the_event_type_with_headers<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1)).await;
    let running = Running::start(broker.source("billing"), consumer);
    let forged = Message::new("one", "viewed", paid("gold"))
        .header("x-idempotent-event-type", PAID)
        .header("x-idempotent-exchange", "shop")
        .header("x-idempotent-routing-key", PAID);
    broker.send(&forged).await;
    broker.publish("two", &paid("tea")).await;
    payments.until_handled(1).await;
    eventually("both are acknowledged", async || {
        broker.len("billing").await == Some(0)
    })
    .await;
    running.end().await;
    assert_eq!(payments.items().await, ["tea"]);
}

async fn an_id_header_that_another_producer_has_copied_hides_no_message<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1)).await;
    let running = Running::start(broker.source("billing"), consumer);
    for id in ["one", "two"] {
        let message = Message::new(id, PAID, paid(id)).header("x-idempotent-id", "earlier");
        broker.send(&message).await;
    }
    payments.until_handled(2).await;
    running.end().await;
}

async fn an_id_header_that_another_producer_has_copied_is_no_id<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1)).await;
    let source = broker.source("billing").message_id(|message| {
        let id = message.id().or_else(|| message.header("ce-id"));
        id.map(str::to_owned)
    });
    let running = Running::start(source, consumer);
    for id in ["one", "two", "three"] {
        let message = Message::new("", PAID, paid(id)).header("ce-id", id);
        broker
            .send(&message.header("x-idempotent-id", "earlier"))
            .await;
    }
    payments.until_handled(3).await;
    running.end().await;
}

#[derive(Deserialize)]
struct Placed;

impl Event for Placed {
    const TYPE: &'static str = "placed";
}

async fn one_id_on_two_types_of_event_is_a_dead_letter<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1)).await;
    let consumer = consumer.on(async |_: Delivery<Placed>, _| Ok(()));
    let running = Running::start(broker.source("billing"), consumer);
    broker.until_consumed("billing").await;
    let publisher = broker.publisher(broker.url(), Duration::from_secs(10));
    let placed = Message::new("17", Placed::TYPE, "null");
    for message in [
        placed.clone(),
        placed,
        Message::new("17", PAID, paid("tea")),
    ] {
        assert_eq!(publisher.publish(&[message]).await.unwrap(), [Ok(())]);
        payments.until_handled(1).await;
    }

    let dead = broker.dead_letter().await;
    assert_eq!((dead.id.as_deref(), &*dead.event_type), (Some("17"), PAID));
    let reason = &dead.headers["x-idempotent-reason"];
    assert!(reason.contains("`paid` from a `placed`"), "{reason}");
    running.end().await;
    assert_eq!(broker.len("billing.dead").await, Some(0));
    assert_eq!(payments.items().await, [""; 0]);
}

async fn a_message_is_acknowledged_although_its_hook_hangs<B: Broker>() {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let hooks = Runs::default();
    let inbox = Inbox::new(payments.pool.clone(), "billing").await.unwrap();
    let consumer = Consumer::new(inbox, settings(1)).unwrap().on({
        let hooks = hooks.clone();
        move |_: Delivery<Paid>, mut tx| {
            let hooks = hooks.clone();
            tx.after_commit(async move {
                let _ = hooks.add();
                pending::<()>().await;
            });
            async { Ok(()) }
        }
    });
    let running = Running::start(broker.source("billing"), consumer);
    for id in ["one", "one", "two"] {
        broker.publish(id, &paid("tea")).await;
    }
    payments.until_handled(2).await;
    until(|| hooks.count() >= 2).await;
    running.end().await;
    assert_eq!((hooks.count(), broker.len("billing").await), (2, Some(0)));
}
