//! A client that sends duplicates: it gives up too early, asks another replica, or sends two
//! requests at once.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use idempotent_tests::{example::is_replay, random::Random};
use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, REPLICAS},
    history::{Attempt, Ms, Order, Outcome, now, pause},
};

/// A client retries an order for this time.
const DEADLINE: Ms = 60_000;
/// A client waits this long for a response. A replica can be frozen for longer, so the client asks
/// another one then.
const TIMEOUT: Ms = 900;

pub(crate) struct Client {
    cluster: Arc<Cluster>,
    random: Random,
    number: usize,
    keys: Vec<String>,
}

impl Client {
    pub(crate) fn new(cluster: Arc<Cluster>, random: Random, number: usize) -> Self {
        Self {
            cluster,
            random,
            number,
            keys: Vec::new(),
        }
    }

    /// Places orders one after another until `stop` is true.
    pub(crate) async fn run(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Relaxed) {
            let uses_old_key = !self.keys.is_empty() && self.random.percent(8);
            let key = if uses_old_key {
                let at = self.random.below(self.keys.len());
                self.keys[at].clone()
            } else {
                self.new_order()
            };
            let (mut first, mut second) = (self.sender(), self.sender());
            if self.random.percent(10) {
                tokio::join!(first.retry(&key), second.retry(&key));
            } else {
                first.retry(&key).await;
            }
            pause(self.random.between(10, 80)).await;
        }
    }

    /// Chooses an order, and returns its key.
    fn new_order(&mut self) -> String {
        let key = format!("{}-{}-{}", self.cluster.mode, self.number, self.keys.len());
        let random = &mut self.random;
        let delay_ms = match random.between(0, 99) {
            0..60 => random.between(0, 20),
            60..90 => random.between(20, 100),
            90..97 => random.between(100, 600),
            // Longer than the lease.
            _ => random.between(1100, 1800),
        };
        let order = Order {
            quantity: random.between(1, 1000),
            delay_ms,
            fail_times: u64::from(random.percent(3)),
        };
        self.cluster.history.add_operation(&key, order);
        self.keys.push(key.clone());
        key
    }

    fn sender(&mut self) -> Sender {
        let replica = self.random.below(REPLICAS);
        Sender {
            cluster: Arc::clone(&self.cluster),
            random: self.random.fork(),
            replica,
        }
    }
}

/// Sends one request at a time.
struct Sender {
    cluster: Arc<Cluster>,
    random: Random,
    replica: usize,
}

impl Sender {
    /// Sends an order until it is created.
    async fn retry(&mut self, key: &str) {
        let start = now();
        while now() < start + DEADLINE {
            let is_impatient = self.random.percent(20);
            let timeout = if is_impatient {
                self.random.between(1, 100)
            } else {
                TIMEOUT
            };
            let attempt = send(&self.cluster, self.replica, key, timeout).await;
            let has_ended = matches!(attempt.outcome, Outcome::Created { .. } | Outcome::Wrong(_));
            self.cluster.history.add_attempt(key, attempt);
            if has_ended {
                return;
            }
            pause(self.random.between(20, 150)).await;
            if self.random.percent(70) {
                self.replica = self.random.below(REPLICAS);
            }
        }
    }
}

/// Sends the order with this key once.
pub(crate) async fn send(cluster: &Cluster, replica: usize, key: &str, timeout: Ms) -> Attempt {
    let from = now();
    let outcome = match cluster.replicas[replica].url() {
        Some(url) => send_to(cluster, &url, key, timeout).await,
        None => Outcome::NoResponse("the replica is not running"),
    };
    Attempt {
        replica,
        from,
        until: now(),
        outcome,
    }
}

async fn send_to(cluster: &Cluster, url: &str, key: &str, timeout: Ms) -> Outcome {
    let order = cluster.history.order(key);
    let request = cluster
        .http
        .post(format!("{url}/orders"))
        .header("Idempotency-Key", format!("\"{key}\""))
        .timeout(Duration::from_millis(timeout))
        .json(&json!({
            "item": key,
            "quantity": order.quantity,
            "delay_ms": order.delay_ms,
            "fail_times": order.fail_times,
        }));
    let response = match request.send().await {
        Ok(response) => response,
        Err(error) if error.is_timeout() => return Outcome::NoResponse("the client gave up"),
        Err(_) => return Outcome::NoResponse("the connection failed"),
    };
    let (status, is_replay) = (response.status().as_u16(), is_replay(&response));
    let Ok(body) = response.text().await else {
        return Outcome::NoResponse("the body is not complete");
    };
    let problem: Value = serde_json::from_str(&body).unwrap_or_default();
    let kind = problem["type"].as_str().unwrap_or("no type").to_owned();
    match status {
        201 => Outcome::Created { is_replay, body },
        409 if kind.ends_with(":in-flight") => Outcome::Rejected(format!("409 {kind}")),
        503 => Outcome::Rejected(format!("503 {kind}")),
        _ => Outcome::Wrong(format!("{status} {body}")),
    }
}
