//! One round: clients place orders while faults occur. Then all replicas recover, and the promises
//! are checked.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use futures_util::{StreamExt, stream};
use idempotent_tests::random::Random;
use tokio::task::JoinSet;

use crate::{
    check::{Counts, Findings, Results},
    client::{Client, send},
    cluster::{Cluster, Mode, REPLICAS},
    fault::{Fault, LEASE, STORE_TIMEOUT, watch_machine},
    history::{Attempt, Ms, Outcome, now, pause},
};

const CLIENTS: usize = 24;
/// The pause between two faults. A replica notices within two seconds that the store works again,
/// so the effects of two faults do not overlap.
const PAUSE: (Ms, Ms) = (2100, 2800);

#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) mode: Mode,
    pub(crate) seed: u64,
    /// The round repeats all faults until the clients have placed this number of orders.
    pub(crate) operations: usize,
}

#[derive(Debug)]
pub(crate) struct Report {
    plan: Plan,
    pub(crate) operations: usize,
    requests: usize,
    /// How many requests did not create an order.
    pub(crate) failed: usize,
    rows: usize,
    /// How many keys in Redis never expire.
    pub(crate) keys_without_expiry: usize,
    seconds: Ms,
    pub(crate) findings: Findings,
}

pub(crate) async fn round(plan: Plan) -> Report {
    let start = now();
    let dir = tempfile::tempdir().unwrap();
    let (lease, timeout) = (format!("{LEASE}ms"), format!("{STORE_TIMEOUT}ms"));
    let arguments = ["--lease", &lease, "--store-timeout", &timeout];
    let cluster = Arc::new(Cluster::start(plan.mode, &arguments, dir.path()));
    let mut random = Random::new(plan.seed);

    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        let client = Client::new(Arc::clone(&cluster), random.fork(), number);
        clients.spawn(client.run(Arc::clone(&stop)));
    }
    let faults = async {
        pause(1000).await;
        loop {
            for fault in Fault::all(&mut random) {
                fault.run(&cluster).await;
                pause(random.between(PAUSE.0, PAUSE.1)).await;
            }
            if cluster.history.operations() >= plan.operations {
                break;
            }
        }
        stop.store(true, Relaxed);
        drop(clients.join_all().await);
    };
    tokio::select! {
        () = faults => {}
        () = watch_machine(&cluster.history) => {}
    }
    cluster.until_idle().await;
    let results = results(&cluster, &mut random).await;
    let operations = &results.events.operations;
    let attempts = || {
        operations
            .values()
            .flat_map(|operation| &operation.attempts)
    };
    let is_created = |outcome: &Outcome| matches!(outcome, Outcome::Created { .. });
    Report {
        operations: operations.len(),
        requests: attempts().count(),
        failed: attempts()
            .filter(|attempt| !is_created(&attempt.outcome))
            .count(),
        rows: results.rows.len(),
        keys_without_expiry: cluster.keys_without_expiry(),
        seconds: (now() - start) / 1000,
        findings: results.check(),
        plan,
    }
}

/// Sends each order again to two replicas, and reads the rows and metrics.
async fn results(cluster: &Cluster, random: &mut Random) -> Results {
    let mut events = cluster.history.events();
    let replays = events.operations.iter_mut().map(|(key, operation)| {
        let replicas = [random.below(REPLICAS), random.below(REPLICAS)];
        async move {
            for replica in replicas {
                operation.replays.push(replay(cluster, replica, key).await);
            }
        }
    });
    let replays: Vec<_> = replays.collect();
    stream::iter(replays)
        .buffer_unordered(CLIENTS)
        .count()
        .await;
    let mut counts = Counts::default();
    for (number, replica) in cluster.replicas.iter().enumerate() {
        let address = replica
            .url()
            .unwrap()
            .trim_start_matches("http://")
            .to_owned();
        let failed = r#"idempotency_degraded{operation="claim""#;
        counts
            .failed_claims
            .insert(address, cluster.metric(number, failed).await);
        counts.double_effects += cluster.metric(number, "idempotency_double_effect").await;
    }
    Results {
        mode: cluster.mode,
        events,
        rows: cluster.rows().await,
        counts,
    }
}

/// Sends an order when all faults are over. If Redis has lost the response, the handler runs again,
/// and may fail first.
async fn replay(cluster: &Cluster, replica: usize, key: &str) -> Attempt {
    let mut attempt = send(cluster, replica, key, 5000).await;
    for _ in 0..2 {
        if !matches!(attempt.outcome, Outcome::Rejected(_)) {
            break;
        }
        attempt = send(cluster, replica, key, 5000).await;
    }
    attempt
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Plan { mode, seed, .. } = self.plan;
        let findings = &self.findings;
        let (least, counted) = findings.double_effects;
        write!(
            f,
            "{mode}, seed {seed}, {} s: {} orders ({} undisturbed), {} requests ({} failed), {} rows, {} not guarded, {counted} double effects counted (at least {least}), documented cases: {:?}, broken promises: {}",
            self.seconds,
            self.operations,
            findings.undisturbed,
            self.requests,
            self.failed,
            self.rows,
            findings.unguarded,
            findings.documented,
            findings.broken.len(),
        )
    }
}
