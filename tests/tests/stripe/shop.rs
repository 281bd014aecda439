//! The replicas of the shop, their database, and the requests of customers and agents.

use std::{
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use idempotent_runtime::{
    Caller, IdempotencyRuntime, PostgresStore, Settings,
    operator::{JournalFilter, OpenJournal},
};
use idempotent_tests::{
    example::{address, binary},
    postgres::PostgresDatabase,
    wait::eventually,
};
use parking_lot::Mutex;
use reqwest::{Client, RequestBuilder};
use serde_json::{Value, json};
use sqlx::PgPool;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
};

use crate::world::{Method, WEBHOOK_SECRET, World};

/// The password of each account that a test inserts.
pub(crate) const PASSWORD: &str = "secret";

#[derive(Clone, Copy)]
pub(crate) struct Options {
    pub(crate) payment_timeout_seconds: u32,
    pub(crate) worker_interval: &'static str,
    pub(crate) call_grace_period: &'static str,
}

/// A customer has all the time that a slow machine needs.
pub(crate) const PATIENT: Options = Options {
    payment_timeout_seconds: 3600,
    worker_interval: "200ms",
    call_grace_period: "1ms",
};

/// For customers who never pass 3-D Secure in time.
pub(crate) const IMPATIENT: Options = Options {
    payment_timeout_seconds: 1,
    ..PATIENT
};

/// The worker does not look for due checks, so only a webhook continues a waiting order.
pub(crate) const WEBHOOKS_ONLY: Options = Options {
    worker_interval: "1h",
    ..PATIENT
};

/// Each repeat of a call counts as a day late, when Stripe has forgotten its key.
pub(crate) const A_DAY_LATE: Options = Options {
    call_grace_period: "24h",
    ..PATIENT
};

pub(crate) struct Shop {
    processes: Mutex<Vec<(String, Child)>>,
    /// The log of all replicas.
    log: Arc<Mutex<String>>,
    pub(crate) world: Arc<World>,
    pub(crate) pool: PgPool,
    /// It has no workflows, and serves only to look at journals.
    pub(crate) runtime: IdempotencyRuntime,
    pub(crate) client: Client,
    options: Options,
    database: PostgresDatabase,
}

impl Shop {
    /// Starts one replica, with the customer `ada`, the agent `sam` and the operator `otto`.
    pub(crate) async fn start(options: Options) -> Self {
        let database = PostgresDatabase::new().await;
        let mut migrate = Command::new(binary("stripe-shop"));
        let migrate = migrate.arg("migrate").env("DATABASE_URL", database.url());
        let migrated = migrate.output().await.unwrap();
        assert!(migrated.status.success(), "{migrated:?}");
        let pool = database.pool(4);
        let settings: Settings = serde_json::from_value(settings(options)).unwrap();
        let settings = settings.lease(Duration::from_mins(1));
        let runtime = IdempotencyRuntime::builder(Caller::subject())
            .settings(settings)
            .store(PostgresStore::new(pool.clone(), "shop").await.unwrap());
        let shop = Self {
            processes: Mutex::default(),
            log: Arc::default(),
            world: World::start().await,
            pool,
            runtime: runtime.build().unwrap(),
            client: Client::builder().no_proxy().build().unwrap(),
            options,
            database,
        };
        shop.add_account("ada", "customer").await;
        shop.add_account("sam", "support").await;
        shop.add_account("otto", "operator").await;
        shop.start_replica().await;
        shop
    }

    pub(crate) fn command(&self) -> Command {
        let timeout = self.options.payment_timeout_seconds;
        let mut command = Command::new(binary("stripe-shop"));
        command
            .env_clear()
            .env("DATABASE_URL", self.database.url())
            .env("LISTEN", "127.0.0.1:0")
            .env("NAMESPACE", "shop")
            .env("STRIPE_URL", &self.world.url)
            .env("STRIPE_SECRET_KEY", "sk_test_shop")
            .env("STRIPE_PUBLISHABLE_KEY", "pk_test_shop")
            .env("STRIPE_WEBHOOK_SECRET", WEBHOOK_SECRET)
            .env("WAREHOUSE_URL", &self.world.url)
            .env("PAYMENT_TIMEOUT_SECONDS", timeout.to_string())
            .env("IDEMPOTENCY_SETTINGS", settings(self.options).to_string())
            .kill_on_drop(true);
        command
    }

    pub(crate) async fn start_replica(&self) {
        self.start_replica_with(&[]).await;
    }

    #[expect(clippy::print_stderr, reason = "a failed test shows the log")]
    pub(crate) async fn start_replica_with(&self, variables: &[(&str, &str)]) {
        let mut command = self.command();
        command.envs(variables.iter().copied());
        let command = command.arg("serve").stdout(Stdio::piped());
        let mut process = command.stderr(Stdio::piped()).spawn().unwrap();
        let mut log = BufReader::new(process.stderr.take().unwrap()).lines();
        let kept = Arc::clone(&self.log);
        tokio::spawn(async move {
            while let Ok(Some(line)) = log.next_line().await {
                eprintln!("{line}");
                kept.lock().extend([&line, "\n"]);
            }
        });
        let url = address(&mut process).await;
        self.processes.lock().push((url.clone(), process));
        self.world.replicas.send_modify(|urls| urls.push(url));
    }

    /// Kills a replica with SIGKILL. They are numbered from the oldest.
    pub(crate) async fn kill_replica(&self, number: usize) {
        self.take_replica(number).kill().await.unwrap();
    }

    pub(crate) fn take_replica(&self, number: usize) -> Child {
        let (url, process) = self.processes.lock().remove(number);
        let replicas = &self.world.replicas;
        replicas.send_modify(|urls| urls.retain(|other| *other != url));
        process
    }

    /// The replicas take turns.
    pub(crate) fn url(&self, path: &str) -> String {
        static TURN: AtomicUsize = AtomicUsize::new(0);
        let urls = self.world.replicas.borrow();
        let turn = TURN.fetch_add(1, Ordering::Relaxed);
        format!("{}{path}", urls[turn % urls.len()])
    }

    pub(crate) fn get(&self, account: &str, path: &str) -> RequestBuilder {
        (self.client.get(self.url(path))).basic_auth(account, Some(PASSWORD))
    }

    pub(crate) fn post(&self, account: &str, path: &str, key: &str) -> RequestBuilder {
        let request = self.client.post(self.url(path));
        (request.basic_auth(account, Some(PASSWORD))).header("Idempotency-Key", key)
    }

    pub(crate) async fn add_account(&self, name: &str, role: &str) -> i64 {
        let sql = "INSERT INTO accounts (name, role, password_digest) VALUES ($1, $2, sha256($3))
            RETURNING id";
        let insert = sqlx::query_scalar(sql).bind(name).bind(role);
        let inserted = insert.bind(PASSWORD.as_bytes()).fetch_one(&self.pool);
        inserted.await.unwrap()
    }

    /// The body of a checkout.
    pub(crate) async fn form(&self, item: &str, method: Method) -> Value {
        let id = self.world.emulator.payment_method(method).await;
        json!({ "item": item, "payment_method": id, "payment_type": method.payment_type() })
    }

    /// Ada sends one checkout. Returns the status and the new order. She retries only while the shop
    /// cannot reach its database, which happens on a slow machine.
    pub(crate) async fn buy(&self, item: &str, method: Method) -> (u16, i64) {
        let form = self.form(item, method).await;
        let before = self.newest_order().await;
        let mut answer = (0, Value::Null);
        eventually("the shop reaches its database", async || {
            let request = self.post("ada", "/orders", &format!("after-{before}"));
            answer = reply(request.json(&form)).await;
            answer.0 != 503
        })
        .await;
        let order = self.newest_order().await;
        assert!(order > before, "{answer:?}");
        (answer.0, order)
    }

    /// Returns the status of the answer to the agent.
    pub(crate) async fn refund(&self, order: i64, cents: i64, key: &str) -> u16 {
        let request = self.post("sam", &format!("/orders/{order}/refunds"), key);
        reply(request.json(&json!({ "cents": cents }))).await.0
    }

    /// Ada passes or fails 3-D Secure, as her browser would.
    pub(crate) async fn authenticate(&self, order: i64, success: bool) {
        let path = format!("/orders/{order}/client-secret");
        let (status, body) = reply(self.get("ada", &path)).await;
        assert_eq!(status, 200);
        let secret = body["client_secret"].as_str().unwrap();
        assert!(self.world.authenticate(secret, success).await);
    }

    /// Ada's order, from the status route.
    pub(crate) async fn order(&self, order: i64) -> Value {
        reply(self.get("ada", &format!("/orders/{order}"))).await.1
    }

    pub(crate) async fn until(&self, order: i64, state: &str) {
        let what = format!("order {order} is {state}");
        eventually(&what, async || self.order(order).await["state"] == state).await;
    }

    /// The shop logs this line when it counts a lost sale.
    pub(crate) fn is_lost_sale(&self, order: i64) -> bool {
        let line = format!("order {order} ends unpaid through no fault of its card");
        self.log.lock().contains(&line)
    }

    pub(crate) async fn intent(&self, order: i64) -> String {
        let select = sqlx::query_scalar("SELECT payment_intent FROM orders WHERE id = $1");
        select.bind(order).fetch_one(&self.pool).await.unwrap()
    }

    pub(crate) async fn open_journals(&self) -> Vec<OpenJournal> {
        let filter = JournalFilter::new().page_size(100);
        let page = self.runtime.operator().journals(&filter).await;
        page.unwrap().journals
    }

    async fn newest_order(&self) -> i64 {
        let select = sqlx::query_scalar("SELECT coalesce(max(id), 0) FROM orders");
        select.fetch_one(&self.pool).await.unwrap()
    }
}

/// The timeouts are long, because the machine may be slow.
fn settings(options: Options) -> Value {
    let workflows = json!({
        "worker_interval": options.worker_interval,
        "max_backoff": "1s",
        "call_timeout": "15s",
        "call_grace_period": options.call_grace_period,
    });
    json!({ "lease": "5s", "wait": "20s", "store_timeout": "20s", "workflows": workflows })
}

/// Returns the status, and the body if it is JSON.
pub(crate) async fn reply(request: RequestBuilder) -> (u16, Value) {
    let response = request.send().await.unwrap();
    let status = response.status().as_u16();
    (status, response.json().await.unwrap_or_default())
}
