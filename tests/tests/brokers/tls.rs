//! Encrypted connections. A provider and trusted certificates need a process of their own.

use idempotent_runtime::{
    Error, ErrorKind,
    messages::{
        Failure, NatsOptions, NatsPublisher, NatsSubscription, Publisher, RabbitMqPublisher,
        RabbitMqSubscription,
    },
};
use idempotent_tests::{
    free_port,
    nats::NatsServer,
    process::run_alone,
    rabbitmq::RabbitServer,
    tls::{file, install_provider},
    wait::eventually,
};

use crate::{
    broker::{Running, Source, assert_rejected, new_message, publish},
    payments::{PAID, Payments, settings},
};

/// A part of the line that the application must add.
const CURE: &str = "install_default()";

async fn assert_delivers(publisher: impl Publisher, source: impl Source) {
    let payments = Payments::new().await;
    let running = Running::start(source, payments.consumer("billing", settings(1)).await);
    eventually("the queue exists", async || {
        publish(&publisher, [PAID]).await == [Ok(())]
    })
    .await;
    payments.until_handled(1).await;
    running.end().await;
}

async fn assert_outage(publisher: impl Publisher, part: &str) {
    let result = publisher.publish(&[new_message(PAID)]).await;
    assert!(
        matches!(&result, Err(Failure::Outage { reason, .. }) if reason.contains(part)),
        "{part}: {result:?}"
    );
}

fn assert_needs_provider(error: &Error) {
    assert_eq!(error.kind(), ErrorKind::Configuration);
    assert!(error.to_string().contains(CURE), "{error}");
}

#[test]
fn rabbitmq_uses_the_provider_of_the_application_and_installs_none() {
    let trusted = file("authority.pem");
    drop(run_alone(
        "tls::use_rabbitmq",
        &[("SSL_CERT_FILE", &trusted)],
    ));
}

#[tokio::test]
#[ignore = "another test runs it in a process of its own"]
async fn use_rabbitmq() {
    let port = free_port();
    let server = RabbitServer::with_config(&format!(
        "listeners.ssl.1 = 127.0.0.1:{port}\nssl_options.certfile = {}\nssl_options.keyfile = {}\n",
        file("server.pem"),
        file("server-key.pem"),
    ));
    let publisher = RabbitMqPublisher::new;
    let plain = server.url();
    let queue = RabbitMqSubscription::new(&plain, "plain")
        .unwrap()
        .inbox_name("billing");
    assert_delivers(publisher(&plain).unwrap(), queue).await;
    let url = format!("amqps://guest:guest@127.0.0.1:{port}");
    assert_needs_provider(&publisher(&url).unwrap_err());
    assert_needs_provider(&RabbitMqSubscription::new(&url, "billing").unwrap_err());

    install_provider();
    let queue = RabbitMqSubscription::new(&url, "billing").unwrap();
    let queue = queue.bind("encrypted", PAID);
    let encrypted = publisher(&url).unwrap().try_exchange("encrypted").unwrap();
    assert_delivers(encrypted, queue).await;
    // Without TLS, the password would be readable on the network.
    let no_tls = publisher(&plain.replace("amqp:", "amqps:")).unwrap();
    assert_outage(no_tls, "RabbitMQ cannot be used").await;
}

#[test]
fn nats_uses_the_provider_of_the_application_and_installs_none() {
    drop(run_alone("tls::use_nats", &[]));
}

#[tokio::test]
#[ignore = "another test runs it in a process of its own"]
async fn use_nats() {
    let server = NatsServer::with_config(&format!(
        "jetstream {{}}\ntls {{ cert_file: {:?}, key_file: {:?}, ca_file: {:?}, verify: true }}",
        file("server.pem"),
        file("server-key.pem"),
        file("client.pem"),
    ));
    let plain_server = NatsServer::start(&[]);
    let (demanding, plain) = (server.url(), plain_server.url());
    let url = demanding.replace("nats:", "tls:");
    let publisher = |url: &str, options: &NatsOptions| {
        NatsPublisher::new(url).unwrap().options(options.clone())
    };
    let nats = |url: &str, options: &NatsOptions| {
        NatsSubscription::new(url, "billing")
            .unwrap()
            .options(options.clone())
    };
    let none = NatsOptions::default();
    let with_client = |options: NatsOptions| {
        options.client_certificate(file("client.pem"), file("client-key.pem"))
    };
    let trusting = none.clone().root_certificates(file("authority.pem"));

    assert_delivers(publisher(&plain, &none), nats(&plain, &none)).await;
    assert_needs_provider(&NatsPublisher::new(&url).unwrap_err());
    assert_needs_provider(
        &NatsSubscription::new(&format!("{plain},{url}"), "billing").unwrap_err(),
    );
    for (url, options) in [
        (&demanding, &none),
        // These options must not fall back to a connection without TLS.
        (&plain, &trusting),
        (&plain, &with_client(none.clone())),
        (&plain, &none.clone().tls_first()),
    ] {
        assert_rejected(nats(url, options), &[CURE]).await;
        assert_outage(publisher(url, options), CURE).await;
    }

    install_provider();
    let complete = with_client(trusting.clone());
    assert_delivers(publisher(&url, &complete), nats(&demanding, &complete)).await;
    assert_outage(publisher(&url, &with_client(none.clone())), "certificate").await;
    assert_outage(publisher(&url, &trusting), "NATS").await;
    assert_rejected(nats(&plain, &trusting), &["TLS"]).await;
    let missing = none.root_certificates(file("missing.pem"));
    assert_rejected(nats(&url, &missing), &["certificate files"]).await;
}
