//! The alert rules match the exported metrics and the runbook. `scripts/test` checks with
//! `promtool` when they fire.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{collections::BTreeSet, fs, time::Duration};

use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, MemoryStore, Settings,
    messages::{
        Consumer, Delivery, Event, InProcessBus, Inbox, Message, MessageBusSettings, Outbox, Relay,
    },
    workflow::{Steps, Workflow},
};
use idempotent_tests::{example::workspace, http::until, sqlite::SqliteFile};
use metrics_exporter_prometheus::PrometheusBuilder;
use serde::{Deserialize, Serialize};
use tokio::time;

const RULES: &str = "prometheus/alerts.yml";

fn read(path: &str) -> String {
    fs::read_to_string(workspace().join("idempotent-runtime").join(path)).unwrap()
}

/// The rest of each line that begins with `prefix`.
fn values(path: &str, prefix: &str) -> BTreeSet<String> {
    read(path)
        .lines()
        .filter_map(|line| line.trim().strip_prefix(prefix))
        .map(str::to_owned)
        .collect()
}

/// The words of the expressions that have an underscore and are not functions.
fn metrics_in_rules() -> BTreeSet<String> {
    let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
    read(RULES)
        .split("expr:")
        .skip(1)
        .map(|rule| rule.split_once("labels:").unwrap().0)
        .flat_map(|expression| expression.split_inclusive(is_separator))
        .filter(|word| word.contains('_') && !word.ends_with('('))
        .map(|word| word.trim_end_matches(is_separator).to_owned())
        .collect()
}

#[test]
fn each_alert_has_a_runbook_entry_a_link_to_it_and_a_test() {
    let alerts = values(RULES, "- alert: ");
    assert!(!alerts.is_empty());
    assert_eq!(alerts, values("src/guide/runbook.md", "### "));
    assert_eq!(alerts, values("prometheus/alerts_test.yml", "- name: "));
    for rule in read(RULES).split("- alert: ").skip(1) {
        let anchor = rule.lines().next().unwrap().to_lowercase();
        assert!(
            rule.contains(&format!("/guide/runbook/index.html#{anchor}\n")),
            "{rule}"
        );
    }
}

#[derive(Deserialize)]
struct Placed;

impl Event for Placed {
    const TYPE: &'static str = "placed";
}

#[derive(Serialize, Deserialize)]
struct Checkout;

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type State = ();
    type Response = ();

    async fn run(self, (): &(), _: &mut Steps) -> Result<(), BoxError> {
        Ok(())
    }
}

#[tokio::test]
async fn each_metric_in_the_rules_is_exported_under_that_name() {
    let prometheus = PrometheusBuilder::new().install_recorder().unwrap();
    // The alert about a worker that does not run must not depend on that worker.
    let _runtime = IdempotencyRuntime::builder(Caller::shared())
        .settings(Settings::default().workflows(|workflows| workflows.worker_concurrency(0)))
        .store(MemoryStore::new())
        .workflow::<Checkout>(())
        .build()
        .unwrap();
    // Waits until the journals are counted.
    time::pause();
    time::sleep(Duration::from_mins(1)).await;
    time::resume();

    let file = SqliteFile::new();
    let pool = file.pool();
    Outbox::migrate(&pool).await.unwrap();
    Inbox::migrate(&pool).await.unwrap();
    let outbox = Outbox::new(pool.clone(), "shop").await.unwrap();
    let mut tx = pool.begin().await.unwrap();
    outbox
        .publish_message(&mut tx, &Message::new("1", Placed::TYPE, "not JSON"))
        .await
        .unwrap();
    tx.commit().await.unwrap();
    let inbox = Inbox::new(pool, "billing").await.unwrap();
    let billing = Consumer::new(inbox, MessageBusSettings::default())
        .unwrap()
        .on(|_: Delivery<Placed>, _| async { Ok(()) });
    let has_reported = until(|| {
        let exported = prometheus.render();
        exported.contains("\noutbox_dead_lettered 1\n") && exported.contains("\noutbox_pending ")
    });
    Relay::new(&outbox, InProcessBus::new().try_subscribe(billing).unwrap())
        .run(has_reported)
        .await;

    let exported = prometheus.render();
    let metrics = metrics_in_rules();
    assert!(metrics.len() >= 10, "{metrics:?}");
    for metric in metrics {
        assert!(
            exported.contains(&format!("# TYPE {metric} ")),
            "`{metric}` is not exported:\n{exported}"
        );
    }
}
