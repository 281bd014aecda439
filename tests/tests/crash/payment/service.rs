//! A service that orders, charges and ships, in a process of its own.

use std::time::Duration;

use axum::{Extension, Router, extract::State, http::StatusCode, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, PostgresStore, RedisStore, Settings, StepError, Steps, Tx,
    idempotent,
};
use idempotent_tests::process::{arguments, is_listening};
use reqwest::Client;
use serde::{Deserialize, Serialize};
use sqlx::{Postgres, postgres::PgPoolOptions};
use tokio::net::TcpListener;
use tracing::trace;

use super::provider::Call;
use crate::service::Arguments;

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
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "other tests run it in a process of its own"]
async fn serve_payments_until_the_process_is_killed() {
    let PaymentArguments { service, provider } = arguments();
    let shop = Shop {
        client: Client::builder().no_proxy().build().unwrap(),
        provider,
        has_transactions: service.redis.is_none(),
    };
    let app = Router::new()
        .route("/orders", post(pay))
        .layer(Extension(runtime(&service).await))
        .with_state(shop);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    is_listening(listener.local_addr().unwrap());
    if let Some(kill) = service.kill {
        kill.install();
    }
    axum::serve(listener, app).await.unwrap();
}

pub(super) async fn runtime(arguments: &Arguments) -> IdempotencyRuntime {
    let settings = Settings::default()
        .lease(arguments.mode.lease())
        // The machine may be slow.
        .store_timeout(Duration::from_secs(5));
    let builder = IdempotencyRuntime::builder(Caller::shared()).settings(settings);
    let namespace = &arguments.namespace;
    let builder = if let Some(redis) = &arguments.redis {
        builder.store(RedisStore::connect(redis, namespace).await.unwrap())
    } else {
        let pool = PgPoolOptions::new().max_connections(2);
        let pool = pool.connect(&arguments.database).await.unwrap();
        builder.store(PostgresStore::new(pool, namespace).await.unwrap())
    };
    builder.build().unwrap()
}

#[idempotent]
async fn pay(
    State(shop): State<Shop>,
    mut steps: Steps,
    item: String,
) -> Result<StatusCode, StepError> {
    trace!("the payment begins");
    steps.reference(&item);
    shop.write(&mut steps, "order", &item).await?;
    shop.call(&mut steps, "charge", &item).await?;
    trace!("charge: stored");
    shop.write(&mut steps, "ship", &item).await?;
    trace!("the payment ends");
    Ok(StatusCode::CREATED)
}

#[derive(Clone)]
struct Shop {
    client: Client,
    provider: String,
    has_transactions: bool,
}

impl Shop {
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
        steps.call(step, item, |key| self.send(step, key)).await
    }

    async fn send(&self, step: &str, key: String) -> reqwest::Result<()> {
        trace!("{step}: before the effect");
        let call = Call {
            step: step.to_owned(),
            key,
        };
        let request = self.client.post(&self.provider).json(&call);
        request.send().await?.error_for_status()?;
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
