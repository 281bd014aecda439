//! A consumer that cannot work says so.

use idempotent_runtime::messages::MessageBusSettings;
use idempotent_tests::{example::sum_of_metrics, log::Log, wait::eventually};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::select;

use crate::{
    broker::{Broker, Source, assert_rejected},
    payments::{Payments, settings},
};

on_each_broker! {
    a_queue_rejects_an_inbox_with_another_name
    a_prefix_or_a_named_inbox_is_accepted
    a_handler_without_a_binding_is_logged
    an_outage_of_the_broker_is_retried_and_counted
}

async fn a_queue_rejects_an_inbox_with_another_name<B: Broker>() {
    let source = |name| B::Source::new(B::UNREACHABLE, name).unwrap();
    let advice = r#"inbox_name("billing")"#;
    let (log, _guard) = Log::begin();
    assert_rejected(source("mail"), &["`mail`", advice, "repeats events"]).await;
    assert_rejected(source("billing").inbox_name("mail"), &[advice]).await;
    assert_eq!(log.with("ERROR the queue").len(), 2);
}

async fn a_prefix_or_a_named_inbox_is_accepted<B: Broker>() {
    let source = |name| B::Source::new(B::UNREACHABLE, name).unwrap();
    let payments = Payments::new().await;
    for source in [source("billing"), source("invoices").inbox_name("billing")] {
        let settings = MessageBusSettings::default().endpoint_prefix("accounting.");
        let consumer = payments.consumer("billing", settings).await;
        source.run(consumer, async {}).await.unwrap();
    }
}

async fn a_handler_without_a_binding_is_logged<B: Broker>() {
    let source = || B::Source::new(B::UNREACHABLE, "billing").unwrap();
    let payments = Payments::new().await;
    for (source, warnings) in [
        (source(), 0),
        (source().bind_all("shop"), 0),
        (source().bind("shop", "*"), 0),
        (source().bind("shop", "refunded").bind("bank", "paid"), 0),
        (source().bind("shop", "refunded"), 1),
        (source().bind("shop", "paid.*"), 1),
        (source().bind("shop", B::FOREIGN_WILDCARD), 1),
    ] {
        let consumer = payments.consumer("billing", settings(1)).await;
        let (log, _guard) = Log::begin();
        source.run(consumer, async {}).await.unwrap();
        assert_eq!(log.with("WARN the handler for `paid`").len(), warnings);
    }
}

async fn an_outage_of_the_broker_is_retried_and_counted<B: Broker>() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let payments = Payments::new().await;
    let settings = MessageBusSettings::default();
    let consumer = payments.consumer("billing", settings).await;
    let source = B::Source::new(B::UNREACHABLE, "billing").unwrap();
    let errors = r#"idempotency_background_errors{task="consumer"}"#;
    let is_counted = async || sum_of_metrics(&recorder.handle().render(), errors) >= 4;
    select! {
        ended = source.run(consumer, std::future::pending::<()>()) => panic!("{ended:?}"),
        () = eventually("the failures are counted", is_counted) => {}
    }
}
