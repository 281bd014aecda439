//! Messages are handled once, delivered again after a failure, or become dead letters.

use std::time::Duration;

use idempotent_runtime::MessageBusSettings;
use idempotent_tests::{postgres::PostgresDatabase, wait::eventually};
use lapin::{
    BasicProperties,
    options::{BasicPublishOptions, QueueDeclareOptions},
    types::{AMQPValue, FieldArray, FieldTable},
};
use tokio::time::{Instant, sleep};

use crate::{
    exchange::{PAID, Running, TestExchange, header},
    payments::{Paid, Payments, paid},
};

const SHORT: Duration = Duration::from_millis(100);

/// Three retries, after at most 100, 200 and 400 ms.
fn settings(prefetch: u16) -> MessageBusSettings {
    let settings = MessageBusSettings::default().prefetch(prefetch);
    settings.retry_limit(3).retry_min_interval(SHORT)
}

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

fn headers<const N: usize>(headers: [(&str, AMQPValue); N]) -> BasicProperties {
    let mut table = FieldTable::default();
    for (name, value) in headers {
        table.insert(name.into(), value);
    }
    BasicProperties::default().with_headers(table)
}

#[tokio::test]
async fn each_consumer_group_handles_a_message_once() {
    let database = PostgresDatabase::new().await;
    let (mut exchange, payments) = (
        TestExchange::new().await,
        Payments::on(database.pool(30)).await,
    );
    let mut running = Vec::new();
    for name in ["billing", "billing", "mail"] {
        let consumer = payments.consumer(name, MessageBusSettings::default()).await;
        running.push(Running::start(exchange.rabbit(name), consumer));
        exchange.until_consumed(name).await;
    }
    let slow = r#"{"item": "tea", "takes": 200}"#;
    for id in ["one", "one", "two", "two", "one", "two"] {
        exchange.publish(id, slow).await;
    }
    eventually("all messages are acknowledged", async || {
        payments.handled().await == 4
            && exchange.len("billing").await == Some(0)
            && exchange.len("mail").await == Some(0)
    })
    .await;
    for running in running {
        running.end().await;
    }
    assert_eq!(exchange.len("billing").await, Some(0));
    assert_eq!(exchange.len("billing.dead").await, Some(0));
    assert_eq!(payments.calls.of("tea").len(), 4, "a handler ran again");
    assert_eq!(payments.items().await.len(), 4);
}

#[tokio::test]
async fn a_message_that_always_fails_does_not_delay_others() {
    for prefetch in [1, 10] {
        let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
        let consumer = payments.consumer("billing", settings(prefetch)).await;
        let running = Running::start(exchange.rabbit("billing"), consumer);
        let poison = Paid {
            item: "poison".to_owned(),
            fails: usize::MAX,
            ..Paid::default()
        };
        exchange.publish("poison", &poison.json()).await;
        eventually("the handler has failed", async || {
            !payments.calls.of("poison").is_empty()
        })
        .await;
        let start = Instant::now();
        for n in 0..20 {
            exchange
                .publish(&n.to_string(), &paid(&n.to_string()))
                .await;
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

        let dead = exchange.receive("billing.dead").await;
        assert_eq!(dead.data, poison.json().as_bytes());
        let properties = &dead.properties;
        assert_eq!(properties.message_id().as_ref().unwrap().as_str(), "poison");
        let reason = header(properties, "x-idempotent-reason");
        assert!(reason.starts_with("failure 4 of"), "{reason}");
        assert_eq!(header(properties, "x-idempotent-attempts"), "4");
        assert_eq!(header(properties, "x-idempotent-exchange"), exchange.name());
        assert_eq!(header(properties, "x-idempotent-routing-key"), PAID);
        assert_eq!(
            *properties.expiration(),
            None,
            "the dead letter would expire"
        );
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

#[tokio::test]
async fn a_message_with_a_permanent_failure_is_a_dead_letter_at_once() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(10)).await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
    let with_id = || BasicProperties::default().with_message_id("one".into());
    let correlated = BasicProperties::default().with_correlation_id("shared".into());
    for (properties, body, reason) in [
        (
            with_id(),
            r#"{"item": "tea", "refuses": true}"#,
            "nobody ordered this",
        ),
        (with_id(), "{no JSON", "not a valid event `paid`"),
        (correlated, r#"{"item": "tea"}"#, "the message id is empty"),
    ] {
        exchange.publish_with(properties, body).await;
        let dead = exchange.receive("billing.dead").await;
        assert_eq!(dead.data, body.as_bytes());
        let found = header(&dead.properties, "x-idempotent-reason");
        assert!(found.contains(reason), "{found}");
        assert_eq!(header(&dead.properties, "x-idempotent-attempts"), "1");
    }
    running.end().await;
    assert_eq!(payments.calls.of("tea").len(), 1);
    assert_eq!(
        (payments.items().await.len(), payments.handled().await),
        (0, 0)
    );
}

#[tokio::test]
async fn a_dead_letter_that_is_moved_back_to_the_queue_has_all_its_retries_again() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(10)).await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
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
    exchange
        .publish_with(dead.properties.clone(), fails_five_times)
        .await;
    eventually("the message is handled", async || {
        payments.handled().await == 1
    })
    .await;
    running.end().await;
    assert_eq!(payments.calls.of("tea").len(), 6);
    assert_eq!(payments.items().await, ["tea"]);
}

/// RabbitMQ makes a dead letter when a queue is too long, for example. This message has no property
/// with its event type.
#[tokio::test]
async fn the_event_type_of_a_dead_letter_of_rabbitmq_is_found_in_its_history() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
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
    let running = Running::start(exchange.rabbit("billing"), consumer);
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

#[tokio::test]
async fn a_function_can_read_the_message_id_from_a_header() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1)).await;
    let rabbit = exchange.rabbit("billing").message_id(|delivery| {
        let headers = delivery.properties.headers().as_ref()?;
        assert!(
            headers.inner().get("broken").is_none(),
            "a function that panics returns no id"
        );
        Some(headers.inner().get("x-id")?.as_long_string()?.to_string())
    });
    let running = Running::start(rabbit, consumer);
    exchange
        .publish_with(headers([("broken", text("yes"))]), &paid("broken"))
        .await;
    for (id, item) in [("one", "a"), ("one", "a"), ("two", "b")] {
        exchange
            .publish_with(headers([("x-id", text(id))]), &paid(item))
            .await;
    }
    let dead = exchange.receive("billing.dead").await;
    assert_eq!(dead.data, paid("broken").as_bytes());
    eventually("the other messages are handled", async || {
        payments.handled().await == 2
    })
    .await;
    running.end().await;
    assert_eq!(payments.items().await, ["a", "b"]);
}

/// There is no space for the header that counts the failures.
#[tokio::test]
async fn a_message_whose_headers_are_full_is_a_dead_letter_without_them() {
    /// The maximum size of all headers.
    const FRAME: usize = 131_064;
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(10)).await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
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

/// For example, a connection pooler ends the connection when a statement is too large.
#[tokio::test]
async fn a_message_that_always_ends_the_database_connection_is_a_dead_letter() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let settings = MessageBusSettings::default().retry_limit(0);
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
    exchange
        .publish("one", r#"{"item": "tea", "breaks": true}"#)
        .await;
    let dead = exchange.receive("billing.dead").await;
    assert_eq!(header(&dead.properties, "x-idempotent-attempts"), "1");
    running.end().await;
    assert_eq!(payments.calls.of("tea").len(), 5);
    assert_eq!(payments.items().await.len(), 0);
}

#[tokio::test]
async fn a_consumer_leaves_one_database_connection_to_others() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let connections = payments.pool.options().get_max_connections();
    let settings = MessageBusSettings::default().prefetch(100);
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(exchange.rabbit("billing"), consumer);
    exchange.until_consumed("billing").await;
    exchange
        .publish("slow", r#"{"item": "slow", "takes": 4000}"#)
        .await;
    for n in 0..connections {
        exchange.publish(&n.to_string(), &paid("tea")).await;
    }
    eventually("the first handler is running", async || {
        !payments.calls.of("slow").is_empty()
    })
    .await;
    assert_eq!(exchange.len("billing").await, Some(2));
    running.end().await;
}

/// An administrator may have created the queue with other options. A service can also ask for
/// classic queues.
#[tokio::test]
async fn existing_queues_are_used_as_they_are() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let rabbit = exchange.rabbit("billing");
    let name = exchange.queue("billing").into();
    let options = QueueDeclareOptions::durable();
    let declared = exchange
        .channel()
        .queue_declare(name, options, FieldTable::default());
    declared.await.unwrap();
    for (rabbit, id) in [
        (rabbit, "one"),
        (exchange.rabbit("classic").classic(), "two"),
    ] {
        let consumer = payments.consumer(id, settings(10)).await;
        let running = Running::start(rabbit, consumer);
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

/// Without the queue for retries, a failed message would run again at once, for ever.
#[tokio::test]
async fn nothing_is_consumed_while_a_queue_is_missing_that_the_user_cannot_create() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let settings = || MessageBusSettings::default().retry_min_interval(Duration::from_millis(50));
    let before = payments
        .consumer("billing", settings().retry_limit(1))
        .await;
    exchange.create_queues("billing", before).await;
    let user = exchange.server.as_ref().unwrap().url_of_a_user();
    let consumer = payments
        .consumer("billing", settings().retry_limit(2))
        .await;
    let running = Running::start(exchange.rabbit_at(&user, "billing"), consumer);
    exchange
        .publish("one", r#"{"item": "tea", "fails": 2}"#)
        .await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(payments.calls.of("tea").len(), 0);

    let (name, options) = (
        exchange.queue("billing.retry.2"),
        QueueDeclareOptions::durable(),
    );
    let mut arguments = FieldTable::default();
    arguments.insert("x-dead-letter-exchange".into(), text(""));
    arguments.insert(
        "x-dead-letter-routing-key".into(),
        text(&exchange.queue("billing")),
    );
    let created = exchange
        .channel()
        .queue_declare(name.into(), options, arguments);
    created.await.unwrap();
    eventually("the message is handled", async || {
        payments.handled().await == 1
    })
    .await;
    running.end().await;
    assert_eq!(payments.calls.of("tea").len(), 3);
}
