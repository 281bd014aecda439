//! The replicas of the example, their database, and the requests of its customers.

use std::{
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use idempotent_runtime::{
    Caller, IdempotencyRuntime, PostgresStore, RuntimeBuilder, Settings,
    operator::{JournalFilter, OpenJournal, OperatorHandle},
};
use idempotent_tests::{
    example::{address, binary},
    postgres::PostgresDatabase,
    wait::eventually,
};
use parking_lot::Mutex;
use reqwest::{Client, RequestBuilder};
use serde_json::json;
use sqlx::PgPool;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
};

use crate::world::{Method, WEBHOOK_SECRET, World};

pub(super) const SCHEMA: &str =
    include_str!("../../../../examples/payments/hosted-checkout/schema.sql");

/// Values of `worker_interval`. With the second, only a webhook continues a waiting order.
pub(super) const POLLING: &str = "100ms";
pub(super) const WEBHOOKS_ONLY: &str = "1h";

pub(super) struct Shop {
    processes: Mutex<Vec<Child>>,
    /// What all replicas have logged.
    log: Arc<Mutex<Vec<String>>>,
    pub(super) world: Arc<World>,
    pub(super) pool: PgPool,
    /// It has no workflows, and serves as the operator.
    runtime: IdempotencyRuntime,
    client: Client,
    worker_interval: &'static str,
    warehouse_url: String,
    database: PostgresDatabase,
}

impl Shop {
    /// Starts two replicas.
    pub(super) async fn start(worker_interval: &'static str) -> Self {
        Self::with_warehouse(worker_interval, None).await
    }

    /// Without a `url`, the replicas use the warehouse of the `World`.
    pub(super) async fn with_warehouse(worker_interval: &'static str, url: Option<String>) -> Self {
        let world = World::start().await;
        let database = PostgresDatabase::new().await;
        let pool = database.pool(4);
        sqlx::raw_sql(SCHEMA).execute(&pool).await.unwrap();
        PostgresStore::migrate(&pool).await.unwrap();
        let shop = Self {
            processes: Mutex::default(),
            log: Arc::default(),
            warehouse_url: url.unwrap_or_else(|| world.url.clone()),
            world,
            runtime: runtime_without_worker(&pool).await.build().unwrap(),
            pool,
            client: Client::builder().no_proxy().build().unwrap(),
            worker_interval,
            database,
        };
        shop.start_replica().await;
        shop.start_replica().await;
        shop
    }

    #[expect(clippy::print_stderr, reason = "a failed test shows the log")]
    pub(super) async fn start_replica(&self) {
        let workflows = json!({ "worker_interval": self.worker_interval, "max_backoff": "200ms" });
        let settings = json!({ "lease": "5s", "store_timeout": "20s", "workflows": workflows });
        let mut process = Command::new(binary("hosted-checkout"))
            .env_clear()
            .env("DATABASE_URL", self.database.url())
            .env("LISTEN", "127.0.0.1:0")
            .env("SHOP_NAME", "shop-eu")
            .env("STRIPE_URL", &self.world.url)
            .env("STRIPE_SECRET_KEY", "sk_test_shop")
            .env("STRIPE_WEBHOOK_SECRET", WEBHOOK_SECRET)
            .env("SUCCESS_URL", "https://shop.test/thanks")
            .env("WAREHOUSE_URL", &self.warehouse_url)
            .env("IDEMPOTENCY_SETTINGS", settings.to_string())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut log = BufReader::new(process.stderr.take().unwrap()).lines();
        let lines = Arc::clone(&self.log);
        tokio::spawn(async move {
            while let Ok(Some(line)) = log.next_line().await {
                eprintln!("{line}");
                lines.lock().push(line);
            }
        });
        let url = address(&mut process).await;
        self.processes.lock().push(process);
        self.world.replicas.send_modify(|urls| urls.push(url));
    }

    /// Kills the oldest replica with SIGKILL, after it has started a new one.
    pub(super) async fn replace_replica(&self) {
        self.start_replica().await;
        let mut process = self.processes.lock().remove(0);
        self.world.replicas.send_modify(|urls| drop(urls.remove(0)));
        process.kill().await.unwrap();
    }

    /// Inserts an order of a new customer. Both get the same id, which is also the token.
    pub(super) async fn order(&self, item: &str) -> i64 {
        let sql = "WITH customer AS (
                INSERT INTO customers (token_digest)
                SELECT sha256((count(*) + 1)::text::bytea) FROM customers RETURNING id
            )
            INSERT INTO orders (customer, item, cents) SELECT id, $1, 500 FROM customer
            RETURNING id";
        let insert = sqlx::query_scalar(sql).bind(item);
        insert.fetch_one(&self.pool).await.unwrap()
    }

    /// The replicas take turns.
    pub(super) fn post(&self, path: &str) -> RequestBuilder {
        static TURN: AtomicUsize = AtomicUsize::new(0);
        let urls = self.world.replicas.borrow();
        let url = &urls[TURN.fetch_add(1, Ordering::Relaxed) % urls.len()];
        self.client.post(format!("{url}{path}"))
    }

    /// Returns the link or the status. The status 0 means that the replica was killed.
    pub(super) async fn click(&self, order: i64) -> Result<String, u16> {
        let request = self.post(&format!("/orders/{order}/pay"));
        let response = request.bearer_auth(order).send().await.or(Err(0_u16))?;
        if response.status() != 200 {
            return Err(response.status().into());
        }
        let body: serde_json::Value = response.json().await.or(Err(0_u16))?;
        Ok(body["url"].as_str().unwrap().to_owned())
    }

    pub(super) async fn link(&self, order: i64) -> String {
        self.click(order).await.unwrap()
    }

    /// Clicks until the link is not the `old` one.
    pub(super) async fn next_link(&self, order: i64, old: &str) -> String {
        let is_new = async || self.click(order).await.is_ok_and(|link| link != old);
        eventually("the order gets a new link", is_new).await;
        self.link(order).await
    }

    pub(super) async fn pay(&self, link: &str, method: Method) {
        assert!(self.world.pay_session(link, method).await, "a dead link");
    }

    pub(super) async fn cancel_as_customer(&self, order: i64) -> u16 {
        let request = self.post(&format!("/orders/{order}/cancel"));
        status(request.bearer_auth(order)).await
    }

    pub(super) async fn cancel_as_operator(&self, link: &str) {
        let id = OperatorHandle::id_of_workflow(session_id(link)).unwrap();
        self.runtime.operator().cancel(id).await.unwrap();
    }

    pub(super) async fn journal(&self, link: &str) -> Option<OpenJournal> {
        let id = OperatorHandle::id_of_workflow(session_id(link)).unwrap();
        self.runtime.operator().journal(id).await.unwrap()
    }

    /// Waits until the workflow counts as stuck, and its operator can read this text.
    pub(super) async fn until_stuck(&self, link: &str, text: &str) {
        eventually(&format!("the workflow is stuck: {text}"), async || {
            let journal = self.journal(link).await.unwrap();
            let error = journal.workflow.unwrap().last_error.unwrap_or_default();
            error.contains(text) && !journal.stuck_age.is_zero()
        })
        .await;
    }

    pub(super) fn log_lines(&self, text: &str) -> Vec<String> {
        let mut lines = self.log.lock().clone();
        lines.retain(|line| line.contains(text));
        lines
    }

    /// Waits until a check has seen the newest change at Stripe, and has said "not yet".
    pub(super) async fn until_checked(&self, link: &str) {
        let next_check = async || {
            let journal = self.journal(link).await.unwrap();
            let is_waiting = journal.waiting_step().is_some();
            (journal.workflow.unwrap().next_attempt).filter(|_| is_waiting)
        };
        let mut times = Vec::new();
        self.runtime.wake(session_id(link)).await.unwrap();
        eventually("the workflow checks", async || {
            times.extend(next_check().await);
            times.dedup();
            times.len() > 2
        })
        .await;
    }

    pub(super) async fn state(&self, order: i64) -> String {
        let select = sqlx::query_scalar("SELECT state FROM orders WHERE id = $1");
        select.bind(order).fetch_one(&self.pool).await.unwrap()
    }

    pub(super) async fn until(&self, order: i64, state: &str) {
        let what = format!("order {order} is {state}");
        eventually(&what, async || self.state(order).await == state).await;
    }

    /// Waits until all workflows have ended. Then a shipped order has one payment and one parcel.
    /// Any other order has no parcel, and its payment has gone back.
    pub(super) async fn assert_books_balance(&self) {
        let all = JournalFilter::new();
        let have_ended = async || self.runtime.operator().count(&all).await.unwrap() == 0;
        eventually("all workflows end", have_ended).await;
        let select = sqlx::query_as("SELECT id, state FROM orders");
        let orders: Vec<(i64, String)> = select.fetch_all(&self.pool).await.unwrap();
        for (order, state) in orders {
            let sessions = self.world.sessions.of_order(order);
            let paid = sessions.iter().filter(|it| it["payment_status"] == "paid");
            let refunds = self.world.sessions.refunds(order);
            let refunds = refunds.iter().filter(|status| *status == "succeeded");
            let answers = self.world.warehouse.answers(order);
            let parcels = answers.iter().filter(|status| **status == 201);
            let expected = match state.as_str() {
                "shipped" => (1, 0, 1),
                "refunded" => (1, 1, 0),
                _ => (0, 0, 0),
            };
            let found = (paid.count(), refunds.count(), parcels.count());
            assert_eq!(found, expected, "order {order} is {state}");
            assert!(sessions.iter().all(|it| it["amount_total"] == 500));
        }
        self.world.assert_no_key_had_other_parameters();
    }
}

pub(super) async fn runtime_without_worker(pool: &PgPool) -> RuntimeBuilder {
    let settings = Settings::default()
        .store_timeout(Duration::from_secs(20))
        .workflows(|workflows| workflows.worker_concurrency(0));
    IdempotencyRuntime::builder(Caller::subject())
        .settings(settings)
        .store(PostgresStore::new(pool.clone(), "checkout").await.unwrap())
}

pub(super) fn session_id(link: &str) -> &str {
    link.rsplit('/').next().unwrap()
}

pub(super) async fn status(request: RequestBuilder) -> u16 {
    request.send().await.unwrap().status().into()
}
