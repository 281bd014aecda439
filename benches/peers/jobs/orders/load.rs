//! Offers orders at a fixed rate, and watches the backlog of their receipts.

use std::{cell::Cell, net::SocketAddr, time::Duration};

use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep_until};

use crate::{client::Client, provider::Provider};

const CONNECTIONS: usize = 64;
const DURATION: Duration = Duration::from_secs(8);
const SAMPLES: u32 = 80;

pub(super) struct Load {
    clients: Vec<Client>,
    created_orders: Cell<i64>,
}

pub(super) struct Measured {
    pub(super) orders_per_second: f64,
    /// Unsent receipts per second.
    pub(super) backlog_growth: f64,
}

impl Load {
    pub(super) async fn connect(address: SocketAddr) -> Self {
        let clients = (0..CONNECTIONS).map(|_| Client::connect(address));
        Self {
            clients: join_all(clients).await,
            created_orders: Cell::new(0),
        }
    }

    pub(super) fn created_orders(&self) -> i64 {
        self.created_orders.get()
    }

    /// Each order has a fixed time. If all connections are busy then, it is sent as soon as one is
    /// free, so the clients catch up after a stall.
    pub(super) async fn offer(&mut self, rate: u32, provider: &Provider) -> Measured {
        let created = &self.created_orders;
        let created_before = created.get();
        let next_order = Cell::new(0);
        let start = Instant::now();
        let end = start + DURATION;

        let clients = self.clients.iter_mut().map(async |client| {
            loop {
                let order = next_order.replace(next_order.get() + 1);
                let due = start + Duration::from_secs(order) / rate;
                if due.max(Instant::now()) >= end {
                    return;
                }
                sleep_until(due).await;
                client
                    .create_order("book", &format!("{rate}-{order:016}"))
                    .await;
                created.update(|orders| orders + 1);
            }
        });
        let backlog = || created.get() - provider.accepted_calls();
        let (_, backlog_growth) = join(join_all(clients), growth_per_second(start, backlog)).await;

        let orders = created.get() - created_before;
        Measured {
            orders_per_second: orders as f64 / DURATION.as_secs_f64(),
            backlog_growth,
        }
    }
}

/// Compares the mean of the second half of the time with the mean of the first half, because a
/// single sample depends on whether a batch has just been committed.
async fn growth_per_second(start: Instant, value: impl Fn() -> i64) -> f64 {
    let mut samples = Vec::new();
    for number in 1..=SAMPLES {
        sleep_until(start + DURATION * number / SAMPLES).await;
        samples.push(value() as f64);
    }
    let (first, second) = samples.split_at(samples.len() / 2);
    let mean = |half: &[f64]| half.iter().sum::<f64>() / half.len() as f64;
    (mean(second) - mean(first)) / (DURATION / 2).as_secs_f64()
}
