//! Which alerts fire while the workers of two replicas run the many workflows that a job has
//! started.

use std::{collections::BTreeSet, time::Duration};

use idempotent_runtime::Settings;
use idempotent_tests::{
    provider::{Plan, is_refused},
    shop::{
        Replica, Shop,
        checkout::{CHARGED, Checkout, SHIPPED},
        waiting::{MINUTE, SECOND},
    },
};
use tokio::time::{Instant, sleep};

use super::{backlog::start_many, metrics::Metrics, rate::leave_failing_calls};

const RULES: &str = include_str!("../../../../idempotent-runtime/prometheus/alerts.yml");
const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);

#[tokio::test(start_paused = true)]
async fn a_healthy_backlog_raises_no_alert() {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    // Each replica ends one workflow a second, so the backlog lasts for 200 seconds.
    let shop = slow_shop(10);
    let _replicas = start_on_two_replicas(&shop, 400).await;

    assert_eq!(alerts_during(4 * MINUTE, &metrics,).await, [""; 0]);
    assert_each_is_charged_once(&shop, 400);
    assert_eq!(shop.provider.calls("charge"), 400);
}

#[tokio::test(start_paused = true)]
async fn calls_that_keep_failing_without_an_effect_raise_only_the_alert_for_stuck_workflows() {
    assert_only_stuck_during(Plan::RefuseConnection).await;
}

#[tokio::test(start_paused = true)]
async fn calls_that_stay_in_doubt_raise_only_the_alert_for_stuck_workflows() {
    assert_only_stuck_during(Plan::ServerError).await;
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_turn_raises_no_alert_but_a_dead_worker_does() {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let shop = slow_shop(10).with_builder(|builder| builder.worker_rate::<Checkout>(6, MINUTE));
    let front = shop.front();
    for number in 0..400 {
        front.start(&number.to_string()).await;
    }
    let worker = shop.worker();
    assert_eq!(alerts_during(20 * MINUTE, &metrics).await, [""; 0]);
    assert!((119..=120).contains(&shop.provider.calls("charge")));

    worker.runtime.drain(MINUTE).await.unwrap();
    assert_eq!(
        alerts_during(11 * MINUTE, &metrics).await,
        ["WorkerLagging"]
    );
}

#[tokio::test(start_paused = true)]
async fn urgent_journals_that_take_most_turns_are_no_lag_of_the_worker() {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let shop = slow_shop(10).with_builder(|builder| builder.worker_rate::<Checkout>(1, 2 * MINUTE));
    let worker = shop.worker();
    start_many(&worker, "job", 50).await;
    leave_failing_calls(&shop, &worker).await;
    assert_eq!(
        alerts_during(180 * MINUTE, &metrics).await,
        ["JournalStuck"]
    );
}

async fn assert_only_stuck_during(fault: Plan) {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let shop = slow_shop(2);
    shop.provider.always("charge", fault);
    let _replicas = start_on_two_replicas(&shop, 20).await;
    assert_eq!(alerts_during(59 * MINUTE, &metrics).await, [""; 0]);
    assert_eq!(alerts_during(3 * MINUTE, &metrics).await, ["JournalStuck"]);

    // The longest backoff is five minutes.
    shop.provider.always("charge", Plan::Succeed);
    assert_eq!(alerts_during(7 * MINUTE, &metrics).await, ["JournalStuck"]);
    assert_each_is_charged_once(&shop, 20);
    assert_eq!(alerts_during(MINUTE, &metrics).await, [""; 0]);
}

/// Each attempt takes ten seconds, and each worker runs only `slots` attempts at a time.
fn slow_shop(slots: usize) -> Shop {
    let settings = Settings::default().workflows(|it| it.worker_concurrency(slots));
    let shop = Shop::leased().with_settings(|_| settings);
    shop.with_script(async |mut attempt| {
        sleep(10 * SECOND).await;
        attempt.call("charge").no_effect_if(is_refused).await?;
        Ok(SHIPPED)
    })
}

async fn start_on_two_replicas(shop: &Shop, count: usize) -> [Replica; 2] {
    let replicas = [shop.worker(), shop.worker()];
    for number in 0..count {
        replicas[number % 2].start(&number.to_string()).await;
    }
    replicas
}

fn assert_each_is_charged_once(shop: &Shop, count: usize) {
    for number in 0..count {
        let effects = shop.provider.effects(&number.to_string());
        assert_eq!(effects, CHARGED, "workflow {number}");
    }
}

/// Returns each alert whose metric exceeds its threshold during this time. This ignores how long a
/// rule waits before it fires, so it reports at least what Prometheus would.
async fn alerts_during(time: Duration, metrics: &Metrics) -> Vec<&'static str> {
    let rules = RULES.split("- alert: Idempotency").skip(1);
    // The rule for missing metrics has no threshold.
    let rules = rules.filter(|text| !text.starts_with("MetricsMissing"));
    let rules: Vec<_> = rules.map(Rule::parse).collect();
    let mut alerts = BTreeSet::new();
    let end = Instant::now() + time;
    while Instant::now() < end {
        sleep(SCRAPE_INTERVAL).await;
        let scraped = metrics.scrape();
        let raised = rules.iter().filter(|rule| rule.is_exceeded(&scraped));
        alerts.extend(raised.map(|rule| rule.alert));
    }
    alerts.into_iter().collect()
}

struct Rule {
    alert: &'static str,
    metric: &'static str,
    threshold: f64,
}

impl Rule {
    /// Reads the first metric of a rule, and the product after its first `>`, such as `24 * 3600`.
    fn parse(text: &'static str) -> Self {
        let mut words = text.split(['(', ')', '[', '{']);
        let (_, after_comparison) = text.split_once(" > ").unwrap();
        let factors = after_comparison.lines().next().unwrap().split(" * ");
        Self {
            alert: text.lines().next().unwrap(),
            metric: words.find(|word| word.starts_with("idempotency_")).unwrap(),
            threshold: factors.map(|it| it.parse::<f64>().unwrap()).product(),
        }
    }

    fn is_exceeded(&self, scraped: &str) -> bool {
        let samples = scraped.lines().filter_map(|line| line.rsplit_once(' '));
        samples
            .filter(|(series, _)| series.split('{').next() == Some(self.metric))
            .any(|(_, value)| value.parse::<f64>().unwrap() > self.threshold)
    }
}
