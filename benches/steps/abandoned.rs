//! The time in which the worker finishes abandoned payments, against retries of their clients.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use idempotent_runtime::Settings;
use tokio::time::sleep;

use super::{
    backend::{Backend, STORES},
    service::Service,
};

const PAYMENTS: usize = 10_000;
/// The longest backoff after the first failure.
const FIRST_BACKOFF: Duration = Duration::from_secs(1);

pub(crate) async fn report() {
    for store in STORES {
        let retries = measure(store, false).await;
        let worker = measure(store, true).await;
        for (variant, seconds) in [("retries", retries), ("worker", worker)] {
            println!("SECONDS {store}_abandoned/{variant} {seconds:.2}");
        }
        println!("RATIO {store}_abandoned/worker {:.3}", worker / retries);
    }
}

/// Returns the seconds from the start of a service until all journals are closed.
async fn measure(store: &str, has_worker: bool) -> f64 {
    let backend = Backend::start(store).await;
    Service::new(backend.store()).open_journals(PAYMENTS).await;
    backend.vacuum().await;
    sleep(FIRST_BACKOFF).await;

    let start = Instant::now();
    let service = Service::with(
        backend.store(),
        Settings::default()
            .workflows(|workflows| workflows.worker_concurrency(if has_worker { 8 } else { 0 })),
    );
    if !has_worker {
        service.pay(PAYMENTS, 200).await;
    }
    // A count of the journals would slow down the store, so it is only the last check.
    let calls = || service.provider.answered_calls.load(Ordering::Relaxed);
    while calls() < 2 * PAYMENTS
        || service
            .runtime
            .operator()
            .journal_stats()
            .await
            .expect("counts")
            .open
            > 0
    {
        sleep(Duration::from_millis(1)).await;
    }
    let seconds = start.elapsed().as_secs_f64();
    assert_eq!(calls(), 2 * PAYMENTS);
    let drained = service.runtime.drain(Duration::from_secs(5)).await;
    drained.expect("no attempt is running");
    seconds
}
