//! A shop that writes an order, and starts its receipt in the same transaction.

use std::{any::Any, marker::PhantomData, sync::Arc};

use axum::{
    Extension, Router,
    extract::State,
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::post,
};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, RuntimeBuilder, Settings, Tx, Verdict, idempotent,
    store::SqlStore,
    testing::finish_workflows,
    workflow::{Steps, Workflow},
};
use idempotent_tests::{
    database::Backend,
    http::{self, Reply, keyed, send},
    provider::{self, KEYS, Provider},
    store::HOUR,
    stored_form::StoredForm,
};
use serde::{Deserialize, Serialize};
use sqlx::{Pool, pool::PoolOptions};
use tower_http::catch_panic::CatchPanicLayer;

pub(super) const WITH_AND_WITHOUT_KEY: [Option<&str>; 2] = [Some("k"), None];

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct SendReceipt {
    pub(super) item: String,
}

impl Workflow for SendReceipt {
    const NAME: &str = "receipt";
    type State = Provider;
    type Response = ();

    async fn run(self, mailer: &Provider, steps: &mut Steps) -> Result<(), BoxError> {
        let order = provider::order(&self.item);
        let mail = |key| mailer.send("mail", Some(key), &order);
        steps.call("mail", &order, KEYS, mail).await?;
        Ok(())
    }
}

/// Charges, and then places an order in a transaction step.
#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) struct Payment<DB> {
    script: String,
    database: PhantomData<fn(DB)>,
}

impl<DB> Payment<DB> {
    pub(super) fn new(script: &str) -> Self {
        Self {
            script: script.to_owned(),
            database: PhantomData,
        }
    }
}

impl<DB: Backend> Workflow for Payment<DB> {
    const NAME: &str = "payment";
    type State = Provider;
    type Response = StatusCode;

    async fn run(self, provider: &Provider, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        let charge = |key| provider.charge(Some(key));
        steps.call("charge", &(), KEYS, charge).await?;
        let write = async |tx: &mut Tx<DB>| place(tx, provider, &self.script).await;
        steps.transaction("order", &(), write).await?;
        Ok(StatusCode::CREATED)
    }
}

/// Not registered.
#[derive(Serialize, Deserialize)]
pub(super) struct Forgotten(pub(super) f64);

impl Workflow for Forgotten {
    const NAME: &str = "forgotten";
    type State = ();
    type Response = ();

    async fn run(self, (): &(), _: &mut Steps) -> Result<(), BoxError> {
        Ok(())
    }
}

/// Writes an order of tea, and starts its receipt. Each part of the `script` then does something
/// more, or is sent as SQL.
pub(super) async fn place<DB: Backend>(
    tx: &mut Tx<DB>,
    provider: &Provider,
    script: &str,
) -> Result<(), BoxError> {
    let receipt = |item: &str| SendReceipt { item: item.into() };
    DB::strings(tx, "INSERT INTO orders VALUES ('tea')".into()).await?;
    tx.start(receipt("tea"));
    for part in script.split("; ") {
        match part {
            "" | "402" | "402 store" | "201 release" | "502 unknown" => {}
            "error" => return Err("sold out".into()),
            "panic" => panic!("the test has planned this panic"),
            "wait" => provider.pass("handler", &provider::order("tea")).await?,
            "slow hook" => tx.after_commit(std::future::pending()),
            "open savepoint" => {
                #[expect(clippy::mem_forget, reason = "the savepoint must stay open")]
                std::mem::forget(tx.savepoint().await?);
            }
            "failed savepoint" => {
                let mut savepoint = tx.savepoint().await?;
                let failed = DB::strings(&mut savepoint, "SELECT * FROM nowhere".into());
                failed.await.unwrap_err();
            }
            "unregistered" => drop(tx.start(Forgotten(1.0))),
            "not a number" => drop(tx.start(Forgotten(f64::NAN))),
            "large" => drop(tx.start(receipt(&"x".repeat(40_000)))),
            sql => match sql.parse::<usize>() {
                Ok(more) => (0..more).for_each(|n| drop(tx.start(receipt(&format!("{n:0500}"))))),
                // The handler ignores an error.
                Err(_) => drop(DB::strings(tx, sql.into()).await),
            },
        }
    }
    Ok(())
}

async fn respond<DB: Backend>(mut tx: Tx<DB>, provider: &Provider, script: &str) -> Response {
    let (verdict, status) = match (place(&mut tx, provider, script).await, script) {
        (Err(_), _) => (None, StatusCode::INTERNAL_SERVER_ERROR),
        (_, "402") => (None, StatusCode::PAYMENT_REQUIRED),
        (_, "402 store") => (Some(Verdict::Store), StatusCode::PAYMENT_REQUIRED),
        (_, "201 release") => (Some(Verdict::Release), StatusCode::CREATED),
        (_, "502 unknown") => (Some(Verdict::OutcomeUnknown), StatusCode::BAD_GATEWAY),
        _ => (None, StatusCode::CREATED),
    };
    (verdict, status).into_response()
}

#[idempotent(transaction)]
pub(super) async fn order<DB: Backend>(
    State(provider): State<Provider>,
    tx: Tx<DB>,
    script: String,
) -> Response {
    respond(tx, &provider, &script).await
}

#[idempotent(transaction, changes_role)]
async fn tenant<DB: Backend>(
    State(provider): State<Provider>,
    tx: Tx<DB>,
    script: String,
) -> Response {
    respond(tx, &provider, &script).await
}

#[idempotent(transaction, isolation = "serializable")]
async fn serializable<DB: Backend>(
    State(provider): State<Provider>,
    tx: Tx<DB>,
    script: String,
) -> Response {
    respond(tx, &provider, &script).await
}

#[idempotent(workflow)]
async fn pay<DB: Backend>(script: String) -> Payment<DB> {
    Payment::new(&script)
}

/// One replica of the shop. Its worker polls only at the start, so it must be told of a workflow.
pub(super) struct Database<DB: Backend> {
    pub(super) pool: Pool<DB>,
    pub(super) provider: Provider,
    pub(super) runtime: IdempotencyRuntime,
    pub(super) app: Router,
    form: StoredForm,
    server: Arc<dyn Any>,
}

impl<DB: Backend> Database<DB> {
    pub(super) async fn new() -> Self {
        Self::with_form(StoredForm::Plaintext).await
    }

    pub(super) async fn with_form(form: StoredForm) -> Self {
        let (options, server) = DB::start().await;
        let pool = PoolOptions::new().connect_lazy_with(options);
        Self::migrate(&pool).await;
        Self::on(pool, form, server.into()).await
    }

    pub(super) async fn migrate(pool: &Pool<DB>) {
        SqlStore::migrate(pool).await.unwrap();
        let create = "CREATE TABLE orders (item TEXT);
            CREATE TABLE parents (id INTEGER PRIMARY KEY);
            CREATE TABLE children (parent INTEGER REFERENCES parents DEFERRABLE INITIALLY DEFERRED)";
        DB::script(pool, create.into()).await.unwrap();
    }

    pub(super) async fn on(pool: Pool<DB>, form: StoredForm, server: Arc<dyn Any>) -> Self {
        let store = SqlStore::new(pool.clone(), "shop").await.unwrap();
        let builder = form.builder(Caller::shared()).store(store);
        Self::build(
            builder.settings(Self::settings()),
            pool,
            Provider::default(),
            form,
            server,
        )
    }

    /// Another replica, with the same provider.
    pub(super) async fn replica(
        &self,
        change: impl FnOnce(RuntimeBuilder) -> RuntimeBuilder,
    ) -> Self {
        let store = SqlStore::new(self.pool.clone(), "shop").await.unwrap();
        let builder = self.form.builder(Caller::shared()).store(store);
        let builder = change(builder.settings(Self::settings()));
        let (pool, server) = (self.pool.clone(), Arc::clone(&self.server));
        Self::build(builder, pool, self.provider.clone(), self.form, server)
    }

    fn settings() -> Settings {
        Settings::default().workflows(|workflows| workflows.worker_interval(HOUR))
    }

    fn build(
        builder: RuntimeBuilder,
        pool: Pool<DB>,
        provider: Provider,
        form: StoredForm,
        server: Arc<dyn Any>,
    ) -> Self {
        let runtime = builder
            .workflow::<SendReceipt>(provider.clone())
            .workflow::<Payment<DB>>(provider.clone())
            .build()
            .unwrap();
        let app = Router::new()
            .route("/", post(order::<DB>))
            .route("/tenant", post(tenant::<DB>))
            .route("/serializable", post(serializable::<DB>))
            .route("/pay", post(pay::<DB>))
            .with_state(provider.clone())
            .layer(Extension(runtime.clone()))
            .layer(CatchPanicLayer::new());
        Self {
            pool,
            provider,
            runtime,
            app,
            form,
            server,
        }
    }

    pub(super) async fn send(&self, path: &str, key: Option<&str>, script: &str) -> Reply {
        let request = match key {
            Some(key) => keyed(path, key, script.to_owned()),
            None => http::post(path).body(script.to_owned().into()).unwrap(),
        };
        send(&self.app, request).await
    }

    pub(super) async fn order(&self, key: Option<&str>, script: &str) -> Reply {
        self.send("/", key, script).await
    }

    pub(super) async fn strings(&self, sql: &str) -> Vec<String> {
        let mut connection = self.pool.acquire().await.unwrap();
        DB::strings(&mut connection, sql.into()).await.unwrap()
    }

    /// Finishes all workflows, and returns the numbers of orders and of mails.
    pub(super) async fn orders_and_mails(&self) -> (usize, usize) {
        finish_workflows(&self.runtime).await;
        let orders = self.strings("SELECT item FROM orders").await;
        (orders.len(), self.provider.calls("mail"))
    }

    pub(super) async fn open_workflows(&self) -> usize {
        self.runtime.operator().journal_stats().await.unwrap().open
    }
}

pub(super) fn without_worker(builder: RuntimeBuilder) -> RuntimeBuilder {
    let settings = Settings::default().workflows(|workflows| workflows.worker_concurrency(0));
    builder.settings(settings)
}
