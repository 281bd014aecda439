//! The router of the service.

use std::net::SocketAddr;

use axum::{Json, Router, extract::State, middleware, routing::get};
use idempotent_runtime::IdempotencyRuntime;
use metrics_exporter_prometheus::PrometheusHandle;
use serde_json::{Value, json};

use crate::{
    caller,
    model::Shop,
    resource::{self, Customer, Refund},
};

pub(crate) fn router(
    address: SocketAddr,
    orders: Router<Shop>,
    runtime: IdempotencyRuntime,
    metrics: PrometheusHandle,
) -> Router {
    Router::new()
        .merge(orders.with_state::<()>(Shop::new(address)))
        .merge(resource::routes::<Refund>())
        .merge(resource::routes::<Customer>())
        .layer(middleware::from_fn(caller::identify))
        .route("/health", get(health).with_state(runtime))
        .route("/metrics", get(scrape).with_state(metrics))
}

/// `guarded` is false while the store is down. The status is 200 then, too, because all replicas
/// share the store, and their other routes still work.
async fn health(State(runtime): State<IdempotencyRuntime>) -> Json<Value> {
    let health = runtime.health().await;
    Json(json!({
        "guarded": health.is_guarded(),
        "in_flight": health.in_flight,
        "pending_writes": health.pending_writes,
    }))
}

/// The metrics, for Prometheus.
async fn scrape(State(metrics): State<PrometheusHandle>) -> String {
    // Moves samples into their histograms. The HTTP server of the exporter would do this by itself.
    metrics.run_upkeep();
    metrics.render()
}
