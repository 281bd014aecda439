//! Servers, streams and durable consumers that an operator has set up.

use std::time::Duration;

use async_nats::jetstream::response::Response;
use futures_util::future::join_all;
use idempotent_runtime::messages::{NatsPublisher, NatsSubscription};
use idempotent_tests::{log::Log, nats::NatsServer};
use serde_json::{Value, json};

use super::TestStream;
use crate::{
    broker::{Broker as _, Running, assert_rejected, publish},
    payments::{PAID, Payments, paid, settings},
};

/// Sends a request to the API of JetStream.
async fn request(broker: &TestStream, subject: String, body: Value) {
    let response = broker.jetstream.request(subject, &body).await.unwrap();
    assert!(matches!(response, Response::<Value>::Ok(_)), "{response:?}");
}

fn merge(mut defaults: Value, changes: Value) -> Value {
    let Value::Object(changes) = changes else {
        panic!("{changes} is not an object");
    };
    defaults.as_object_mut().unwrap().extend(changes);
    defaults
}

/// A server with a stream. By default this is the stream of the events.
async fn with_stream(changes: Value) -> TestStream {
    let broker = TestStream::new().await;
    let config = merge(json!({"name": "shop", "subjects": ["shop.>"]}), changes);
    let subject = format!("STREAM.CREATE.{}", config["name"].as_str().unwrap());
    request(&broker, subject, config).await;
    broker
}

/// A server with the stream of the events, and the durable consumer of `billing`.
async fn with_durable(stream: Value, changes: Value) -> TestStream {
    let broker = with_stream(stream).await;
    let name = "billing@shop~#";
    let config =
        json!({"durable_name": name, "filter_subject": "shop.>", "ack_policy": "explicit"});
    let body = json!({"stream_name": "shop", "config": merge(config, changes)});
    request(
        &broker,
        format!("CONSUMER.DURABLE.CREATE.shop.{name}"),
        body,
    )
    .await;
    broker
}

/// One of the events needs a retry.
async fn assert_handles_events(mut broker: TestStream) {
    let payments = Payments::new().await;
    let consumer = payments.consumer("billing", settings(10)).await;
    let running = Running::start(broker.source("billing"), consumer);
    broker.until_consumed("billing").await;
    broker.publish("0", r#"{"item": "0", "fails": 1}"#).await;
    for n in 1..10 {
        broker.publish(&n.to_string(), &paid(&n.to_string())).await;
    }
    payments.until_handled(10).await;
    running.end().await;
}

#[tokio::test]
async fn each_retention_policy_works() {
    let (log, _guard) = Log::begin();
    for retention in ["limits", "workqueue", "interest"] {
        assert_handles_events(with_stream(json!({"retention": retention})).await).await;
        let warnings = log.with("retention policy `interest`").len();
        assert_eq!(warnings, usize::from(retention == "interest"));
    }
}

#[tokio::test]
async fn a_second_consumer_of_a_work_queue_is_rejected() {
    let mut broker = with_durable(json!({"retention": "workqueue"}), json!({})).await;
    let second = broker.source("shipping").inbox_name("billing");
    assert_rejected(second, &["10100", "`limits`"]).await;
}

#[tokio::test]
async fn limits_that_lose_no_message_work() {
    let stream = json!({"max_msgs": 100, "max_bytes": 100_000, "discard": "new"});
    let durable = json!({"max_batch": 1, "max_ack_pending": 2, "deliver_policy": "new"});
    assert_handles_events(with_durable(stream, durable).await).await;
}

#[tokio::test]
async fn a_stream_that_could_lose_messages_or_is_in_the_way_is_rejected() {
    let retry = json!({"name": "billing_retry", "subjects": ["idempotent.billing.retry"]});
    let dead = json!({"name": "billing_dead", "subjects": ["idempotent.billing.dead"]});
    let cases = [
        (json!({"storage": "memory"}), "`storage: file`"),
        (json!({"max_msgs": 5}), "`discard: new`"),
        (json!({"max_bytes": 5000}), "`discard: new`"),
        (
            json!({"max_msgs_per_subject": 1, "discard": "new"}),
            "`max_msgs_per_subject`",
        ),
        (json!({"no_ack": true}), "`no_ack`"),
        (json!({"subjects": ["other.>"]}), "already in use"),
        (
            json!({"name": "other", "subjects": ["shop.cancelled"]}),
            "overlap",
        ),
        (merge(retry, json!({"max_age": 1_000_000_000})), "`max_age`"),
        (
            merge(dead.clone(), json!({"retention": "interest"})),
            "`limits`",
        ),
        (
            merge(dead, json!({"subjects": ["other"]})),
            "already in use",
        ),
    ];
    join_all(cases.map(async |(stream, cure)| {
        let broker = with_stream(stream).await;
        let nats = NatsSubscription::new(broker.url(), "billing").unwrap();
        assert_rejected(nats.bind("shop", PAID), &[cure]).await;
    }))
    .await;
}

#[tokio::test]
async fn a_durable_consumer_that_could_lose_messages_or_cannot_be_pulled_is_rejected() {
    let cases = [
        (json!({"ack_policy": "all"}), "`ack_policy: explicit`"),
        (json!({"filter_subject": "shop.other"}), "filter"),
        (json!({"deliver_subject": "pushed"}), "pull consumer"),
        (json!({"headers_only": true}), "`headers_only`"),
        (json!({"max_expires": 500_000_000}), "`max_expires`"),
        (
            json!({"inactive_threshold": 600_000_000_000_u64}),
            "`inactive_threshold`",
        ),
    ];
    join_all(cases.map(async |(durable, cure)| {
        let mut broker = with_durable(json!({"retention": "interest"}), durable).await;
        assert_rejected(broker.source("billing"), &[cure]).await;
    }))
    .await;
}

/// A server whose only user has these limits of JetStream and these permissions.
fn account(limits: &str, permissions: &str) -> String {
    format!(
        "jetstream {{}}
        no_auth_user: shop
        accounts {{ SHOP {{
            {limits}
            users: [{{ user: shop, password: shop, permissions: {{ {permissions} }} }}]
        }} }}"
    )
}

#[tokio::test]
async fn a_server_that_does_not_let_the_consumer_work_is_rejected() {
    let denied = |subject| {
        account(
            "jetstream: enabled",
            &format!("publish: {{ deny: {subject:?} }}"),
        )
    };
    let cases = [
        (String::new(), "enable JetStream"),
        (account("", ""), "enable JetStream"),
        (
            account("jetstream { max_bytes_required: true }", ""),
            "create the stream yourself",
        ),
        (
            account("jetstream { max_streams: 2 }", ""),
            "maximum number of streams",
        ),
        (denied("$JS.API.STREAM.CREATE.>"), "$JS.API.STREAM.CREATE"),
        (
            denied("$JS.API.CONSUMER.MSG.NEXT.>"),
            "$JS.API.CONSUMER.MSG.NEXT",
        ),
        (
            account("jetstream: enabled", r#"subscribe: { deny: "_INBOX.>" }"#),
            "_INBOX",
        ),
        (
            account("jetstream { max_file: 0, max_mem: 1M }", ""),
            "insufficient storage",
        ),
        ("authorization { token: secret }".to_owned(), "credentials"),
    ];
    join_all(cases.map(async |(config, reason)| {
        let server = NatsServer::with_config(&config);
        assert_rejected(
            NatsSubscription::new(&server.url(), "billing").unwrap(),
            &[reason],
        )
        .await;
    }))
    .await;
}

#[tokio::test]
async fn a_publisher_says_why_the_server_stores_nothing() {
    let denied = account("jetstream: enabled", r#"publish: { deny: "events.>" }"#);
    for (config, reason) in [
        (&*denied, "Permissions Violation"),
        ("", "enable JetStream"),
    ] {
        let server = NatsServer::with_config(config);
        let publisher = NatsPublisher::new(&server.url()).unwrap();
        let publisher = publisher
            .try_confirm_timeout(Duration::from_secs(3))
            .unwrap();
        let failure = publish(&publisher, [PAID]).await.remove(0).unwrap_err();
        assert!(failure.to_string().contains(reason), "{failure}");
    }
}

#[tokio::test]
async fn two_bindings_cannot_keep_one_order() {
    let nats = NatsSubscription::new(TestStream::UNREACHABLE, "billing").unwrap();
    let nats = nats.bind("shop", PAID).bind("shop", "cancelled");
    assert_rejected(nats.in_order(), &["one binding"]).await;
}
