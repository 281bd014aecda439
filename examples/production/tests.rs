//! Orders, deposits and the shutdown, on a real PostgreSQL server. Payouts have a file of their own.

use std::time::{Duration, UNIX_EPOCH};

use axum::{Extension, Router, body::Body, extract::Request};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use idempotent_runtime::{
    IdempotencyRuntime,
    operator::JournalFilter,
    testing::{assert_atomic, assert_idempotent, finish_workflows},
};
use idempotent_tests::{
    http::{keyed, send},
    postgres::PostgresDatabase,
    wait::eventually,
};
use serde_json::{Value, json};
use sqlx::PgPool;
use standardwebhooks::Webhook;
use tokio::{net::TcpListener, sync::oneshot};

use crate::{
    bank::Bank,
    database::migrate,
    fake::{Answer, FakeProvider},
    login::add_account,
    router, runtime,
    webhook::Endpoint,
};

const SECRET: &str = "whsec_dGVzdA==";

/// An installation with a new database and one customer, whose balance is zero.
pub(crate) struct Shop {
    database: PostgresDatabase,
    password: String,
    mailer: FakeProvider,
    pub(crate) namespace: &'static str,
    pub(crate) pool: PgPool,
    pub(crate) bank: FakeProvider,
}

impl Shop {
    pub(crate) async fn new() -> Self {
        let database = PostgresDatabase::new().await;
        let pool = database.pool(4);
        migrate(&pool).await.unwrap();
        Self {
            password: add_account(&pool, "ada", "customer").await.unwrap(),
            mailer: FakeProvider::start(Answer::Accept("sent")).await,
            bank: FakeProvider::start(Answer::Accept("pending")).await,
            namespace: "shop",
            database,
            pool,
        }
    }

    pub(crate) async fn runtime(&self) -> IdempotencyRuntime {
        let (bank, mailer) = (Bank(self.bank.client()), self.mailer.client());
        let built = runtime(&self.pool, self.namespace, bank, mailer).await;
        built.unwrap()
    }

    /// The real router.
    pub(crate) fn app(&self, runtime: &IdempotencyRuntime) -> Router {
        let endpoint = Endpoint {
            secret: Webhook::new(SECRET).unwrap(),
            namespace: self.namespace.to_owned(),
        };
        router(self.pool.clone(), runtime.clone(), endpoint).layer(Extension(runtime.clone()))
    }

    pub(crate) fn post(&self, path: &str, key: &str, body: &'static str) -> Request {
        log_in(keyed(path, key, body), "ada", &self.password)
    }

    pub(crate) fn get(&self, path: &str) -> Request {
        log_in(get(path), "ada", &self.password)
    }

    pub(crate) async fn number(&self, query: &'static str) -> i64 {
        let number = sqlx::query_scalar(query).fetch_optional(&self.pool);
        number.await.unwrap().unwrap_or(0)
    }

    pub(crate) async fn balance(&self) -> i64 {
        self.number("SELECT cents FROM balances").await
    }

    pub(crate) async fn execute(&self, statement: &'static str) {
        sqlx::raw_sql(statement).execute(&self.pool).await.unwrap();
    }
}

pub(crate) fn get(path: &str) -> Request {
    Request::get(path).body(Body::empty()).unwrap()
}

pub(crate) fn log_in(mut request: Request, name: &str, password: &str) -> Request {
    let credentials = BASE64_STANDARD.encode(format!("{name}:{password}"));
    let value = format!("Basic {credentials}").parse().unwrap();
    request.headers_mut().insert("authorization", value);
    request
}

/// An event in the form that Standard Webhooks recommends, whose id is only in a header.
fn event(id: &str, kind: &str, data: &Value, secret: &str) -> Request {
    let body = json!({ "type": kind, "timestamp": "2027-01-09T03:00:00Z", "data": data });
    let body = body.to_string();
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed();
    let signature = Webhook::new(secret).unwrap().sign(id, now, body.as_bytes());
    Request::post("/webhook")
        .header("webhook-id", id)
        .header("webhook-timestamp", now)
        .header("webhook-signature", signature.unwrap())
        .body(body.into())
        .unwrap()
}

fn deposit(id: &str) -> Value {
    json!({ "id": id, "cents": 500, "reference": "shop/1" })
}

fn settled(event_id: &str, deposit: &Value) -> Request {
    event(event_id, "deposit.settled", deposit, SECRET)
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_order_is_written_once_even_in_a_crash_and_gets_one_receipt() {
    let shop = Shop::new().await;
    let runtime = shop.runtime().await;
    let app = shop.app(&runtime);
    let order = |key| shop.post("/orders", key, r#"{"item":"tea"}"#);

    assert_idempotent(app.clone(), order("first")).await;
    assert_atomic(shop.database.url(), app, order("second")).await;
    assert_eq!(shop.number("SELECT count(*) FROM orders").await, 2);

    finish_workflows(&runtime).await;
    assert_eq!(shop.mailer.requests("sent").len(), 2);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_receipt_outlasts_a_broken_mail_service_and_is_sent_once() {
    let shop = Shop::new().await;
    let runtime = shop.runtime().await;
    let app = shop.app(&runtime);
    shop.mailer.answer(Answer::LoseReply);

    let unknown = shop.post("/orders", "unknown", r#"{"item":"vase"}"#);
    send(&app, unknown).await.assert_fresh(404);
    let order = shop.post("/orders", "first", r#"{"item":"tea"}"#);
    send(&app, order).await.assert_fresh(201);
    let has_arrived = async || !shop.mailer.requests("paid").is_empty();
    eventually("the first try has sent the mail", has_arrived).await;

    shop.mailer.answer(Answer::Accept("sent"));
    finish_workflows(&runtime).await;
    shop.mailer.settle("sent");
    let receipt = json!({ "customer": 1, "order": 1 });
    assert_eq!(shop.mailer.requests("sent"), [receipt]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_rejected_receipt_is_sent_once_the_cause_is_repaired() {
    let shop = Shop::new().await;
    let runtime = shop.runtime().await;
    shop.mailer.answer(Answer::Reject(422));
    let order = shop.post("/orders", "first", r#"{"item":"tea"}"#);
    send(&shop.app(&runtime), order).await.assert_fresh(201);
    let operator = runtime.operator();
    let has_failed = async || {
        let open = operator.journals(&JournalFilter::new()).await.unwrap();
        open.journals[0].workflow.as_ref().unwrap().failed_attempts > 0
    };
    eventually("the mail service rejects the receipt", has_failed).await;

    shop.mailer.answer(Answer::Accept("sent"));
    finish_workflows(&runtime).await;
    assert_eq!(shop.mailer.requests("sent").len(), 1);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_deposit_is_credited_once_even_after_its_record_has_expired() {
    let shop = Shop::new().await;
    let app = shop.app(&shop.runtime().await);
    let (first, second) = (deposit("dep_1"), deposit("dep_2"));

    assert_idempotent(app.clone(), settled("msg_1", &first)).await;
    assert_atomic(shop.database.url(), app.clone(), settled("msg_2", &second)).await;
    assert_eq!(shop.balance().await, 1000);

    shop.execute("TRUNCATE idempotency_records").await;
    send(&app, settled("msg_1", &first)).await.assert_fresh(200);
    assert_eq!(shop.balance().await, 1000);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn two_events_for_one_deposit_credit_it_once() {
    let shop = Shop::new().await;
    let app = shop.app(&shop.runtime().await);
    let report = async |id| send(&app, settled(id, &deposit("dep_1"))).await;

    let (first, second) = tokio::join!(report("msg_1"), report("msg_2"));
    first.assert_fresh(200);
    second.assert_fresh(200);
    assert_eq!(shop.balance().await, 500);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_forged_or_pending_event_credits_nothing_and_does_not_block_the_settled_one() {
    let shop = Shop::new().await;
    let app = shop.app(&shop.runtime().await);
    let deposit = deposit("dep_1");
    let forged = event("msg_2", "deposit.settled", &deposit, "whsec_Zm9yZ2Vk");
    send(&app, forged).await.assert_fresh(401);
    let pending = event("msg_1", "deposit.pending", &deposit, SECRET);
    send(&app, pending).await.assert_fresh(200);
    assert_eq!(shop.balance().await, 0);

    let reply = send(&app, settled("msg_2", &deposit)).await;
    reply.assert_fresh(200);
    assert_eq!(shop.balance().await, 500);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_deposit_for_another_installation_credits_nothing() {
    let shop = Shop::new().await;
    let app = shop.app(&shop.runtime().await);
    for (id, reference) in [
        ("a", Some("staging/1")),
        ("b", Some("shop-eu/1")),
        ("c", Some("shop1")),
        ("d", None),
    ] {
        let foreign = json!({ "id": id, "cents": 500, "reference": reference });
        send(&app, settled(id, &foreign)).await.assert_fresh(200);
    }
    assert_eq!(shop.balance().await, 0);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_deposit_that_arrives_before_its_account_is_credited_by_a_resend() {
    let shop = Shop::new().await;
    let app = shop.app(&shop.runtime().await);
    let early = json!({ "id": "dep_1", "cents": 500, "reference": "shop/2" });
    send(&app, settled("msg_1", &early)).await.assert_fresh(500);

    add_account(&shop.pool, "ben", "customer").await.unwrap();
    send(&app, settled("msg_1", &early)).await.assert_fresh(200);
    assert_eq!(shop.balance().await, 500);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_replica_with_a_different_namespace_does_not_start() {
    let shop = Shop::new().await;
    let start = async |namespace| {
        let (bank, mailer) = (Bank(shop.bank.client()), shop.mailer.client());
        runtime(&shop.pool, namespace, bank, mailer).await.map(drop)
    };
    start("shop").await.unwrap();
    let error = start("shpo").await.unwrap_err().to_string();
    assert!(error.contains("set NAMESPACE to `shop`"), "{error}");
    start("shop").await.unwrap();

    shop.execute("DELETE FROM installation").await;
    start("staging").await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_readiness_check_fails_during_the_delay_while_orders_still_succeed() {
    let shop = Shop::new().await;
    let runtime = shop.runtime().await;
    let app = shop.app(&runtime);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (signal, received) = oneshot::channel();
    let server = runtime
        .serve_router(listener, app.clone())
        .with_graceful_shutdown(async { received.await.unwrap() })
        .shutdown_delay(Duration::from_hours(1))
        .shutdown_limit(Duration::from_hours(2));
    tokio::spawn(server.into_future());
    let readiness = async || send(&app, get("/ready")).await.status;
    eventually("it is ready", async || readiness().await == 200).await;

    signal.send(()).unwrap();
    eventually("it is not ready", async || readiness().await == 503).await;
    let order = shop.post("/orders", "first", r#"{"item":"tea"}"#);
    send(&app, order).await.assert_fresh(201);
}
