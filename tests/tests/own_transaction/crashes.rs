//! Replicas in processes of their own, which are killed or frozen at random moments.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    env,
    time::{Duration, SystemTime},
};

use axum::response::{IntoResponse as _, Response};
use futures_util::future::join_all;
use idempotent_runtime::{PostgresStore, Settings};
use idempotent_tests::{
    postgres::proxied,
    process::{Process, arguments, is_listening},
    proxy::Then,
    random::Random,
    wait::eventually,
};
use reqwest::Client;
use serde::{Deserialize, Serialize};
use sqlx::PgPool;
use tokio::{net::TcpListener, time::sleep};

use crate::shop::{Attempt, Outcome, Replica, SHORT_LEASE, Shop, created, execute, runtime};

const CLIENTS: usize = 12;
/// Widens each gap between two statements, so that a fault often falls into it.
const GAP: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Handler {
    FollowsTheGuide,
    IgnoresErrors,
    /// The control: the library stores the response after the commit.
    WithoutStatement,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    /// Lasts longer than the lease.
    Freeze,
    LoseReplyToCommit,
}

#[derive(Serialize, Deserialize)]
struct Arguments {
    handler: Handler,
    store_url: String,
    application_url: String,
    /// `None` keeps the default settings.
    lease: Option<Duration>,
}

async fn place(handler: Handler, attempt: Attempt) -> Outcome<Response> {
    let (mut tx, id) = attempt.insert().await?;
    sleep(GAP).await;
    let response = if handler == Handler::WithoutStatement {
        created(id).into_response()
    } else {
        let record = attempt.context.prepare_record(created(id))?;
        let executed = execute(&mut tx, &record).await;
        if handler == Handler::FollowsTheGuide {
            executed?;
        }
        record.into_response()
    };
    sleep(GAP).await;
    tx.commit().await?;
    sleep(GAP).await;
    Ok(response)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "another test runs this in a process of its own"]
async fn replica() {
    let arguments: Arguments = arguments();
    let store = PostgresStore::connect(&arguments.store_url, "orders").await;
    let mut settings = Settings::default();
    if let Some(lease) = arguments.lease {
        settings = settings.lease(lease);
    }
    let pool = PgPool::connect_lazy(&arguments.application_url).unwrap();
    let script = move |attempt| place(arguments.handler, attempt);
    let replica = Replica::new(runtime(store.unwrap(), settings), pool, script);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    is_listening(listener.local_addr().unwrap());
    axum::serve(listener, replica.app).await.unwrap();
}

/// What the clients have seen, and what the database has. Each pair is a key and the id of an order.
struct History {
    seed: u64,
    successes: BTreeSet<(String, i64)>,
    rows: BTreeSet<(String, i64)>,
}

impl History {
    fn keys_with_a_second_row(&self) -> usize {
        let keys: BTreeSet<_> = self.rows.iter().map(|(key, _)| key).collect();
        self.rows.len() - keys.len()
    }

    /// A transaction that is rolled back leaves a gap in the ids.
    fn has_rolled_back(&self) -> bool {
        let last_id = self.rows.iter().map(|(_, id)| *id).max();
        last_id > self.rows.len().try_into().ok()
    }

    fn assert_exactly_once(&self) {
        let seed = self.seed;
        assert_eq!(self.keys_with_a_second_row(), 0, "CRASH_SEED={seed}");
        assert_eq!(self.successes, self.rows, "CRASH_SEED={seed}");
    }
}

/// Returns the id of the order after a success.
async fn order(client: &Client, url: &str, key: &str) -> Option<i64> {
    let request = client.post(url).header("idempotency-key", key);
    let response = request.body(key.to_owned()).send().await.ok()?;
    response.error_for_status().ok()?.json().await.ok()
}

/// Each client sends a key to the replica that has the faults. A moment later it sends the key to a
/// healthy replica too, until that one answers with a success.
async fn run_with_faults(handler: Handler, faults: &[Fault]) -> History {
    let seed = env::var("CRASH_SEED").map_or_else(
        |_| SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs(),
        |seed| seed.parse().unwrap(),
    );
    let mut random = Random::new(seed);
    let shop = Shop::new().await;
    let (proxy, _) = proxied(shop.database.url(), 1);
    let mut application_url: reqwest::Url = shop.database.url().parse().unwrap();
    let port = proxy.address().port();
    application_url.set_port(Some(port)).unwrap();
    let arguments = Arguments {
        handler,
        store_url: shop.database.url().to_owned(),
        application_url: application_url.into(),
        lease: Some(SHORT_LEASE),
    };
    let start = async || Process::start("crashes::replica", &arguments).await;
    let healthy = start().await;
    let mut victim = start().await;
    let victim_url = RefCell::new(victim.url().to_owned());
    let is_over = Cell::new(false);
    let successes = RefCell::new(BTreeSet::new());
    let http = Client::builder().no_proxy().build().unwrap();

    let request = async |url: &str, key: &str| {
        let id = order(&http, url, key).await?;
        successes.borrow_mut().insert((key.to_owned(), id));
        Some(id)
    };
    let client = async |client| {
        for key in (0..).map(|number| format!("{client}-{number}")) {
            if is_over.get() {
                break;
            }
            let url = victim_url.borrow().clone();
            let retries = async {
                sleep(10 * GAP).await;
                // A handler that ignores an error can leave an unknown outcome, which never ends.
                for _ in 0..100 {
                    if request(healthy.url(), &key).await.is_some() {
                        break;
                    }
                    sleep(10 * GAP).await;
                }
            };
            tokio::join!(request(&url, &key), retries);
        }
    };
    let faults = async {
        for fault in faults {
            sleep(Duration::from_millis(random.between(100, 400))).await;
            match fault {
                Fault::Freeze => {
                    victim.freeze();
                    sleep(2 * SHORT_LEASE).await;
                    victim.thaw();
                }
                Fault::LoseReplyToCommit => proxy.lose_reply_to(b"COMMIT", Then::Close),
                Fault::Kill => {
                    victim.kill().await;
                    victim = start().await;
                    victim.url().clone_into(&mut victim_url.borrow_mut());
                    // The clients wait for the leases of the dead process.
                    sleep(SHORT_LEASE).await;
                }
            }
        }
        sleep(20 * GAP).await;
        is_over.set(true);
        victim
    };
    let (_victim, _) = tokio::join!(faults, join_all((0..CLIENTS).map(client)));

    let rows = sqlx::query_as("SELECT item, id FROM orders").fetch_all(&shop.pool);
    History {
        seed,
        successes: successes.into_inner(),
        rows: rows.await.unwrap().into_iter().collect(),
    }
}

/// Repeats a fault until it has hit the gap that `is_hit` looks for.
async fn repeat_until(handler: Handler, fault: Fault, is_hit: impl Fn(&History) -> bool) {
    for _ in 0..20 {
        if is_hit(&run_with_faults(handler, &[fault]).await) {
            return;
        }
    }
    panic!("{fault:?} has never hit its gap");
}

#[tokio::test]
async fn no_key_has_two_rows_and_each_success_has_its_row() {
    let faults = [
        Fault::Freeze,
        Fault::LoseReplyToCommit,
        Fault::Kill,
        Fault::Kill,
    ];
    let history = run_with_faults(Handler::FollowsTheGuide, &faults.repeat(4)).await;
    history.assert_exactly_once();
    assert!(history.has_rolled_back(), "CRASH_SEED={}", history.seed);
}

/// After a freeze, only an error of the statement rolls a transaction back.
#[tokio::test]
async fn the_same_holds_for_a_handler_that_ignores_the_error_of_the_statement() {
    let is_hit = |history: &History| {
        history.assert_exactly_once();
        history.has_rolled_back()
    };
    repeat_until(Handler::IgnoresErrors, Fault::Freeze, is_hit).await;
}

#[tokio::test]
async fn without_the_statement_each_of_these_faults_leaves_a_second_row() {
    for fault in [Fault::Kill, Fault::Freeze, Fault::LoseReplyToCommit] {
        let is_hit = |history: &History| history.keys_with_a_second_row() > 0;
        repeat_until(Handler::WithoutStatement, fault, is_hit).await;
    }
}

#[tokio::test]
async fn after_a_kill_a_client_with_two_retries_gets_its_success_with_the_default_settings() {
    let shop = Shop::new().await;
    let arguments = Arguments {
        handler: Handler::FollowsTheGuide,
        store_url: shop.database.url().to_owned(),
        application_url: shop.database.url().to_owned(),
        lease: None,
    };
    let healthy = Process::start("crashes::replica", &arguments).await;
    let victim = Process::start("crashes::replica", &arguments).await;
    let victim_url = victim.url().to_owned();
    let http = Client::builder().no_proxy().build().unwrap();

    // The worst case: the handler has just begun, so the whole lease is left.
    let mut gate = shop.pool.begin().await.unwrap();
    sqlx::query("LOCK orders")
        .execute(&mut *gate)
        .await
        .unwrap();
    let kill = async {
        eventually("a claim", async || shop.valid_claims().await == 1).await;
        victim.kill().await;
        gate.rollback().await.unwrap();
    };
    let (first, ()) = tokio::join!(order(&http, &victim_url, "k"), kill);
    assert_eq!(first, None);

    let mut id = None;
    for backoff in [Duration::from_millis(500), Duration::from_secs(1)] {
        sleep(backoff).await;
        id = order(&http, healthy.url(), "k").await;
    }
    assert_eq!(shop.order_ids().await, [id.unwrap()]);
}
