//! The time in which a job stores many workflows, and the worker of its replica finishes them.

use std::time::Instant;

use futures_util::{StreamExt as _, stream};

use super::{
    backend::{Backend, STORES},
    service::{CLIENTS, Payment, Service},
};

const PAYMENTS: usize = 10_000;

pub(crate) async fn report() {
    for name in STORES {
        let backend = Backend::start(name).await;
        let service = Service::of::<Payment>(backend.store(), CLIENTS);
        let start = Instant::now();
        let print = |event: &str| {
            let seconds = start.elapsed().as_secs_f64();
            println!("SECONDS {name}_start/{event} {seconds:.2}");
        };
        stream::iter(0..PAYMENTS)
            .for_each_concurrent(CLIENTS, async |invoice| {
                let id = format!("invoice-{invoice}");
                service.start(&id, Payment { calls: 2 }).await;
            })
            .await;
        print("stored");
        service.wait_until_finished(2 * PAYMENTS).await;
        print("finished");
        service.stop().await;
    }
}
