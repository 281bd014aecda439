//! Takes many workflows through the phases of a wait, so that each phase can be measured alone.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use idempotent_runtime::store::Store;

use super::service::{Checkout, Service};

pub(crate) const CHECKOUTS: u16 = 40;
/// After this time the second check is due, and `wake` would not be its cause.
const FIRST_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the name of each phase, and what `take_counts` has returned at its end.
pub(crate) async fn measure<T>(
    store: &Arc<dyn Store>,
    mut take_counts: impl AsyncFnMut() -> T,
) -> Vec<(&'static str, T)> {
    // The first cycle opens connections, loads scripts and prepares statements.
    run_cycle(store, "warm-up", &mut take_counts).await;
    run_cycle(store, "order", &mut take_counts).await
}

async fn run_cycle<T>(
    store: &Arc<dyn Store>,
    prefix: &str,
    take_counts: &mut impl AsyncFnMut() -> T,
) -> Vec<(&'static str, T)> {
    let ids: Vec<_> = (0..CHECKOUTS)
        .map(|order| format!("{prefix}-{order}"))
        .collect();
    let caller = Service::of::<Checkout>(Arc::clone(store), 0);
    let wake_all = async || {
        for id in &ids {
            caller.runtime.wake(id).await.expect("a wake-up");
        }
    };
    // With one attempt at a time, no two attempts share a round trip or a commit.
    let new_worker = || Service::of::<Checkout>(Arc::clone(store), 1);
    let check_all = async || {
        let worker = new_worker();
        worker.wait_for_checks(ids.len()).await;
        worker.stop().await;
    };

    let mut phases = Vec::new();
    take_counts().await;
    for (order, id) in ids.iter().enumerate() {
        caller.start(id, Checkout { order }).await;
    }
    phases.push(("start", take_counts().await));
    let first_check = Instant::now();
    check_all().await;
    phases.push(("first_check", take_counts().await));
    wake_all().await;
    assert!(
        first_check.elapsed() < FIRST_INTERVAL,
        "the machine is too busy"
    );
    phases.push(("wake", take_counts().await));
    check_all().await;
    phases.push(("check", take_counts().await));

    let worker = new_worker();
    worker.provider.is_paid.store(true, Ordering::SeqCst);
    wake_all().await;
    worker.wait_until_finished(0).await;
    worker.stop().await;
    caller.stop().await;
    phases
}
