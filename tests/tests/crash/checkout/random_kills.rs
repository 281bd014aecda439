//! Two replicas are killed at random moments, the provider fails, and half of the customers never
//! retry.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use idempotent_tests::{
    postgres::PostgresDatabase,
    process::Process,
    provider::{Plan, Provider},
    random::Random,
    redis::RedisServer,
    wait::eventually,
};
use parking_lot::Mutex;
use tokio::{join, sync::watch, time::sleep};

use super::{deployment::Deployment, order::Order, replica::Replica};
use crate::killed::seeded_random;

const CHECKOUTS: u16 = 300;
/// A group of customers arrives before each kill. So a slow machine has as many kills as a fast
/// one.
const GROUP: u16 = 10;
const KILLS: u16 = CHECKOUTS / GROUP;
/// Each of them hits one call in 25.
const FAULTS: [Plan; 5] = [
    Plan::RefuseConnection,
    Plan::ServerError,
    Plan::LoseReply,
    Plan::HangBeforeEffect,
    Plan::Hang,
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_checkout_on_postgres_ends_by_itself_and_the_books_balance() {
    let database = PostgresDatabase::new().await;
    check(Deployment::on_postgres(database.url()).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_checkout_on_redis_ends_by_itself_and_the_books_balance() {
    let server = RedisServer::start();
    check(Deployment::on_redis(&server).await).await;
}

#[expect(clippy::print_stdout, reason = "shows what the run has covered")]
async fn check(deployment: Deployment) {
    let mut random = seeded_random();
    let faults = fail_at_random(&deployment.provider, random.fork());
    let run = Run {
        deployment: &deployment,
        urls: watch::Sender::default(),
        arrived: watch::Sender::default(),
    };
    let orders = (0..CHECKOUTS).map(Order);
    let customers = orders.clone().map(|order| run.buy(order, random.fork()));
    let customers = join_all(customers);
    let ((_replicas, interrupted), answered) = join!(run.kill_replicas(random), customers);
    deployment.until_all_journals_closed().await;

    let mut outcomes = BTreeMap::<_, u16>::new();
    let mut abandoned = BTreeSet::new();
    for (order, is_answered) in orders.zip(answered) {
        if !is_answered && deployment.effects(order).await.is_empty() {
            assert_eq!(deployment.stored_status(order).await, None, "{order:?}");
            continue;
        }
        deployment.assert_finished(order).await;
        *outcomes.entry(order.outcome()).or_default() += 1;
        if !is_answered {
            abandoned.insert(order);
        }
    }

    let hits = interrupted.iter().filter(|hit| !hit.is_empty()).count();
    let interrupted: BTreeSet<_> = interrupted.into_iter().flatten().collect();
    let recovered = abandoned.intersection(&interrupted).count();
    let faults = faults.lock();
    println!("{outcomes:?}\n{faults:?}");
    println!(
        "{hits} of {KILLS} kills interrupted {} checkouts. The worker finished {} checkouts \
         without a customer, {recovered} of them after a kill.",
        interrupted.len(),
        abandoned.len(),
    );
    assert!(
        hits >= usize::from(KILLS / 2),
        "too few kills hit a journal"
    );
    assert!(
        recovered >= 10,
        "too few kills left a journal to the worker"
    );
    assert_eq!(faults.len(), FAULTS.len());
}

/// Returns how often each fault has happened.
fn fail_at_random(provider: &Provider, mut random: Random) -> Arc<Mutex<BTreeMap<Plan, usize>>> {
    let faults = Arc::<Mutex<BTreeMap<Plan, usize>>>::default();
    let counts = Arc::clone(&faults);
    provider.plan_with(move |_| {
        let Some(&fault) = FAULTS.get(random.below(25)) else {
            return Plan::Succeed;
        };
        *counts.lock().entry(fault).or_default() += 1;
        fault
    });
    faults
}

struct Run<'a> {
    deployment: &'a Deployment,
    /// The replicas that are running, as a load balancer knows them.
    urls: watch::Sender<Vec<String>>,
    /// How many customers have arrived.
    arrived: watch::Sender<u16>,
}

impl Run<'_> {
    /// Returns whether the customer has got the final response.
    async fn buy(&self, order: Order, mut random: Random) -> bool {
        let mut arrived = self.arrived.subscribe();
        arrived.wait_for(|&count| count > order.0).await.unwrap();
        let attempts = if order.0.is_multiple_of(2) { 1 } else { 500 };
        for _ in 0..attempts {
            sleep(Duration::from_millis(random.between(0, 200))).await;
            let mut urls = self.urls.borrow().clone();
            let url = urls.swap_remove(random.below(urls.len()));
            if self.deployment.try_checkout(&url, order).await.is_some() {
                return true;
            }
        }
        assert_eq!(
            attempts,
            1,
            "{:#?}",
            self.deployment.open_journals().await.get(&order)
        );
        false
    }

    /// Returns the replicas that are still running, and the orders that each kill has interrupted.
    async fn kill_replicas(&self, mut random: Random) -> (Vec<(String, Process)>, Vec<Vec<Order>>) {
        let provider = &self.deployment.provider;
        let mut replicas = vec![self.start("a").await, self.start("b").await];
        let mut interrupted = Vec::new();
        for kill in 0..KILLS {
            let calls = provider.log().len() + 3 + random.below(6);
            self.arrived.send_modify(|count| *count += GROUP);
            let is_busy = async || provider.log().len() >= calls;
            eventually("the new checkouts call the provider", is_busy).await;
            sleep(Duration::from_millis(random.between(0, 200))).await;

            let (name, process) = replicas.swap_remove(random.below(2));
            self.urls
                .send_modify(|urls| urls.retain(|url| url != process.url()));
            process.kill().await;
            interrupted.push(self.journals_of(&name).await);
            replicas.push(self.start(&format!("after-kill-{kill}")).await);
        }
        (replicas, interrupted)
    }

    async fn start(&self, name: &str) -> (String, Process) {
        let replica = Replica {
            lease: Duration::from_secs(4),
            call_timeout: Duration::from_secs(1),
            ..self.deployment.replica(name)
        };
        let process = replica.start().await;
        self.urls
            .send_modify(|urls| urls.push(process.url().to_owned()));
        (replica.name, process)
    }

    /// The orders with an open journal and a lease, whose last call came from this replica.
    async fn journals_of(&self, replica: &str) -> Vec<Order> {
        let mut journals = self.deployment.open_journals().await;
        let calls = self.deployment.provider.log();
        journals.retain(|order, journal| {
            let last = calls.iter().rfind(|call| Order::of(call) == *order);
            journal.is_running && last.is_some_and(|call| call.is_from(replica))
        });
        journals.into_keys().collect()
    }
}
