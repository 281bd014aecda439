//! The queues that an earlier version has created, and the deliveries that it has counted.

use std::collections::BTreeMap;

use lapin::{
    options::{BasicGetOptions, BasicRejectOptions, QueueDeclareOptions},
    types::{AMQPValue, FieldTable},
};
use serde_json::Value;

use super::exchange::{TestExchange, header, headers, text};
use crate::{
    broker::{Broker as _, Running},
    payments::{PAID, Payments, paid, settings},
};

/// With other arguments, a new version would refuse to use the existing retry queues.
#[tokio::test]
async fn queues_have_the_names_and_arguments_of_the_fixture() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    for (name, source) in [
        ("billing", exchange.source("billing")),
        ("classic", exchange.source("classic").classic()),
        ("ordered", exchange.source("ordered").in_order()),
    ] {
        let running = Running::start(source, payments.consumer(name, settings(1)).await);
        exchange.until_consumed(name).await;
        running.end().await;
    }

    let json = include_str!("../fixtures/1/rabbitmq_queues.json").replace("shop", exchange.name());
    let queues: BTreeMap<String, BTreeMap<String, Value>> = serde_json::from_str(&json).unwrap();
    for (queue, fixture) in queues {
        let mut arguments = FieldTable::default();
        for (name, value) in fixture {
            let value = match value {
                Value::String(string) => text(&string),
                Value::Bool(flag) => AMQPValue::Boolean(flag),
                number => AMQPValue::LongInt(serde_json::from_value(number).unwrap()),
            };
            arguments.insert(name.into(), value);
        }
        // The first declaration fails if the queue is missing, the second if its arguments differ.
        let (channel, durable) = (exchange.channel(), QueueDeclareOptions::durable());
        for options in [durable.passive(), durable] {
            let declared = channel.queue_declare(queue.as_str().into(), options, arguments.clone());
            declared.await.unwrap();
        }
    }
}

/// A classic queue does not count deliveries, so the consumer writes the count into a copy.
#[tokio::test]
async fn the_stored_count_of_deliveries_is_continued() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    exchange.bind("billing", PAID, None).await;
    let stored = headers([("x-idempotent-deliveries", AMQPValue::LongInt(19))]);
    exchange
        .publish_with(stored.with_message_id("one".into()), &paid("tea"))
        .await;
    // One more delivery gets no acknowledgement.
    let queue = exchange.queue("billing").into();
    let delivery = exchange
        .channel()
        .basic_get(queue, BasicGetOptions::default());
    let delivery = delivery.await.unwrap().unwrap();
    delivery
        .reject(BasicRejectOptions { requeue: true })
        .await
        .unwrap();

    let consumer = payments.consumer("billing", settings(1)).await;
    let running = Running::start(exchange.source("billing").classic(), consumer);
    exchange.until_consumed("billing").await;
    let dead = exchange.receive("billing.dead").await;
    let reason = header(&dead.properties, "x-idempotent-reason");
    assert!(reason.contains("delivered 20 times"), "{reason}");
    running.end().await;
}
