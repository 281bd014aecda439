//! The time from a wake-up to the next step, against a whole payment.

use std::{sync::atomic::Ordering, time::Instant};

use idempotent_runtime::operator::JournalFilter;
use tokio::time::sleep;

use super::{
    backend::{Backend, STORES},
    service::{CLIENTS, Checkout, POLL_INTERVAL, Service},
    stats,
};

const WARM_UP_ROUNDS: usize = 20;
const ROUNDS: usize = 300;
const VARIANTS: [&str; 2] = ["payment", "wake"];

pub(crate) async fn report() {
    for name in STORES {
        let backend = Backend::start(name).await;
        let payments = Service::new(backend.store());
        let checkouts = Service::of::<Checkout>(backend.store(), CLIENTS);
        let mut times = [Vec::new(), Vec::new()];
        for round in 0..WARM_UP_ROUNDS + ROUNDS {
            for index in stats::shuffled(VARIANTS.len(), round) {
                let seconds = match VARIANTS[index] {
                    "payment" => time_payment(&payments, round).await,
                    _ => time_wake(&checkouts, round).await,
                };
                if round >= WARM_UP_ROUNDS {
                    times[index].push(seconds);
                }
            }
        }
        checkouts.stop().await;

        let group = format!("{name}_wake");
        stats::print_comparison(&group, &VARIANTS, &times);
        for (variant, times) in VARIANTS.iter().zip(&times) {
            for percent in [50, 99] {
                let millis = stats::percentile(times, percent) * 1e3;
                println!("P{percent}_MS {group}/{variant} {millis:.3}");
            }
        }
    }
}

async fn time_payment(service: &Service, customer: usize) -> f64 {
    // Like a wake-up, the payment finds idle threads.
    sleep(POLL_INTERVAL).await;
    let start = Instant::now();
    let response = service.send("/calls/2", customer).await;
    let seconds = start.elapsed().as_secs_f64();
    assert_eq!(response.status(), 200);
    seconds
}

/// The next step is a call. So the time includes the write that records it.
async fn time_wake(service: &Service, order: usize) -> f64 {
    let (id, provider) = (format!("order-{order}"), &service.provider);
    provider.is_paid.store(false, Ordering::SeqCst);
    provider.checks.store(0, Ordering::SeqCst);
    service.start(&id, Checkout { order }).await;
    service.wait_for_checks(1).await;
    while is_running(service).await {
        sleep(POLL_INTERVAL).await;
    }
    provider.is_paid.store(true, Ordering::SeqCst);

    sleep(POLL_INTERVAL).await;
    let start = Instant::now();
    service.runtime.wake(&id).await.expect("a wake-up");
    let seconds = (provider.next_shipment().await - start).as_secs_f64();
    service.wait_until_finished(0).await;
    seconds
}

async fn is_running(service: &Service) -> bool {
    let filter = JournalFilter::default();
    let page = service.runtime.operator().journals(&filter).await;
    page.expect("a list").journals[0].is_running
}
