//! A service that orders, charges and ships, in a process of its own.

use std::{io, time::Duration};

use axum::{Extension, Router, http::StatusCode, routing::post};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, PostgresStore, Settings, Tx, idempotent,
    workflow::{StepError, Steps, Workflow},
};
use idempotent_tests::{
    process::{arguments, is_listening},
    provider::{KEYS, ProviderClient, order},
};
use serde::{Deserialize, Serialize};
use sqlx::{Postgres, postgres::PgPoolOptions};
use tokio::net::TcpListener;
use tracing::trace;

use crate::service::Arguments;

/// The provider books all calls for this order.
pub(super) const ORDER: &str = "a";

/// The log lines at which a kill is timed. The effect of a transaction is not committed yet.
pub(crate) const POINTS: [&str; 8] = [
    "the payment begins",
    "order: after the effect",
    "charge: before the effect",
    "charge: after the effect",
    "charge: stored",
    "ship: before the effect",
    "ship: after the effect",
    "the payment ends",
];

#[derive(Serialize, Deserialize)]
pub(super) struct PaymentArguments {
    pub(super) service: Arguments,
    pub(super) provider: String,
    pub(super) has_worker: bool,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "other tests run it in a process of its own"]
async fn serve_payments_until_the_process_is_killed() {
    let arguments: PaymentArguments = arguments();
    let app = Router::new()
        .route("/orders", post(pay))
        .layer(Extension(runtime(&arguments).await));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    is_listening(listener.local_addr().unwrap());
    if let Some(kill) = arguments.service.kill {
        kill.install();
    }
    axum::serve(listener, app).await.unwrap();
}

pub(super) async fn runtime(arguments: &PaymentArguments) -> IdempotencyRuntime {
    let service = &arguments.service;
    let services = Services {
        provider: ProviderClient::new(&arguments.provider, "service"),
        has_transactions: service.redis.is_none(),
    };
    let settings = Settings::default()
        .workflows(|workflows| {
            workflows
                .worker_concurrency(if arguments.has_worker { 8 } else { 0 })
                .worker_interval(Duration::from_millis(100))
        })
        .lease(service.mode.lease())
        // The machine may be slow.
        .store_timeout(Duration::from_secs(10));
    let builder = IdempotencyRuntime::builder(Caller::shared()).settings(settings);
    let namespace = &service.namespace;
    let builder = if let Some(redis) = &service.redis {
        builder.store(
            idempotent_tests::redis::assuming_durable()
                .connect(redis, namespace)
                .await
                .unwrap(),
        )
    } else {
        let pool = PgPoolOptions::new().max_connections(2);
        let pool = pool.connect(&service.database).await.unwrap();
        builder.store(PostgresStore::new(pool, namespace).await.unwrap())
    };
    builder.workflow::<Payment>(services).build().unwrap()
}

#[idempotent(workflow)]
async fn pay(item: String) -> Payment {
    Payment { item }
}

#[derive(Serialize, Deserialize)]
struct Payment {
    item: String,
}

impl Workflow for Payment {
    const NAME: &str = "payment";
    type State = Services;
    type Response = StatusCode;

    async fn run(self, services: &Services, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        trace!("the payment begins");
        steps.set_reference(&self.item);
        services.write(steps, "order", &self.item).await?;
        services.call(steps, "charge", &self.item).await?;
        trace!("charge: stored");
        services.write(steps, "ship", &self.item).await?;
        trace!("the payment ends");
        Ok(StatusCode::CREATED)
    }
}

struct Services {
    provider: ProviderClient,
    has_transactions: bool,
}

impl Services {
    /// Writes a row in a transaction. With the journal in Redis, the step must be a call instead.
    async fn write(&self, steps: &mut Steps, step: &str, item: &str) -> Result<(), StepError> {
        if !self.has_transactions {
            return self.call(steps, step, item).await;
        }
        steps
            .transaction(step, item, async |tx| insert(tx, step, item).await)
            .await
    }

    async fn call(&self, steps: &mut Steps, step: &str, item: &str) -> Result<(), StepError> {
        steps
            .call(step, item, KEYS, |key| self.send(step, key))
            .await
    }

    async fn send(&self, step: &str, key: String) -> io::Result<()> {
        trace!("{step}: before the effect");
        self.provider.send(step, key, order(ORDER)).await?;
        trace!("{step}: after the effect");
        Ok(())
    }
}

async fn insert(tx: &mut Tx<Postgres>, step: &str, item: &str) -> sqlx::Result<()> {
    trace!("{step}: before the effect");
    let insert = sqlx::query("INSERT INTO orders (item, answer) VALUES ($1, $2)");
    insert.bind(item).bind(step).execute(&mut **tx).await?;
    trace!("{step}: after the effect");
    Ok(())
}
