//! The speed and the cost with which one worker finishes jobs that were enqueued before it started.

use std::time::Duration;

use super::{
    proxy::Proxy,
    run::{Backlog, JOBS, SLOW_CALL},
    selection::selected,
    variant::Variant,
};

/// Enough that preparing the statements on each connection hardly counts.
const PROXIED_JOBS: i64 = 5_000;

pub(crate) async fn report() {
    let variants = selected(&Variant::ALL, Variant::name);
    for group in selected(&["instant", "50ms", "trips"], |group| group) {
        match group {
            "instant" => compare("backlog_instant", &variants, Duration::ZERO).await,
            "50ms" => compare("backlog_50ms", &variants, SLOW_CALL).await,
            _ => count_round_trips("backlog_instant", &variants).await,
        }
    }
}

async fn compare(group: &str, variants: &[Variant], call_time: Duration) {
    let mut speeds = Vec::new();
    for &variant in variants {
        let backlog = Backlog::enqueue(variant, JOBS).await;
        let pool = backlog.database.connect().await;
        let outcome = backlog.work_off(vec![pool], call_time).await;

        let name = format!("{group}/{}", variant.name());
        outcome.print_speed(&name);
        println!("WAL {name} {}", outcome.wal_bytes / outcome.finished);
        println!("ENQUEUE_WAL {name} {}", backlog.wal_bytes / JOBS);
        speeds.push((variant, outcome.jobs_per_second()));
    }
    if let [(Variant::Ours, ours), others @ ..] = speeds.as_slice() {
        for (other, theirs) in others {
            println!(
                "SPEEDUP {group}/ours_vs_{} {:.2}",
                other.name(),
                ours / theirs
            );
        }
    }
}

/// These runs are not timed, because the proxy slows them down.
async fn count_round_trips(group: &str, variants: &[Variant]) {
    for &variant in variants {
        let backlog = Backlog::enqueue(variant, PROXIED_JOBS).await;
        let proxy = Proxy::start(backlog.database.port()).await;
        let pool = backlog.database.connect_through(&proxy).await;
        // Opening the pool does not count.
        proxy.take_counts();
        let outcome = backlog.work_off(vec![pool], Duration::ZERO).await;

        let counts = proxy.take_counts();
        let per_job = |count: u32| f64::from(count) / outcome.finished as f64;
        let name = format!("{group}/{}", variant.name());
        println!(
            "RTT {name} {:.3}",
            per_job(counts.round_trips + counts.pings)
        );
        println!("PINGS {name} {:.3}", per_job(counts.pings));
    }
}
