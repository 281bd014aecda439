//! Users, limits and queues that an operator has set up.

use std::{convert::identity, time::Duration};

use idempotent_runtime::messages::{MessageBusSettings, RabbitMqSubscription};
use idempotent_tests::{log::Log, rabbitmq::RabbitServer, wait::eventually};
use lapin::{
    options::{BasicGetOptions, BasicRejectOptions, QueueDeclareOptions},
    types::{AMQPValue, FieldTable},
};
use sqlx::Sqlite;

use super::exchange::{TestExchange, text};
use crate::{
    broker::{Broker as _, Running, assert_rejected},
    payments::{Payments, paid, settings},
};

async fn create_queue(
    exchange: &TestExchange,
    name: &str,
    options: QueueDeclareOptions,
    pairs: impl IntoIterator<Item = (&str, AMQPValue)>,
) {
    let mut arguments = FieldTable::default();
    for (name, value) in pairs {
        arguments.insert(name.into(), value);
    }
    let name = exchange.queue(name).into();
    let declared = exchange.channel().queue_declare(name, options, arguments);
    declared.await.unwrap();
}

#[tokio::test]
async fn an_address_that_cannot_be_used_is_rejected() {
    let mut exchange = TestExchange::new().await;
    let (url, server) = (exchange.url(), exchange.server.as_ref().unwrap());
    server.evaluate(
        r#"rabbit_vhost:add(<<"small">>, <<"test">>),
        rabbit_auth_backend_internal:set_permissions(<<"guest">>, <<"small">>, <<".*">>, <<".*">>, <<".*">>, <<"test">>),
        rabbit_vhost_limit:parse_set(<<"small">>, "{\"max-queues\": 2}", <<"test">>)."#,
    );
    let producer = server.url_with_permissions("producer", [".*", ".*", "^$"]);
    for (url, parts) in [
        (
            url.replace("guest@", "wrong@"),
            ["ACCESS_REFUSED", "password"],
        ),
        (format!("{url}/missing"), ["NOT_ALLOWED", "virtual host"]),
        (
            format!("{url}/small"),
            ["PRECONDITION_FAILED", "queue limit"],
        ),
        (producer, ["ACCESS_REFUSED", "permission"]),
    ] {
        assert_rejected(exchange.source_at(&url, "billing"), &parts).await;
    }
}

/// Without the queue for retries, a failed message would run again at once, for ever.
#[tokio::test]
async fn a_user_who_cannot_create_queues_needs_all_of_them() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1)).await;
    exchange.create_queues("billing", consumer).await;
    let user = exchange.server.as_ref().unwrap().url_of_a_user();
    let consumer = payments.consumer("billing", settings(1)).await;
    let running = Running::start(exchange.source_at(&user, "billing"), consumer);
    exchange
        .publish("one", r#"{"item": "tea", "fails": 2}"#)
        .await;
    payments.until_handled(1).await;
    running.end().await;

    let in_order = exchange.source_at(&user, "billing").in_order();
    assert_rejected(in_order, &["single active consumer", "permission"]).await;

    exchange.delete("billing.retry.2").await;
    let parts = ["billing.retry.2", "permission"];
    assert_rejected(exchange.source_at(&user, "billing"), &parts).await;
}

/// The operator has created the queues for five retries, which was the default of earlier versions.
#[tokio::test]
async fn more_retries_need_no_further_queues() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let consumer = payments
        .consumer("billing", settings(1).retry_limit(5))
        .await;
    exchange.create_queues("billing", consumer).await;
    let server = exchange.server.clone().unwrap();
    let user = server.url_with_permissions("patient", ["^$", ".*", ".*"]);
    let moment = Duration::from_millis(1);
    let settings = MessageBusSettings::default().min_backoff(moment);
    let consumer = payments
        .consumer("billing", settings.max_backoff(moment))
        .await;
    let running = Running::start(exchange.source_at(&user, "billing"), consumer);
    exchange
        .publish("one", r#"{"item": "tea", "fails": 20}"#)
        .await;
    payments.until_handled(1).await;
    running.end().await;
}

/// For example, the directory of users is down, or a restarted broker has no users yet.
#[tokio::test]
async fn a_consumer_that_has_started_outlasts_a_rejection() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let (log, _guard) = Log::begin();
    let server = exchange.server.clone().unwrap();
    let url = server.url_with_permissions("changing", [".*"; 3]);
    let consumer = payments.consumer("billing", settings(1)).await;
    let running = Running::start(exchange.source_at(&url, "billing"), consumer);
    exchange.publish("one", &paid("tea")).await;
    payments.until_handled(1).await;
    server.evaluate(r#"rabbit_auth_backend_internal:clear_password(<<"changing">>, <<"test">>)."#);
    exchange.delete("billing").await;
    eventually("the login is rejected", async || {
        log.with("tries again")
            .iter()
            .filter(|line| line.contains("ACCESS_REFUSED"))
            .count()
            >= 2
    })
    .await;
    server.evaluate(
        r#"rabbit_auth_backend_internal:change_password(<<"changing">>, <<"changing">>, <<"test">>)."#,
    );
    exchange.publish("two", &paid("cake")).await;
    payments.until_handled(2).await;
    running.end().await;
}

#[tokio::test]
async fn a_queue_that_could_lose_messages_is_rejected() {
    let durable = QueueDeclareOptions::durable();
    let expires = Some(("x-expires", AMQPValue::LongInt(600_000)));
    for (queue, options, argument, reason) in [
        ("billing", QueueDeclareOptions::default(), None, "'durable'"),
        ("billing", durable.auto_delete(), None, "'auto_delete'"),
        ("billing", durable, expires, "'x-expires'"),
        (
            "billing",
            durable,
            Some(("x-queue-type", text("stream"))),
            "'stream'",
        ),
        ("billing.retry.1", durable, None, "billing.retry.1"),
    ] {
        let mut exchange = TestExchange::new().await;
        create_queue(&exchange, queue, options, argument).await;
        assert_rejected(exchange.source("billing"), &[reason, "delete it"]).await;
    }
}

#[tokio::test]
async fn a_foreign_queue_that_could_drop_a_message_is_rejected() {
    let quorum = || ("x-queue-type", text("quorum"));
    let number = |name, value| (name, AMQPValue::LongInt(value));
    for (queue, arguments) in [
        ("billing", vec![quorum(), number("x-delivery-limit", 5)]),
        // RabbitMQ 4 has a delivery limit by default.
        ("billing", vec![quorum()]),
        ("billing", vec![number("x-message-ttl", 60_000)]),
        ("billing", vec![number("x-max-length", 1000)]),
        ("billing.dead", vec![quorum()]),
        ("billing.dead", vec![number("x-message-ttl", 60_000)]),
    ] {
        let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
        create_queue(&exchange, queue, QueueDeclareOptions::durable(), arguments).await;
        let parts = [&exchange.queue(queue), "delete it", "`externally_managed`"];
        assert_rejected(exchange.source("billing"), &parts).await;

        let (log, _guard) = Log::begin();
        let managed = exchange.source("billing").externally_managed();
        assert_starts(managed, &exchange, &payments).await;
        assert_eq!(log.with("WARN the queue"), [""; 0]);
    }
}

/// With this setting, RabbitMQ accepts the declaration of a classic queue for a quorum queue.
#[tokio::test]
async fn a_foreign_quorum_queue_is_rejected_although_the_checks_of_the_broker_are_relaxed() {
    let server = RabbitServer::start();
    server.evaluate("application:set_env(rabbit, quorum_relaxed_checks_on_redeclaration, true).");
    let mut exchange = TestExchange::at(&server.url()).await;
    let quorum = [("x-queue-type", text("quorum"))];
    create_queue(&exchange, "billing", QueueDeclareOptions::durable(), quorum).await;
    assert_rejected(exchange.source("billing"), &["`externally_managed`"]).await;
}

#[tokio::test]
async fn a_queue_that_the_library_has_created_with_other_options_is_accepted() {
    type Options = fn(RabbitMqSubscription) -> RabbitMqSubscription;
    let changes: [(Options, Options); 3] = [
        (RabbitMqSubscription::classic, identity),
        (identity, RabbitMqSubscription::classic),
        (RabbitMqSubscription::in_order, identity),
    ];
    for (before, after) in changes {
        let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
        let (log, _guard) = Log::begin();
        for options in [before, after] {
            assert_starts(options(exchange.source("billing")), &exchange, &payments).await;
        }
        assert_eq!(log.with("exists with other properties").len(), 1);
    }
}

#[tokio::test]
async fn a_foreign_queue_that_the_user_may_not_inspect_is_accepted() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let server = exchange.server.clone().unwrap();
    let url = server.url_with_permissions("blind", ["billing[.]", ".*", ".*"]);
    let quorum = [("x-queue-type", text("quorum"))];
    create_queue(&exchange, "billing", QueueDeclareOptions::durable(), quorum).await;
    assert_starts(exchange.source_at(&url, "billing"), &exchange, &payments).await;
}

async fn assert_starts(
    source: RabbitMqSubscription,
    exchange: &TestExchange,
    payments: &Payments<Sqlite>,
) {
    let before = payments.handled().await;
    let running = Running::start(source, payments.consumer("billing", settings(1)).await);
    exchange.publish(&before.to_string(), &paid("tea")).await;
    payments.until_handled(before + 1).await;
    running.end().await;
}

/// RabbitMQ 3 would deliver the message for ever, and RabbitMQ 4 would drop it.
#[tokio::test]
async fn an_existing_queue_needs_no_delivery_limit_and_no_dead_letter_exchange() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let quorum = Some(("x-queue-type", text("quorum")));
    create_queue(&exchange, "billing", QueueDeclareOptions::durable(), quorum).await;
    let consumer = payments.consumer("billing", settings(1)).await;
    let running = Running::start(exchange.source("billing").externally_managed(), consumer);
    exchange.until_consumed("billing").await;
    running.end().await;

    exchange.publish("one", &paid("tea")).await;
    for _ in 0..20 {
        eventually("the message is delivered", async || {
            let queue = exchange.queue("billing").into();
            let received = exchange
                .channel()
                .basic_get(queue, BasicGetOptions::default());
            let Some(message) = received.await.unwrap() else {
                return false;
            };
            let requeue = BasicRejectOptions { requeue: true };
            message.acker.reject(requeue).await.unwrap()
        })
        .await;
    }
    let consumer = payments.consumer("billing", settings(1)).await;
    let running = Running::start(exchange.source("billing").externally_managed(), consumer);
    let reason = &exchange.dead_letter().await.headers["x-idempotent-reason"];
    assert!(reason.contains("delivered 20 times"), "{reason}");
    running.end().await;
}

/// By default, a full queue drops its oldest message.
#[tokio::test]
async fn a_policy_with_a_maximum_length_drops_no_dead_letter() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let dead = exchange.queue("billing.dead");
    exchange.server.as_ref().unwrap().evaluate(&format!(
        r#"rabbit_policy:set(<<"/">>, <<"{dead}">>, <<"{dead}">>, [{{<<"max-length">>, 1}}], 0, <<"queues">>, <<"test">>)."#
    ));
    let consumer = payments.consumer("billing", settings(10)).await;
    let running = Running::start(exchange.source("billing"), consumer);
    for id in 0..4 {
        exchange
            .publish(&id.to_string(), r#"{"item": "tea", "rejects": true}"#)
            .await;
    }
    exchange.publish("last", &paid("cake")).await;
    payments.until_handled(1).await;
    for _ in 0..4 {
        exchange.dead_letter().await;
    }
    running.end().await;
}

#[tokio::test]
async fn a_classic_queue_cannot_be_in_order() {
    let rabbit = RabbitMqSubscription::new(TestExchange::UNREACHABLE, "billing").unwrap();
    assert_rejected(rabbit.classic().in_order(), &["`classic`"]).await;
}
