//! Runs a schedule against one service, with a database and a proxy of its own.
//!
//! ```text
//! first attempts ──► first replica ──► proxy ──► PostgreSQL
//! retries ─────────► second replica ───────────► PostgreSQL
//! ```

use std::{collections::HashMap, iter, sync::Arc, time::Duration};

use axum::Router;
use futures_util::future::{join, join_all, join3};
use idempotent_runtime::{PostgresStore, Settings};
use idempotent_tests::{
    http::{
        Outcome::{self, Fresh, Replayed},
        Runs, keyed, send, until,
    },
    postgres::{PostgresDatabase, delay_commits, proxied},
    proxy::{NewConnections, Proxy},
};
use sqlx::{Executor as _, PgPool};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{
    schedule::{Fault, Period, Route, Schedule},
    service::{Order, Service},
};

const SECOND: Duration = Duration::from_secs(1);
/// Even a patient client gives up after this time.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(90);
const BYSTANDER_REQUESTS_PER_SECOND: u32 = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Variant {
    WithAttribute,
    /// The same handlers on plain sqlx. Nobody retries them.
    Control,
}

pub(crate) struct Results {
    /// The first attempts of the short requests whose clients have stayed.
    pub(crate) attempts: Vec<Attempt>,
    /// Those of the bystander, which are not in `attempts`.
    pub(crate) bystander_attempts: Vec<Attempt>,
    pub(crate) leaving_clients: usize,
    /// The logins of the first replica, after its pool was full.
    pub(crate) logins: usize,
    /// How often a plain handler began although its key was running or had succeeded.
    pub(crate) second_runs: usize,
    /// The orders in a transaction that have several rows.
    pub(crate) doubled_orders: Vec<i64>,
    /// The orders in a transaction that have no row.
    pub(crate) missing_orders: Vec<i64>,
    /// The longest time by which the machine has delayed a timer and a trivial query.
    pub(crate) machine_lag: Duration,
}

pub(crate) struct Attempt {
    route: Route,
    pub(crate) sent_at: Duration,
    pub(crate) ended_at: Duration,
    pub(crate) outcome: Outcome,
}

impl Attempt {
    pub(crate) fn has_failed(&self) -> bool {
        !matches!(self.outcome, Fresh(200) | Replayed(200))
    }

    pub(crate) fn latency(&self) -> Duration {
        self.ended_at.saturating_sub(self.sent_at)
    }
}

struct Client {
    route: Route,
    order: Order,
    sends_at: Duration,
    leaves_after: Option<Duration>,
}

pub(crate) async fn run(schedule: &Schedule, variant: Variant) -> Results {
    let database = PostgresDatabase::new().await;
    let admin = database.pool(2);
    let create = admin.execute("CREATE TABLE orders (number bigint)");
    create.await.unwrap();
    PostgresStore::migrate(&admin).await.unwrap();
    delay_commits(&admin, Duration::ZERO).await;

    let (proxy, pool) = proxied(database.url(), schedule.pool_size);
    let first_store = PostgresStore::new(pool.clone(), "tests").await.unwrap();
    let second_store = PostgresStore::new(pool_without_delay(&database), "tests");
    let second_store = second_store.await.unwrap();
    drop(join_all((0..schedule.pool_size).map(|_| pool.acquire())).await);
    until(|| pool.num_idle() == schedule.pool_size as usize).await;
    let first_logins = proxy.connections();

    let began = Instant::now();
    let service = Service {
        pool,
        began,
        plain_orders: Arc::default(),
        second_runs: Runs::default(),
    };
    let first = match variant {
        Variant::WithAttribute => service
            .clone()
            .with_attribute(first_store, Settings::default()),
        Variant::Control => service.clone().without_attribute(),
    };
    let second = Service {
        pool: second_store.pool().clone(),
        ..service.clone()
    };
    // Waiting duplicates would keep the machine busy with their polls.
    let second = second.with_attribute(second_store, Settings::default().wait(Duration::ZERO));

    let clients = clients(schedule);
    let traffic_end = CancellationToken::new();
    let traffic = async {
        let attempts = clients.iter().map(|client| client.attempt(&first, began));
        let faults = (schedule.faults.iter()).map(|period| inject(period, &proxy, &admin, began));
        // A fault that begins at once must come before the first request.
        let (_, attempts) = join(join_all(faults), join_all(attempts)).await;
        traffic_end.cancel();
        (attempts, proxy.connections() - first_logins)
    };
    let retries = (clients.iter())
        .filter(|_| variant == Variant::WithAttribute)
        .map(|client| client.retry(&second, began, &traffic_end));
    let ((attempts, logins), _, machine_lag) = join3(
        traffic,
        join_all(retries),
        machine_lag(&admin, &traffic_end),
    )
    .await;

    let (bystander_attempts, attempts) =
        (attempts.into_iter().flatten()).partition(|attempt| attempt.route == Route::Bystander);
    let rows = sqlx::query_as("SELECT number, count(*) FROM orders GROUP BY 1");
    let rows: HashMap<i64, i64> = rows.fetch_all(&admin).await.unwrap().into_iter().collect();
    let orders_whose_rows = |are_wrong: fn(i64) -> bool| {
        (clients.iter())
            .filter(|client| matches!(client.route, Route::Transaction | Route::OwnTransaction))
            .map(|client| client.order.number)
            .filter(|number| are_wrong(rows.get(number).copied().unwrap_or(0)))
            .collect()
    };
    Results {
        attempts,
        bystander_attempts,
        leaving_clients: clients
            .iter()
            .filter_map(|client| client.leaves_after)
            .count(),
        logins,
        second_runs: service.second_runs.count(),
        doubled_orders: orders_whose_rows(|count| count > 1),
        missing_orders: orders_whose_rows(|count| count == 0),
        machine_lag,
    }
}

/// The commits of this pool skip the triggers of `delay_commits`. So a retry finds an expired claim
/// at once.
fn pool_without_delay(database: &PostgresDatabase) -> PgPool {
    let pool = database.pool(3);
    let options = pool.connect_options().as_ref().clone();
    pool.set_connect_options(options.options([("session_replication_role", "replica")]));
    pool
}

/// Short requests arrive at a steady rate. The long ones begin at different times, so that a fault
/// meets each phase of a renewal.
fn clients(schedule: &Schedule) -> Vec<Client> {
    let end_of_faults = schedule.end_of_faults();
    let steady = |route, per_second| {
        (0..)
            .map(move |n| SECOND * n / per_second)
            .take_while(move |sends_at| *sends_at < end_of_faults + schedule.aftermath)
            .map(move |sends_at| (route, sends_at, Duration::ZERO))
    };
    let short = steady(schedule.route, schedule.requests_per_second);
    let bystanders =
        steady(Route::Bystander, BYSTANDER_REQUESTS_PER_SECOND).filter(|_| schedule.has_bystander);
    let long_routes = iter::once(schedule.route).chain([Route::Plain; 4]);
    let long = (long_routes.zip(0..))
        .map(|(route, n)| (route, SECOND * 2 * n, end_of_faults.max(SECOND * 42)))
        .filter(|_| schedule.has_long_requests);
    let client = |(number, (route, sends_at, ready_at))| Client {
        route,
        order: Order { number, ready_at },
        sends_at,
        leaves_after: schedule
            .faults
            .iter()
            .filter(|_| route != Route::Bystander)
            .find_map(|period| match period.fault {
                Fault::ClientsLeave(after) if number % 2 == 0 && period.contains(sends_at) => {
                    Some(after)
                }
                _ => None,
            }),
    };
    let requests = short.chain(long).chain(bystanders);
    (0..).zip(requests).map(client).collect()
}

impl Client {
    /// Returns `None` for a long request, and for a client that may leave.
    async fn attempt(&self, replica: &Router, began: Instant) -> Option<Attempt> {
        sleep_until(began + self.sends_at).await;
        let limit = self.leaves_after.unwrap_or(CLIENT_TIMEOUT);
        let outcome = timeout(limit, self.send(replica)).await;
        (self.order.ready_at.is_zero() && self.leaves_after.is_none()).then(|| Attempt {
            route: self.route,
            sent_at: self.sends_at,
            ended_at: began.elapsed(),
            outcome: outcome.unwrap_or(Fresh(504)),
        })
    }

    /// Retries until a success, as soon as the lease of the first attempt can have expired. A client
    /// that had a 2xx retries too, because a response does not prove that its record is stored.
    async fn retry(&self, replica: &Router, began: Instant, traffic_end: &CancellationToken) {
        let lease = match self.route {
            Route::OwnTransaction => SECOND * 10,
            _ => SECOND * 30,
        };
        let lease_end = began + self.sends_at + lease;
        if timeout_at(lease_end, traffic_end.cancelled()).await.is_ok() {
            // The remaining retries come earlier, but a burst would disturb other seeds.
            sleep(self.sends_at / 5).await;
        }
        let retries = async {
            while !matches!(self.send(replica).await, Fresh(200) | Replayed(200)) {
                sleep(SECOND).await;
            }
        };
        // If the retries never succeed, the order has no row, which fails the comparison.
        let _ = timeout(CLIENT_TIMEOUT, retries).await;
    }

    async fn send(&self, replica: &Router) -> Outcome {
        let path = format!("/{:?}", self.route);
        let body = serde_json::to_vec(&self.order).unwrap();
        let request = keyed(&path, &self.order.number.to_string(), body);
        send(replica, request).await.outcome()
    }
}

/// If two faults change the same rule of the proxy, the later change counts.
async fn inject(period: &Period, proxy: &Proxy, admin: &PgPool, began: Instant) {
    if !period.begin.is_zero() {
        sleep_until(began + period.begin).await;
    }
    match period.fault {
        Fault::LateReplies(delay) => proxy.delay_replies(delay),
        Fault::SlowCommits(time) => delay_commits(admin, time).await,
        Fault::Pause => proxy.hold_replies(),
        Fault::Restart => proxy.cut(),
        Fault::SlowLogins { per_second } => proxy.limit_logins(per_second),
        Fault::RefusedLogins => proxy.set_new_connections(NewConnections::Refused),
        Fault::ClientsLeave(_) => {}
    }
    sleep_until(began + period.end).await;
    match period.fault {
        Fault::LateReplies(_) | Fault::Pause | Fault::Restart => proxy.pass(),
        Fault::SlowCommits(_) => delay_commits(admin, Duration::ZERO).await,
        Fault::SlowLogins { .. } => proxy.limit_logins(1000),
        Fault::RefusedLogins => proxy.set_new_connections(NewConnections::Accepted),
        Fault::ClientsLeave(_) => {}
    }
}

async fn machine_lag(admin: &PgPool, traffic_end: &CancellationToken) -> Duration {
    let mut max_lag = Duration::ZERO;
    while !traffic_end.is_cancelled() {
        let due = Instant::now() + SECOND / 10;
        sleep_until(due).await;
        admin.execute("SELECT").await.unwrap();
        max_lag = max_lag.max(due.elapsed());
    }
    max_lag
}
