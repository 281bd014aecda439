//! Compares the metrics with the thresholds of the alert rules. It ignores how long a rule waits
//! before it fires, so it reports at least what Prometheus would.

use std::{collections::BTreeSet, fs};

use idempotent_tests::example::workspace;

/// Each alert about the runtime, its metric, and the largest value that raises no alert.
const RULES: [(&str, &str, f64); 14] = [
    ("DoubleEffect", "double_effect", 0.0),
    ("LeaseLost", "lease_lost", 0.0),
    ("OutcomeUnknown", "outcome_unknown", 0.0),
    ("WorkflowParked", "journals_parked", 0.0),
    ("WorkflowPaused", "journals_paused", 0.0),
    ("WorkflowCrashing", "journals_crashing", 0.0),
    ("WorkerLagging", "worker_lag", 300.0),
    ("JournalStuck", "stuck_journal_age", 3600.0),
    (
        "JournalOld",
        "oldest_journal_age",
        4.0 * 7.0 * 24.0 * 3600.0,
    ),
    ("StoreFailing", "degraded", 0.0),
    ("DecryptionFailed", "decryption_failed", 0.0),
    ("BackgroundFailing", "background_errors", 0.0),
    ("RecordsEvicted", "evicted", 0.0),
    ("ResponsesDropped", "unreplayable", 0.0),
];

/// The rules in the README of the example.
const BILLING_RULES: [(&str, &str); 2] = [
    ("InvoiceKeepsFailing", "billing_repeated_failures"),
    ("InvoiceGivenUp", "billing_given_up"),
];

/// `metrics` is the text that Prometheus scrapes.
pub(super) fn raised(metrics: &str) -> impl Iterator<Item = &'static str> {
    let is_raised = |(_, metric, limit): &(_, &str, f64)| {
        largest(metrics, &format!("idempotency_{metric}")) > *limit
    };
    let of_runtime = RULES.into_iter().filter(is_raised).map(|(alert, ..)| alert);
    let of_billing = BILLING_RULES
        .into_iter()
        .filter(|(_, metric)| largest(metrics, metric) > 0.0);
    of_runtime.chain(of_billing.map(|(alert, _)| alert))
}

pub(super) fn largest(metrics: &str, metric: &str) -> f64 {
    let samples = metrics.lines().filter_map(|line| {
        let rest = line.strip_prefix(metric)?;
        rest.starts_with([' ', '{'])
            .then(|| rest.rsplit(' ').next())?
    });
    samples
        .map(|value| value.parse().unwrap())
        .fold(0.0, f64::max)
}

#[test]
fn the_readme_has_the_alerts_about_billing() {
    let readme =
        fs::read_to_string(workspace().join("examples/payments/stripe-shop/README.md")).unwrap();
    for (alert, metric) in BILLING_RULES {
        let rule = format!("- alert: {alert}\n  expr: sum(increase({metric}[");
        assert!(readme.contains(&rule));
    }
}

#[test]
fn the_simulation_watches_each_alert_about_the_runtime() {
    let rules = workspace().join("idempotent-runtime/prometheus/alerts.yml");
    let rules = fs::read_to_string(rules).unwrap();
    let mut unwatched = BTreeSet::new();
    for rule in rules.split("- alert: Idempotency").skip(1) {
        let name = rule.lines().next().unwrap();
        match RULES.iter().find(|(alert, ..)| *alert == name) {
            Some((_, metric, _)) => assert!(rule.contains(&format!("idempotency_{metric}"))),
            None => _ = unwatched.insert(name),
        }
    }
    assert_eq!(unwatched, ["MetricsMissing"].into());
}
