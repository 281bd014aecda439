//! Durable consumers, progress reports and copies of failed messages.

use std::{fs, future::pending, ops::Range, time::Duration};

use async_nats::jetstream::consumer::{DeliverPolicy, Info, pull};
use idempotent_runtime::{
    ErrorKind,
    messages::{
        Failure, Message, NatsOptions, NatsPublisher, NatsSubscription, Publisher as _, RawMessage,
    },
};
use idempotent_tests::{log::Log, nats::NatsServer, tls::file, wait::eventually};
use tokio::time::sleep;

use super::TestStream;
use crate::{
    broker::{Broker as _, Running, assert_rejected, new_message, proxied, publish},
    payments::{PAID, Payments, paid, settings},
};

#[tokio::test]
async fn a_message_is_delivered_once_although_its_handler_outlasts_the_ack_wait() {
    let (mut broker, payments) = (TestStream::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(2)).await;
    let running = Running::start(broker.source("billing"), consumer);
    broker
        .publish("one", r#"{"item": "tea", "takes": 8000}"#)
        .await;
    payments.until_handled(1).await;
    running.end().await;
    let durable = broker.durable("billing").await.unwrap();
    assert_eq!(durable.delivered.consumer_sequence, 1);
    assert_eq!(durable.num_ack_pending, 0);
}

#[tokio::test]
async fn by_default_a_consumer_receives_only_the_events_that_it_handles() {
    let (broker, payments) = (TestStream::new().await, Payments::new().await);
    let consumer = payments
        .consumer("billing", settings(1).endpoint_prefix("eu."))
        .await;
    let running = Running::start(
        NatsSubscription::new(broker.url(), "billing").unwrap(),
        consumer,
    );
    let publisher = NatsPublisher::new(broker.url()).unwrap();
    eventually("the stream exists", async || {
        publish(&publisher, ["cancelled"]).await == [Ok(())]
    })
    .await;
    assert_eq!(publish(&publisher, [PAID]).await, [Ok(())]);
    payments.until_handled(1).await;
    running.end().await;
    assert_eq!(broker.len("eu~billing_retry").await, Some(0));
}

/// The retry stream would reject a copy with the header `Nats-Expected-Stream`.
#[tokio::test]
async fn a_message_for_an_existing_stream_is_retried() {
    let (mut broker, payments) = (TestStream::new().await, Payments::new().await);
    broker.bind("PAYMENTS", ">", None).await;
    let message = Message::new("one", PAID, r#"{"item": "tea", "fails": 9}"#);
    broker
        .send(&message.header("Nats-Expected-Stream", "PAYMENTS"))
        .await;
    let consumer = payments.consumer("billing", settings(1)).await;
    let running = Running::start(broker.source("billing"), consumer);
    assert_eq!(
        broker.dead_letter().await.headers["x-idempotent-attempts"],
        "4"
    );
    running.end().await;
}

#[tokio::test]
async fn a_failed_message_that_is_too_large_to_copy_is_not_lost() {
    let (mut broker, payments) = (TestStream::new().await, Payments::new().await);
    let (log, _guard) = Log::begin();
    let consumer = payments.consumer("billing", settings(1)).await;
    let running = Running::start(broker.source("billing"), consumer);
    let body = " ".repeat((1 << 20) - 100) + r#"{"item": "tea", "fails": 1}"#;
    broker.publish("one", &body).await;
    payments.until_handled(1).await;
    running.end().await;
    let [error] = log.with("too large for NATS").try_into().unwrap();
    assert!(error.contains("`nats stream rmm shop 1`"), "{error}");
}

#[tokio::test]
async fn a_setup_that_could_lose_messages_is_not_used() {
    let (mut broker, payments) = (TestStream::new().await, Payments::new().await);
    broker.bind("first", PAID, None).await;
    broker.bind("second", "cancelled", None).await;
    let limited = pull::Config {
        durable_name: Some("billing@shop~paid".to_owned()),
        filter_subject: "shop.paid".to_owned(),
        max_deliver: 3,
        ..Default::default()
    };
    broker
        .jetstream
        .create_consumer_on_stream(limited, "first")
        .await
        .unwrap();
    broker.publish("one", &paid("tea")).await;
    for (pattern, advice) in [(PAID, "no `max_deliver`"), (">", "once for each stream")] {
        let consumer = payments.consumer("billing", settings(1)).await;
        let nats = NatsSubscription::new(broker.url(), "billing")
            .unwrap()
            .bind("shop", pattern);
        let error = nats
            .run(consumer, sleep(Duration::from_mins(1)))
            .await
            .unwrap_err();
        assert!(format!("{error:#}").contains(advice), "{error}");
    }
    assert_eq!(payments.handled().await, 0);
}

#[tokio::test]
async fn credentials_come_from_the_options_and_are_not_shown() {
    let none = NatsOptions::default;
    assert_logs_in("authorization { token: secret }", none().token("secret")).await;
    let user = r#"authorization { users: [
        { user: billing, password: secret, permissions: { subscribe: "_INBOX_billing.>" } }
    ] }"#;
    let options = none().user_and_password("billing", "secret");
    assert_logs_in(user, options.try_reply_prefix("_INBOX_billing").unwrap()).await;

    for url in ["nats://user:secret@host", "nats://user:1#secret@host"] {
        let error = NatsSubscription::new(url, "billing").unwrap_err();
        assert!(!format!("{error:?}").contains("secret"));
    }
}

#[tokio::test]
async fn an_invalid_option_is_reported_before_the_first_connection() {
    let url = "nats://127.0.0.1:1";
    let payments = Payments::new().await;
    let consumer = payments.consumer("billing", settings(2)).await;
    let nats = NatsSubscription::new(url, "billing")
        .unwrap()
        .ack_wait(Duration::ZERO);
    let run = nats.run(consumer, sleep(Duration::from_mins(1))).await;
    let publisher = || NatsPublisher::new(url).unwrap();
    for (name, result) in [
        ("ack_wait", run),
        (
            "reply prefix",
            NatsOptions::default()
                .try_reply_prefix("two words")
                .map(drop),
        ),
        (
            "subject prefix",
            publisher().try_prefix("two words").map(drop),
        ),
        (
            "confirm_timeout",
            publisher().try_confirm_timeout(Duration::ZERO).map(drop),
        ),
    ] {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Configuration);
        assert!(error.to_string().contains(name), "{error}");
    }
}

#[tokio::test]
async fn a_user_logs_in_with_an_nkey_or_a_credentials_file() {
    let none = NatsOptions::default;
    let key = "UCEQXETU2BI3AEHWGROTTGSYBNXRCTZLKIBIRRJ77BS5KUAV7B7VZ7OK";
    let seed = "SUACTONS4PEFCKDMTRMYMJNP622MBY47P375C2EYDM47CHTQTIKJVDJP6I";
    let user = format!("authorization {{ users: [{{ nkey: {key} }}] }}");
    assert_logs_in(&user, none().nkey(seed)).await;
    let operator = include_str!("../../../certificates/nats-operator.conf");
    assert_logs_in(operator, none().credentials_file(file("nats-user.creds"))).await;

    let nats = NatsSubscription::new(TestStream::UNREACHABLE, "billing").unwrap();
    let nats = nats.options(none().credentials_file("missing.creds"));
    assert_rejected(nats, &["missing.creds"]).await;
}

async fn assert_logs_in(config: &str, options: NatsOptions) {
    let server = NatsServer::with_config(&format!("jetstream {{}}\n{config}"));
    let payments = Payments::new().await;
    let url = format!("nats://127.0.0.1:1, {}", server.url());
    let publisher = NatsPublisher::new(&url).unwrap();
    let rejected = publisher.publish(&[new_message(PAID)]).await;
    assert!(
        matches!(rejected, Err(Failure::Outage { .. })),
        "{rejected:?}"
    );

    let publisher = publisher.options(options.clone());
    let nats = NatsSubscription::new(&url, "billing")
        .unwrap()
        .options(options.clone());
    assert!(!format!("{publisher:?} {nats:?} {options:?}").contains("secret"));
    let running = Running::start(nats, payments.consumer("billing", settings(1)).await);
    eventually("the stream exists", async || {
        publish(&publisher, [PAID]).await == [Ok(())]
    })
    .await;
    payments.until_handled(1).await;
    running.end().await;
}

#[tokio::test]
async fn an_invalid_name_ends_the_consumer_at_once() {
    let payments = Payments::new().await;
    let nats = |name: &str| NatsSubscription::new(TestStream::UNREACHABLE, name).unwrap();
    for nats in [
        nats(""),
        nats("two words"),
        nats(&"long".repeat(51)),
        nats("billing").bind("*", PAID),
        nats("billing").bind("events", ">.paid"),
        nats("billing").bind("events", "order..paid"),
        nats("billing").bind("events", "long".repeat(64)),
    ] {
        let consumer = payments.consumer("billing", settings(1)).await;
        let rejected = nats.run(consumer, pending::<()>()).await;
        assert_eq!(rejected.unwrap_err().kind(), ErrorKind::Configuration);
    }
}

#[tokio::test]
async fn a_new_binding_skips_the_events_that_the_inbox_may_have_forgotten() {
    let (mut broker, payments) = (TestStream::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1)).await;
    let running = Running::start(broker.source("billing"), consumer);
    broker.publish("one", &paid("tea")).await;
    payments.until_handled(1).await;
    running.end().await;
    let durable = broker.durable("billing").await.unwrap();
    let DeliverPolicy::ByStartTime { start_time } = durable.config.deliver_policy else {
        panic!("the durable consumer begins at the oldest event");
    };
    assert_eq!((durable.created - start_time).whole_days(), 6);
}

#[tokio::test]
async fn a_durable_consumer_that_is_created_again_also_skips_old_events() {
    let (mut broker, payments) = (TestStream::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1)).await;
    let running = Running::start(broker.source("billing"), consumer);
    broker.publish("one", &paid("tea")).await;
    payments.until_handled(1).await;
    let first = broker.durable("billing").await.unwrap();
    let stream = broker.jetstream.get_stream("shop").await.unwrap();
    stream.delete_consumer(&first.name).await.unwrap();
    eventually("the durable consumer exists again", async || {
        broker.durable("billing").await.is_some()
    })
    .await;
    running.end().await;
    let start_time = |durable: Info| match durable.config.deliver_policy {
        DeliverPolicy::ByStartTime { start_time } => start_time,
        policy => panic!("{policy:?}"),
    };
    assert!(start_time(broker.durable("billing").await.unwrap()) > start_time(first));
}

#[tokio::test]
async fn a_shutdown_starts_no_handler_for_the_messages_of_other_bindings() {
    let (mut broker, payments) = (TestStream::new().await, Payments::new().await);
    let nats = broker.source("billing").bind("outlet", PAID);
    let running = Running::start(
        nats,
        payments.consumer("billing", settings(1).prefetch(1)).await,
    );
    eventually("the stream exists", async || {
        broker.jetstream.get_stream("outlet").await.is_ok()
    })
    .await;
    broker
        .publish("one", r#"{"item": "tea", "takes": 6000}"#)
        .await;
    eventually("the handler is running", async || {
        !payments.calls.of("tea").is_empty()
    })
    .await;
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Nats-Msg-Id", "two");
    let sent = broker
        .jetstream
        .publish_with_headers("outlet.paid", headers, paid("cake").into());
    sent.await.unwrap().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    running.end().await;
    assert_eq!(payments.items().await, ["tea"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_events_are_handled_while_the_durable_consumer_is_ahead_of_its_stream() {
    lose_the_end_of_the_stream(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_events_are_handled_after_they_have_overtaken_the_durable_consumer() {
    lose_the_end_of_the_stream(6).await;
}

/// The stream loses four handled events, and gives their sequence numbers to new events.
async fn lose_the_end_of_the_stream(new_events: usize) {
    let (mut broker, payments) = (TestStream::new().await, Payments::new().await);
    let (proxy, url) = proxied(broker.url());
    let consumer = payments.consumer("billing", settings(2)).await;
    let running = Running::start(broker.source_at(&url, "billing"), consumer);
    let publish = async |broker: &TestStream, numbers: Range<usize>| {
        for id in numbers.map(|number| number.to_string()) {
            broker.publish(&id, &paid(&id)).await;
        }
    };
    publish(&broker, 0..1).await;
    let mut backup = Vec::new();
    broker
        .restart_with(|messages| {
            let files = fs::read_dir(messages)
                .unwrap()
                .map(|file| file.unwrap().path());
            backup.extend(files.map(|file| (fs::read(&file).unwrap(), file)));
        })
        .await;
    publish(&broker, 1..5).await;
    payments.until_handled(5).await;
    eventually("all are acknowledged", async || {
        broker.len("billing").await == Some(0)
    })
    .await;

    proxy.cut();
    broker
        .restart_with(|_| {
            for (bytes, file) in backup {
                fs::write(file, bytes).unwrap();
            }
        })
        .await;
    publish(&broker, 5..5 + new_events).await;
    proxy.pass();
    payments.until_handled(5 + new_events).await;
    running.end().await;
    assert_eq!(payments.items().await.len(), 5 + new_events);
}

fn cloud_event_id(message: &RawMessage<'_>) -> Option<String> {
    let parts = [message.header("ce-source")?, message.header("ce-id")?];
    let is_complete = parts.iter().all(|part| !part.trim().is_empty());
    is_complete.then(|| serde_json::json!(parts).to_string())
}

#[tokio::test]
async fn cloud_events_of_two_producers_may_have_the_same_id() {
    let (mut broker, payments) = (TestStream::new().await, Payments::new().await);
    let consumer = payments.consumer("billing", settings(1)).await;
    let source = broker.source("billing").message_id(cloud_event_id);
    let running = Running::start(source, consumer);
    for (source, id, item) in [
        ("/shop", "1", "tea"),
        ("/shop", "1", "duplicate"),
        ("/till", "1", "coffee"),
        ("/till", "2", "water"),
    ] {
        let message = Message::new("", PAID, paid(item)).header("ce-source", source);
        broker.send(&message.header("ce-id", id)).await;
    }
    let is_last_handled = async || payments.items().await.contains(&"water".to_owned());
    eventually("the last event is handled", is_last_handled).await;
    running.end().await;
    assert_eq!(payments.items().await, ["coffee", "tea", "water"]);
}
