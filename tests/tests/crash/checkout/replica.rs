//! A replica of the shop, in a process of its own.

use std::time::Duration;

use axum::{Extension, Json, Router, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, PostgresStore, RuntimeBuilder, Settings, idempotent,
};
use idempotent_tests::{
    process::{Process, arguments, is_listening},
    provider::ProviderClient,
};
use serde::{Deserialize, Serialize};
use sqlx::postgres::PgPoolOptions;
use tokio::net::TcpListener;

use super::{
    order::Order,
    workflow::{Checkout, Services},
};

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Replica {
    pub(super) name: String,
    /// The URL of PostgreSQL or Redis.
    pub(super) store: String,
    pub(super) provider: String,
    pub(super) has_worker: bool,
    pub(super) lease: Duration,
    pub(super) call_timeout: Duration,
}

impl Replica {
    pub(super) async fn start(&self) -> Process {
        Process::start("checkout::replica::serve_until_the_process_is_killed", self).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "other tests run it in a process of its own"]
async fn serve_until_the_process_is_killed() {
    let replica: Replica = arguments();
    let settings = Settings::default()
        .workflows(|workflows| {
            workflows
                .worker_concurrency(if replica.has_worker { 8 } else { 0 })
                .worker_interval(Duration::from_millis(200))
                .max_backoff(Duration::from_secs(1))
                .call_timeout(replica.call_timeout)
        })
        .lease(replica.lease)
        // The machine may be slow.
        .store_timeout(Duration::from_secs(10));
    let builder = builder(&replica.store).await.settings(settings);
    let services = Services {
        provider: ProviderClient::new(&replica.provider, &replica.name),
        has_transactions: is_postgres(&replica.store),
    };
    // This comes before the start of the worker, which may kill the process at once.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    is_listening(listener.local_addr().unwrap());

    let runtime = builder.workflow::<Checkout>(services).build().unwrap();
    let app = Router::new()
        .route("/checkouts", post(checkout))
        .layer(Extension(runtime));
    axum::serve(listener, app).await.unwrap();
}

#[idempotent(workflow, subject = order.0)]
async fn checkout(Json(order): Json<Order>) -> Checkout {
    Checkout { order }
}

pub(super) async fn builder(store: &str) -> RuntimeBuilder {
    let builder = IdempotencyRuntime::builder(Caller::subject());
    if is_postgres(store) {
        let pool = PgPoolOptions::new().max_connections(8);
        let pool = pool.connect(store).await.unwrap();
        builder.store(PostgresStore::new(pool, "shop").await.unwrap())
    } else {
        builder.store(
            idempotent_tests::redis::assuming_durable()
                .connect(store, "shop")
                .await
                .unwrap(),
        )
    }
}

fn is_postgres(store: &str) -> bool {
    store.starts_with("postgres")
}
