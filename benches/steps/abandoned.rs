//! The time in which the worker finishes abandoned payments, against retries of their clients.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::{
    backend::{Backend, STORES},
    service::{CLIENTS, Payment, Service},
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
    let service = Service::of::<Payment>(backend.store(), if has_worker { CLIENTS } else { 0 });
    if !has_worker {
        service.pay(PAYMENTS, 200).await;
    }
    service.wait_until_finished(2 * PAYMENTS).await;
    let seconds = start.elapsed().as_secs_f64();
    service.stop().await;
    seconds
}
