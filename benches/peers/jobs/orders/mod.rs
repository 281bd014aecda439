//! The highest rate of orders at which one replica keeps up with their receipts.

mod load;
mod service;

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;

use self::load::Load;
use super::{
    database::Database,
    ours::{self, COUNT_UNFINISHED},
    provider::Provider,
};

/// Orders per second.
const RATES: [u32; 10] = [
    250, 500, 750, 1_000, 1_250, 1_500, 1_750, 2_000, 2_500, 3_000,
];
/// One miss can be a stall of the machine, so only the second in a row ends the series.
const MAX_MISSES: u32 = 2;
/// The share of the offered rate by which the orders may fall short, or the backlog may grow.
const TOLERANCE: f64 = 0.01;
const CALL_TIME: Duration = Duration::from_millis(5);
const FINISH_TIMEOUT: Duration = Duration::from_mins(2);

pub(crate) async fn report() {
    let database = Database::start().await;
    let provider = Arc::new(Provider::new(CALL_TIME));
    let (runtime, address) = service::start(&database, Arc::clone(&provider)).await;
    let mut load = Load::connect(address).await;

    let mut highest_rate = 0;
    let mut misses = 0;
    for rate in RATES {
        let measured = load.offer(rate, &provider).await;
        println!("RPS orders/{rate} {:.0}", measured.orders_per_second);
        println!("BACKLOG_PER_S orders/{rate} {:.1}", measured.backlog_growth);

        // The next rate begins without a backlog.
        let finished = timeout(FINISH_TIMEOUT, database.wait_for_zero(COUNT_UNFINISHED));
        finished.await.expect("all receipts are sent");

        let tolerance = f64::from(rate) * TOLERANCE;
        let shortfall = f64::from(rate) - measured.orders_per_second;
        if shortfall <= tolerance && measured.backlog_growth <= tolerance {
            highest_rate = rate;
            misses = 0;
        } else {
            misses += 1;
        }
        if misses == MAX_MISSES {
            break;
        }
    }
    println!("SUSTAINED_RPS orders/ours {highest_rate}");
    ours::drain(&runtime).await;

    let rows = database.number("SELECT count(*) FROM orders").await;
    assert_eq!(rows, load.created_orders());
    assert_eq!(provider.accepted_calls(), rows);
    provider.assert_no_duplicates();
}
