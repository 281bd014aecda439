//! The routes, and the data that their handlers share.

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Json, Router,
    extract::State,
    middleware,
    routing::{get, post},
};
use idempotent_runtime::IdempotencyRuntime;
use metrics_exporter_prometheus::PrometheusHandle;
use serde_json::{Value, json};

use crate::{
    caller,
    orders::Failures,
    resource::{self, Customer, Refund},
    table::Table,
};

/// The data of the shop, without its orders. It is kept in memory, and lost when the program ends.
#[derive(Clone)]
pub(crate) struct Shop(Arc<Tables>);

pub(crate) struct Tables {
    /// The address of this copy of the program.
    pub(crate) copy: SocketAddr,
    pub(crate) refunds: Table<Refund>,
    pub(crate) customers: Table<Customer>,
    pub(crate) failures: Failures,
}

impl std::ops::Deref for Shop {
    type Target = Tables;

    fn deref(&self) -> &Tables {
        &self.0
    }
}

pub(crate) fn router(
    copy: SocketAddr,
    orders: Router<Shop>,
    runtime: IdempotencyRuntime,
    metrics: PrometheusHandle,
) -> Router {
    let shop = Shop(Arc::new(Tables {
        copy,
        refunds: Table::default(),
        customers: Table::default(),
        failures: Failures::default(),
    }));
    Router::new()
        .merge(orders)
        .route(
            "/refunds",
            post(resource::create::<Refund>).get(resource::list::<Refund>),
        )
        .route(
            "/customers",
            post(resource::create::<Customer>).get(resource::list::<Customer>),
        )
        .with_state(shop)
        .layer(middleware::from_fn(caller::identify))
        .route("/health", get(health).with_state(runtime))
        .route("/metrics", get(scrape).with_state(metrics))
}

/// `guarded` is false while the store is down. The status is 200 then, too, because this shop sells
/// without its store. A service with `on_store_failure = "closed"` can answer 503 instead.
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
