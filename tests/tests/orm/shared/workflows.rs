//! Models and events commit with a step of a workflow.

use std::time::Duration;

use axum::{Extension, Router, routing::post};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, Settings, Tx, idempotent,
    messages::Outbox,
    store::SqlStore,
    testing::finish_workflows,
    workflow::{Steps, Workflow},
};
use idempotent_tests::{
    http::Runs,
    process::{Kill, Process, arguments, is_listening},
    wait::eventually,
};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

use super::{Db, MODULE, Placed, Shop, fail_first, request};
use crate::entity::{insert, order};

const BEFORE_COMMIT: &str = "the step has written its event";
const AFTER_COMMIT: &str = "the step has committed its event";

#[idempotent(workflow)]
async fn breakfast(item: String) -> Breakfast {
    Breakfast { item }
}

#[derive(Serialize, Deserialize)]
struct Breakfast {
    item: String,
}

struct Kitchen {
    outbox: Outbox<Db>,
    /// With this counter, the second step fails once after its writes.
    runs: Option<Runs>,
}

impl Workflow for Breakfast {
    const NAME: &str = "breakfast";
    type State = Kitchen;
    type Response = ();

    async fn run(self, kitchen: &Kitchen, steps: &mut Steps) -> Result<(), BoxError> {
        let tea = async |tx: &mut Tx<Db>| insert(&tx.sea_orm(), "tea").await;
        steps.transaction("tea", &(), tea).await?;
        let place = async |tx: &mut Tx<Db>| -> Result<(), BoxError> {
            let order = order::ActiveModel::builder().set_item(&self.item);
            order.save(&tx.sea_orm()).await?;
            let item = self.item.clone();
            kitchen.outbox.publish(tx, &Placed { item }).await?;
            tracing::info!("{BEFORE_COMMIT}");
            Ok(kitchen.runs.as_ref().map_or(Ok(()), fail_first)?)
        };
        steps.transaction("place", &(), place).await?;
        tracing::info!("{AFTER_COMMIT}");
        Ok(())
    }
}

async fn replica(
    url: &str,
    settings: Settings,
    runs: Option<Runs>,
) -> (Router, IdempotencyRuntime) {
    let store = SqlStore::<Db>::connect(url, "shop").await.unwrap();
    let outbox = Outbox::new(store.pool().clone(), "shop").await.unwrap();
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .store(store)
        .settings(settings)
        .workflow::<Breakfast>(Kitchen { outbox, runs })
        .build()
        .unwrap();
    let app = Router::new().route("/", post(breakfast));
    (app.layer(Extension(runtime.clone())), runtime)
}

fn without_worker() -> Settings {
    Settings::default().workflows(|workflows| workflows.worker_concurrency(0))
}

impl Shop {
    async fn assert_committed(&self, items: &[&str], events: i64) {
        assert_eq!(self.items().await, items);
        let count = sqlx::query_scalar("SELECT count(*) FROM outbox_messages");
        let found: i64 = count.fetch_one(self.store.pool()).await.unwrap();
        assert_eq!(found, events);
    }

    /// Starts a replica whose worker must finish the open journal before a retry arrives.
    async fn assert_worker_finishes(&self) {
        let settings = Settings::default()
            .workflows(|workflows| workflows.worker_interval(Duration::from_millis(20)));
        let (app, runtime) = replica(&self.url, settings, None).await;
        let is_closed = async || runtime.operator().journal_stats().await.unwrap().open == 0;
        eventually("the worker closes the journal", is_closed).await;
        self.assert_committed(&["tea", "milk"], 1).await;
        request(&app, "milk").await.assert_replayed(200);
    }
}

#[tokio::test]
async fn a_retry_skips_a_committed_step_and_repeats_a_failed_one() {
    let shop = Shop::new().await;
    let (app, _) = replica(&shop.url, without_worker(), Some(Runs::default())).await;
    request(&app, "milk").await.assert_fresh(502);
    shop.assert_committed(&["tea"], 0).await;
    request(&app, "milk").await.assert_fresh(200);
    request(&app, "milk").await.assert_replayed(200);
    shop.assert_committed(&["tea", "milk"], 1).await;
}

#[tokio::test]
async fn the_worker_skips_a_committed_step_and_repeats_a_failed_one() {
    let shop = Shop::new().await;
    let (app, _) = replica(&shop.url, without_worker(), Some(Runs::default())).await;
    request(&app, "milk").await.assert_fresh(502);
    shop.assert_committed(&["tea"], 0).await;
    shop.assert_worker_finishes().await;
}

#[tokio::test]
async fn the_worker_leaves_one_event_after_a_kill() {
    for (at, items, events) in [
        (BEFORE_COMMIT, &["tea"][..], 0),
        (AFTER_COMMIT, &["tea", "milk"], 1),
    ] {
        let shop = Shop::new().await;
        let kill = Kill {
            at: at.to_owned(),
            after: Duration::ZERO,
        };
        let test = format!("{MODULE}::shared::workflows::serve_until_killed");
        let process = Process::start(&test, &(&shop.url, kill)).await;
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let first = client
            .post(process.url())
            .header("idempotency-key", "\"k\"")
            .header("content-type", "application/json");
        first.body("milk").send().await.unwrap_err();
        process.wait_for_kill().await;
        shop.assert_committed(items, events).await;
        shop.assert_worker_finishes().await;
    }
}

#[tokio::test]
#[ignore = "another test starts it in a process of its own"]
async fn serve_until_killed() {
    let (url, kill): (String, Kill) = arguments();
    kill.install();
    let settings = without_worker().lease(Duration::from_secs(2));
    let (app, _) = replica(&url, settings, None).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    is_listening(listener.local_addr().unwrap());
    axum::serve(listener, app).await.unwrap();
}

#[idempotent(transaction)]
async fn order_tea(mut tx: Tx<Db>, item: String) {
    insert(&tx.sea_orm(), "first tea").await.unwrap();
    tx.start(Breakfast { item });
}

#[tokio::test]
async fn a_workflow_starts_with_the_models_of_its_transaction() {
    let shop = Shop::new().await;
    let (_, runtime) = replica(&shop.url, Settings::default(), None).await;
    let app = Router::new().route("/", post(order_tea));
    let app = app.layer(Extension(runtime.clone()));
    request(&app, "milk").await.assert_fresh(200);
    finish_workflows(&runtime).await;
    shop.assert_committed(&["first tea", "tea", "milk"], 1)
        .await;
}
