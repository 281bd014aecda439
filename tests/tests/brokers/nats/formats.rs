//! The names of streams and durable consumers. Under another name, a new version would create a
//! second durable consumer, and receive old events again.

use futures_util::TryStreamExt as _;
use idempotent_runtime::messages::NatsSubscription;
use idempotent_tests::wait::eventually;

use super::TestStream;
use crate::{
    broker::{Broker as _, Running},
    payments::{Payments, settings},
};

/// A sorted line for each stream and for each durable consumer.
async fn names(broker: &TestStream) -> Vec<String> {
    let mut lines = Vec::new();
    let mut streams = broker.jetstream.stream_names();
    while let Some(name) = streams.try_next().await.unwrap() {
        let stream = broker.jetstream.get_stream(&name).await.unwrap();
        let subjects = stream.cached_info().config.subjects.join(" ");
        lines.push(format!("stream {name} stores {subjects}"));
        let mut consumers = stream.consumers();
        while let Some(consumer) = consumers.try_next().await.unwrap() {
            let (durable, filter) = (consumer.name, consumer.config.filter_subject);
            lines.push(format!("consumer {durable} receives {filter}"));
        }
    }
    lines.sort();
    lines
}

#[tokio::test]
async fn streams_and_durable_consumers_have_the_names_of_the_fixture() {
    let (broker, payments) = (TestStream::new().await, Payments::new().await);
    let with_defaults = Running::start(
        NatsSubscription::new(broker.url(), "billing").unwrap(),
        payments.consumer("billing", settings(1)).await,
    );
    let nats = NatsSubscription::new(broker.url(), "audit").unwrap();
    let with_escapes = Running::start(
        nats.bind("my.shop", r"a/b\c.*.>"),
        payments
            .consumer("audit", settings(1).endpoint_prefix("eu."))
            .await,
    );

    let fixture: Vec<_> = include_str!("../fixtures/1/nats_names.txt")
        .lines()
        .collect();
    eventually("the consumers have created everything", async || {
        names(&broker).await.len() >= fixture.len()
    })
    .await;
    with_defaults.end().await;
    with_escapes.end().await;
    assert_eq!(names(&broker).await, fixture);
}
