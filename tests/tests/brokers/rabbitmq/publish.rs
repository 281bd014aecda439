//! When a message counts as published, and the failures of queues and exchanges.

use std::time::Duration;

use idempotent_runtime::messages::{Failure, Message, Publisher as _, RabbitMqPublisher};
use idempotent_tests::wait::eventually;
use lapin::{
    ExchangeKind,
    options::{ExchangeDeclareOptions, ExchangeDeleteOptions},
    types::FieldTable,
};

use super::exchange::TestExchange;
use crate::broker::{Broker as _, is_temporary, new_message, publish};

fn publisher(exchange: &TestExchange, url: &str) -> RabbitMqPublisher {
    let publisher = RabbitMqPublisher::new(url).unwrap();
    publisher.try_exchange(exchange.name()).unwrap()
}

#[tokio::test]
async fn a_message_is_published_when_a_queue_has_stored_it() {
    let mut exchange = TestExchange::new().await;
    // An address can end with a slash.
    let publisher = publisher(&exchange, &format!("{}/", exchange.url()));
    let publisher = publisher.try_confirm_timeout(Duration::MAX).unwrap();
    let [Err(Failure::Temporary { reason, .. })] = &*publish(&publisher, ["paid"]).await else {
        panic!("no queue receives the message");
    };
    assert!(
        reason.contains("`paid`") && reason.contains(exchange.name()),
        "{reason}"
    );

    exchange.bind("billing", "paid", None).await;
    let paid = new_message("paid");
    assert_eq!(
        publisher.publish(std::slice::from_ref(&paid)).await,
        Ok(vec![Ok(())])
    );
    assert_eq!(exchange.receive("billing").await.data, b"{}");
}

/// An administrator can add the permission later.
#[tokio::test]
async fn a_message_without_permission_is_a_temporary_failure() {
    let exchange = TestExchange::new().await;
    let name = format!("{}.internal", exchange.name());
    let options = ExchangeDeclareOptions {
        internal: true,
        auto_delete: true,
        ..Default::default()
    };
    let (channel, none) = (exchange.channel(), FieldTable::default());
    let declared =
        channel.exchange_declare(name.as_str().into(), ExchangeKind::Topic, options, none);
    declared.await.unwrap();
    let publisher = RabbitMqPublisher::new(exchange.url())
        .unwrap()
        .try_exchange(&name)
        .unwrap();
    let outcomes = publish(&publisher, ["paid", "paid"]).await;
    assert!(outcomes.iter().all(is_temporary), "{outcomes:?}");
    let deleted = channel.exchange_delete(name.as_str().into(), ExchangeDeleteOptions::default());
    deleted.await.unwrap();
}

/// For example, most replicas of the queue are down.
#[tokio::test]
async fn a_queue_without_confirmations_does_not_delay_others() {
    let mut exchange = TestExchange::new().await;
    exchange.bind("stuck", "few", None).await;
    exchange.bind("billing", "paid", None).await;
    let publisher = publisher(&exchange, exchange.url())
        .try_confirm_timeout(Duration::from_secs(5))
        .unwrap();
    assert_eq!(publish(&publisher, ["few"]).await, [Ok(())]);
    exchange
        .server
        .as_ref()
        .unwrap()
        .suspend(&exchange.queue("stuck"));
    eventually("the queue stores nothing", async || {
        is_temporary(&publish(&publisher, ["few"]).await[0])
    })
    .await;
    let outcomes = publish(&publisher, ["few", "paid"]).await;
    assert!(
        is_temporary(&outcomes[0]) && outcomes[1].is_ok(),
        "{outcomes:?}"
    );
}

#[tokio::test]
async fn an_ipv6_address_is_not_replaced_by_localhost() {
    let exchange = TestExchange::new().await;
    let publisher = publisher(&exchange, "amqp://guest:guest@[::1]:1");
    match publisher.publish(&[new_message("paid")]).await {
        Err(Failure::Outage { reason, .. }) => assert!(reason.contains("refused"), "{reason}"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_message_without_an_id_fails_permanently() {
    let publisher = RabbitMqPublisher::new(TestExchange::UNREACHABLE).unwrap();
    let nameless = Message::new("", "paid", "{}");
    let rejected = publisher.publish(&[nameless]).await;
    assert!(
        matches!(rejected, Err(Failure::Permanent { .. })),
        "{rejected:?}"
    );
}

#[test]
fn an_invalid_option_is_reported_before_the_first_connection() {
    let publisher = || RabbitMqPublisher::new("amqp://127.0.0.1:1").unwrap();
    for (name, result) in [
        ("255 bytes", publisher().try_exchange(&"x".repeat(256))),
        (
            "confirm_timeout",
            publisher().try_confirm_timeout(Duration::ZERO),
        ),
    ] {
        let error = result.unwrap_err();
        assert!(error.to_string().contains(name), "{error}");
    }
}
