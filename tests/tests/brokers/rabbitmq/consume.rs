//! The properties of messages, the queues of a consumer, and memory alarms.

use std::time::Duration;

use idempotent_runtime::{
    ErrorKind,
    messages::{
        Failure, Message, MessageBusSettings, Publisher as _, RabbitMqPublisher,
        RabbitMqSubscription,
    },
};
use idempotent_tests::{log::Log, rabbitmq::RabbitServer, wait::eventually};
use lapin::{
    BasicProperties,
    options::{BasicGetOptions, BasicPublishOptions, BasicRejectOptions, QueueDeclareOptions},
    types::{AMQPValue, FieldArray, FieldTable},
};
use tokio::task::block_in_place;

use super::exchange::{TestExchange, header, headers, new_virtual_host, text};
use crate::{
    broker::{Broker as _, Running, new_message},
    payments::{PAID, Payments, paid, settings},
};

#[tokio::test]
async fn a_dead_letter_keeps_its_properties_and_the_types_of_its_headers() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(10)).await;
    let running = Running::start(exchange.source("billing"), consumer);
    let fails_five_times = r#"{"item": "tea", "fails": 5}"#;
    // The copy must not contain the last two properties, but the others.
    let properties = headers([("tenant", AMQPValue::LongInt(7))])
        .with_message_id("one".into())
        .with_priority(3)
        .with_user_id("guest".into())
        .with_expiration("60000".into());
    exchange.publish_with(properties, fails_five_times).await;
    let dead = exchange.receive("billing.dead").await;
    assert_eq!(header(&dead.properties, "x-idempotent-attempts"), "4");
    assert_eq!(*dead.properties.priority(), Some(3));
    let tenant = dead.properties.headers().as_ref().unwrap().inner()["tenant"].clone();
    assert_eq!(tenant, AMQPValue::LongInt(7));
    running.end().await;
}

/// RabbitMQ makes a dead letter when a queue is too long, for example. This message has no property
/// with its event type.
#[tokio::test]
async fn the_event_type_of_a_dead_letter_of_rabbitmq_is_found_in_its_history() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let running = Running::start(exchange.source("billing"), consumer);
    exchange.until_consumed("billing").await;
    let queue = exchange.queue("billing");
    let mut death = FieldTable::default();
    death.insert("queue".into(), text(&queue));
    death.insert("exchange".into(), text(exchange.name()));
    let keys = FieldArray::from(vec![text(PAID)]);
    death.insert("routing-keys".into(), AMQPValue::FieldArray(keys));
    let deaths = FieldArray::from(vec![AMQPValue::FieldTable(death)]);
    let moved = headers([("x-death", AMQPValue::FieldArray(deaths))]).with_message_id("one".into());
    let (options, body) = (BasicPublishOptions::default(), paid("tea"));
    let channel = exchange.channel();
    let sent = channel.basic_publish("".into(), queue.into(), options, body.as_bytes(), moved);
    sent.await.unwrap().await.unwrap();
    eventually("the message is handled", async || {
        payments.handled().await == 1
    })
    .await;
    running.end().await;
}

/// Other producers may use the property `type` for something else.
#[tokio::test]
async fn the_routing_key_names_the_event_if_the_type_is_unknown() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1)).await;
    let running = Running::start(exchange.source("billing"), consumer);
    let properties = BasicProperties::default().with_message_id("one".into());
    exchange
        .publish_with(properties.with_type("Dto.PaidV1".into()), &paid("tea"))
        .await;
    eventually("the message is handled", async || {
        payments.handled().await == 1
    })
    .await;
    running.end().await;
}

/// A message waits behind the first one of its retry queue. The backoffs here are 60 times as long
/// as the default ones, so that the messages stay in these queues.
#[tokio::test]
async fn only_similar_backoffs_share_a_retry_queue() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let settings = MessageBusSettings::default()
        .min_backoff(Duration::from_mins(1))
        .max_backoff(Duration::from_hours(5));
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(exchange.source("billing"), consumer);
    for failures in 0..20 {
        let failed = headers([("x-idempotent-attempts", text(&failures.to_string()))]);
        let failed = failed.with_message_id(failures.to_string().into());
        exchange.publish_with(failed, r#"{"fails": 99}"#).await;
    }
    for (number, messages) in [(1, 2), (2, 2), (3, 2), (4, 2), (5, 12)] {
        let queue = format!("billing.retry.{number}");
        eventually(&queue, async || {
            exchange.len(&queue).await == Some(messages)
        })
        .await;
    }
    running.end().await;
}

/// There is no space for the header that counts the failures.
#[tokio::test]
async fn a_message_whose_headers_are_full_is_a_dead_letter_without_them() {
    /// The maximum size of all headers.
    const FRAME: usize = 131_064;
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(10)).await;
    let running = Running::start(exchange.source("billing"), consumer);
    let full = headers([("x", text(&"x".repeat(FRAME - 100)))]).with_message_id("full".into());
    let fails = r#"{"item": "full", "fails": 9}"#;
    exchange.publish_with(full, fails).await;
    exchange.publish("next", &paid("next")).await;
    let dead = exchange.receive("billing.dead").await;
    assert_eq!(dead.data, fails.as_bytes());
    assert_eq!(
        dead.properties.message_id().as_ref().unwrap().as_str(),
        "full"
    );
    eventually("the next one is handled", async || {
        payments.handled().await == 1
    })
    .await;
    running.end().await;
}

/// An administrator may have created the queue with other options. A service can also ask for
/// classic queues.
#[tokio::test]
async fn existing_queues_are_used_as_they_are() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let rabbit = exchange.source("billing");
    let name = exchange.queue("billing").into();
    let options = QueueDeclareOptions::durable();
    let declared = exchange
        .channel()
        .queue_declare(name, options, FieldTable::default());
    declared.await.unwrap();
    for (rabbit, id) in [
        (rabbit, "one"),
        (exchange.source("classic").classic(), "two"),
    ] {
        let consumer = payments.consumer(id, settings(10)).await;
        let running = Running::start(rabbit.inbox_name(id), consumer);
        exchange
            .publish(id, &format!(r#"{{"item": "{id}", "fails": 2}}"#))
            .await;
        eventually("the message is handled", async || {
            payments.items().await.contains(&id.to_owned())
        })
        .await;
        running.end().await;
        assert_eq!(payments.calls.of(id).len(), 3);
        exchange.delete("billing").await;
    }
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
    let running = Running::start(exchange.source("billing"), consumer);
    eventually("the other messages are handled", async || {
        payments.handled().await == 20
    })
    .await;
    let publisher = RabbitMqPublisher::new(&server.url()).unwrap();
    let publisher = publisher
        .try_confirm_timeout(Duration::from_secs(1))
        .unwrap();
    eventually("the publisher reports an outage", async || {
        let outcome = publisher.publish(&[new_message("paid")]).await;
        matches!(outcome, Err(Failure::Outage { .. }))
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

#[test]
fn a_reserved_character_in_a_password_is_an_error_that_asks_for_percent_encoding() {
    for url in ["amqp://user:1#secret@host", "amqp://user:1/secret@host/%2f"] {
        let message = format!(
            "{:?}",
            RabbitMqSubscription::new(url, "billing").unwrap_err()
        );
        assert!(message.contains("percent-encoded"), "{message}");
        assert!(!message.contains("secret"), "{message}");
    }
}

#[tokio::test]
async fn an_invalid_name_ends_the_consumer_at_once() {
    let payments = Payments::new().await;
    let rabbit = |queue: &str| RabbitMqSubscription::new("amqp://127.0.0.1:1", queue).unwrap();
    for rabbit in [
        rabbit(""),
        rabbit("amq.queue"),
        rabbit(&"long".repeat(61)),
        rabbit("billing").bind("", "paid"),
        rabbit("billing").bind("events", "long".repeat(64)),
    ] {
        let consumer = payments
            .consumer("billing", MessageBusSettings::default())
            .await;
        let rejected = rabbit.run(consumer, std::future::pending::<()>()).await;
        assert_eq!(rejected.unwrap_err().kind(), ErrorKind::Configuration);
    }
}

#[tokio::test]
async fn without_a_routing_key_and_a_type_the_exchange_names_the_event() {
    let (log, _guard) = Log::begin();
    let url = new_virtual_host().await;
    let (exchange, payments) = (TestExchange::at(&url).await, Payments::new().await);
    let source = RabbitMqSubscription::new(&url, exchange.queue("billing")).unwrap();
    let consumer = payments.consumer("billing", settings(2)).await;
    let running = Running::start(source.inbox_name("billing").bind(PAID, ""), consumer);
    exchange.until_consumed("billing").await;
    let with_id = |id: &str| BasicProperties::default().with_message_id(id.into());
    for (properties, body) in [
        (
            with_id("one").with_type("refunded".into()),
            r#"{"item": "cake"}"#,
        ),
        (with_id("two"), r#"{"item": "tea", "fails": 2}"#),
    ] {
        let options = BasicPublishOptions::default();
        let sent = exchange.channel().basic_publish(
            PAID.into(),
            "".into(),
            options,
            body.as_bytes(),
            properties,
        );
        sent.await.unwrap().await.unwrap();
    }
    payments.until_handled(1).await;
    running.end().await;
    assert_eq!(payments.items().await, ["tea"]);
    assert_eq!(log.with("may receive nothing"), [""; 0]);
}

#[tokio::test]
async fn two_ids_in_a_header_that_are_not_utf8_do_not_become_one() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1)).await;
    let source = exchange
        .source("billing")
        .message_id(|message| message.header("id").map(str::to_owned));
    let running = Running::start(source, consumer);
    for id in [b"M\xfcller-1", b"M\xf6ller-1"] {
        let id = AMQPValue::LongString(id.as_slice().into());
        exchange
            .publish_with(headers([("id", id.clone())]), &paid("bad"))
            .await;
        let dead = exchange.dead_letter().await;
        assert_eq!(dead.raw.headers().as_ref().unwrap().inner()["id"], id);
    }
    for id in ["Müller-1", "Möller-1"] {
        exchange
            .publish_with(headers([("id", text(id))]), &paid("tea"))
            .await;
    }
    payments.until_handled(2).await;
    running.end().await;
    assert_eq!(payments.items().await, ["tea"; 2]);
}

/// RabbitMQ 4.3 adds this header to a redelivery. The test sets it too, for older versions.
#[tokio::test]
async fn the_count_of_acquisitions_is_no_header_of_the_producer() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let consumer = || payments.consumer("billing", settings(1));
    exchange.create_queues("billing", consumer().await).await;
    let message = Message::new("one", PAID, r#"{"item": "tea", "rejects": true}"#);
    exchange
        .send(&message.header("x-acquired-count", "1"))
        .await;
    let queue = exchange.queue("billing").into();
    let received = exchange
        .channel()
        .basic_get(queue, BasicGetOptions::default());
    let received = received.await.unwrap().unwrap();
    received
        .reject(BasicRejectOptions { requeue: true })
        .await
        .unwrap();

    let running = Running::start(exchange.source("billing"), consumer().await);
    let dead = exchange.dead_letter().await;
    running.end().await;
    let headers = dead.raw.headers().as_ref().unwrap();
    assert!(!headers.contains_key("x-acquired-count"), "{headers:?}");
}
