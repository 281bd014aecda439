//! The metrics of workflows.

use std::time::Duration;

use idempotent_tests::{
    provider::Plan,
    shop::{
        Shop, ShopVersion,
        checkout::{SHIPPED, SHIPPING_DELAY, delay_and_ship},
    },
};
use metrics::LocalRecorderGuard;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use tokio::time::sleep;

use super::lifecycle::begin_drain;

pub(crate) struct Metrics(PrometheusRecorder);

impl Metrics {
    pub(crate) fn new() -> Self {
        Self(PrometheusBuilder::new().build_recorder())
    }

    /// Records the metrics of this thread until the guard is dropped.
    pub(crate) fn record(&self) -> LocalRecorderGuard<'_> {
        metrics::set_default_local_recorder(&self.0)
    }

    /// The text that Prometheus would scrape.
    pub(crate) fn scrape(&self) -> String {
        self.0.handle().render()
    }

    /// The whole part of a value. `series` has its labels, but not the prefix of all names.
    pub(crate) fn value(&self, series: &str) -> Option<u64> {
        let prefix = format!("idempotency_{series} ");
        let text = self.scrape();
        let value = text.lines().find_map(|line| line.strip_prefix(&prefix))?;
        Some(value.split('.').next()?.parse().unwrap())
    }
}

pub(crate) async fn wait_for_gauges() {
    sleep(Duration::from_secs(31)).await;
}

#[tokio::test(start_paused = true)]
async fn attempts_are_counted_by_workflow_and_outcome() {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let shop = Shop::leased();
    let replica = shop.worker();
    for plan in [
        Plan::ServerError,
        Plan::Panic,
        Plan::Panic,
        Plan::LoseReply,
        Plan::LoseReply,
    ] {
        shop.provider.next("ship", plan);
    }
    assert_eq!(replica.pay("a").await, "502 workflow-failed");
    assert_eq!(replica.finished("a").await, SHIPPED);
    assert_eq!(replica.pay("a").await, "201 replay");

    let top_ups = shop.with_version(ShopVersion::OnlyTopUps).worker();
    top_ups.fail_at("ship", "b", Plan::RefuseConnection).await;
    shop.provider.next("paid b", Plan::WaitAtGate);
    shop.provider.wait_for_calls("paid b", 2).await;
    let drain = begin_drain(&top_ups).await;
    shop.provider.open_gate();
    assert!(drain.await.unwrap());

    let counts = |workflow| {
        ["finished", "failed", "panicked", "interrupted"].map(|outcome| {
            let series =
                format!(r#"workflow_attempts{{workflow="{workflow}",outcome="{outcome}"}}"#);
            metrics.value(&series).unwrap_or_default()
        })
    };
    assert_eq!(counts("checkout"), [1, 3, 2, 0]);
    assert_eq!(counts("top-up"), [0, 1, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn gauges_show_paused_journals_and_a_worker_that_does_not_run() {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let next_update = async || {
        wait_for_gauges().await;
        [
            "journals_paused",
            r#"worker_lag{workflow="checkout"}"#,
            r#"worker_lag{workflow="top-up"}"#,
        ]
        .map(|series| metrics.value(series).unwrap())
    };
    let shop = Shop::leased()
        .with_version(ShopVersion::CheckoutsAndTopUps)
        .with_settings(|settings| {
            settings.workflows(|workflows| workflows.max_backoff(Duration::from_millis(500)))
        });
    let front = shop.front();
    // A paused journal is not due, so it causes no lag.
    let paused = front.fail_at("ship", "paused", Plan::ServerError).await;
    front.runtime.operator().pause(paused).await.unwrap();
    assert_eq!(next_update().await, [1, 0, 0]);

    // It fails at second 31, and is due within half a second.
    front.fail_at("ship", "due", Plan::ServerError).await;
    assert_eq!(next_update().await, [1, 28, 0]);
    assert_eq!(next_update().await, [1, 58, 0]);

    let _worker = shop.worker();
    front.runtime.operator().resume(paused).await.unwrap();
    assert_eq!(next_update().await, [0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_replica_without_requests_also_updates_the_gauges() {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let shop = Shop::leased();
    let front = shop.front();
    let id = front.fail_at("ship", "a", Plan::ServerError).await;
    front.runtime.operator().pause(id).await.unwrap();
    drop(front);

    let _worker = shop.worker();
    wait_for_gauges().await;
    assert_eq!(metrics.value("journals_paused"), Some(1));
    assert_eq!(metrics.value("journals_open"), Some(1));
}

const HOUR: Duration = Duration::from_hours(1);

/// A shop with the default intervals, in which each checkout waits for `SHIPPING_DELAY`.
fn waiting_shop() -> Shop {
    let shop = Shop::leased().with_script(delay_and_ship);
    shop.with_settings(|settings| {
        settings.workflows(|workflows| {
            workflows
                .worker_interval(Duration::from_secs(5))
                .max_backoff(Duration::from_mins(1))
        })
    })
}

#[tokio::test(start_paused = true)]
async fn a_healthy_wait_raises_nothing_that_an_alert_watches() {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let replica = waiting_shop().worker();
    assert_eq!(replica.pay("a").await, "202 unfinished");
    for _ in 0..600 {
        wait_for_gauges().await;
        assert_eq!(metrics.value("journals_waiting"), Some(1));
        assert!(metrics.value("stuck_journal_age").unwrap() <= 5);
        assert!(metrics.value(r#"worker_lag{workflow="checkout"}"#).unwrap() <= 5);
    }
    assert!(metrics.value("oldest_journal_age").unwrap() > 5 * 3600);
    let checks = r#"workflow_attempts{workflow="checkout",outcome="waiting"}"#;
    assert!((15..40).contains(&metrics.value(checks).unwrap()));
    for series in [
        "journals_in_doubt",
        "journals_crashing",
        "journals_parked",
        r#"workflow_attempts{workflow="checkout",outcome="failed"}"#,
        r#"outcome_unknown{route="/checkout"}"#,
        r#"lease_lost{route="/checkout"}"#,
        r#"background_errors{task="worker"}"#,
    ] {
        assert_eq!(metrics.value(series).unwrap_or_default(), 0, "{series}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_is_stuck_while_its_checks_fail() {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let shop = waiting_shop();
    let replica = shop.worker();
    assert_eq!(replica.pay("a").await, "202 unfinished");
    shop.provider.always("check", Plan::LoseReply);
    sleep(2 * HOUR).await;
    assert!(metrics.value("stuck_journal_age").unwrap() > 7100);

    shop.provider.always("check", Plan::Succeed);
    sleep(Duration::from_mins(2)).await;
    assert_eq!(metrics.value("stuck_journal_age"), Some(0));
}

#[tokio::test(start_paused = true)]
async fn a_wait_is_stuck_if_no_replica_knows_its_workflow() {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let shop = waiting_shop();
    assert_eq!(shop.front().pay("a").await, "202 unfinished");
    let _replica = shop.with_version(ShopVersion::NoWorkflows).worker();
    sleep(2 * HOUR).await;
    assert!(metrics.value("stuck_journal_age").unwrap() > 7100);
}

#[tokio::test(start_paused = true)]
async fn a_step_after_a_wait_is_stuck_only_since_the_end_of_the_wait() {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let shop = waiting_shop();
    shop.provider.always("ship", Plan::ServerError);
    let replica = shop.worker();
    assert_eq!(replica.pay("a").await, "202 unfinished");
    sleep(SHIPPING_DELAY + Duration::from_mins(10)).await;
    assert_eq!(metrics.value("journals_waiting"), Some(0));
    assert!((550..=600).contains(&metrics.value("stuck_journal_age").unwrap()));
}
