//! A consumer that cannot work says so.

use idempotent_runtime::messages::MessageBusSettings;
use idempotent_tests::{example::sum_of_metrics, wait::eventually};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::select;

use crate::{
    broker::{Broker, Source},
    payments::Payments,
};

on_each_broker! {
    an_outage_of_the_broker_is_retried_and_counted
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
