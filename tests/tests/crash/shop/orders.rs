//! The service. One transaction contains the order, its event and the response. A relay publishes
//! the event.

use std::net::{Ipv4Addr, SocketAddr};

use axum::{Extension, Router, extract::State, http::StatusCode, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, PostgresStore, Tx, idempotent,
    messages::{Event, Inbox, Outbox, RabbitMqPublisher, Relay},
};
use idempotent_tests::process::{arguments, is_listening};
use serde::{Deserialize, Serialize};
use sqlx::{PgPool, Postgres, postgres::PgPoolOptions};
use tokio::net::TcpListener;

use super::Arguments;

#[derive(Serialize, Deserialize)]
pub(crate) struct Placed {
    pub(crate) order: i64,
}

impl Event for Placed {
    const TYPE: &'static str = "shop.placed";
}

#[idempotent(transaction, required)]
async fn create(
    State(outbox): State<Outbox<Postgres>>,
    mut tx: Tx<Postgres>,
    item: String,
) -> Result<(StatusCode, String), StatusCode> {
    let unavailable = |_| StatusCode::SERVICE_UNAVAILABLE;
    let order = sqlx::query_scalar("INSERT INTO orders (item) VALUES ($1) RETURNING id");
    let order = order.bind(item).fetch_one(&mut *tx).await;
    let order: i64 = order.map_err(unavailable)?;
    let published = outbox.publish(&mut tx, &Placed { order }).await;
    published.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    Ok((StatusCode::CREATED, order.to_string()))
}

pub(crate) async fn migrate(pool: &PgPool) {
    PostgresStore::migrate(pool).await.unwrap();
    Outbox::migrate(pool).await.unwrap();
    Inbox::migrate(pool).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "other tests run it in a process of its own"]
async fn serve_until_the_process_is_killed() {
    let arguments: Arguments = arguments();
    let pool = PgPoolOptions::new().max_connections(12);
    let pool = pool.connect_lazy(&arguments.database).unwrap();
    let store = PostgresStore::new(pool.clone(), "shop").await.unwrap();
    let runtime = IdempotencyRuntime::builder(Caller::shared()).store(store);
    let outbox = Outbox::new(pool, "shop").await.unwrap();
    let publisher = RabbitMqPublisher::new(&arguments.broker).unwrap();
    let relay = Relay::new(&outbox, publisher)
        .try_lease(std::time::Duration::from_secs(2))
        .unwrap();
    tokio::spawn(relay.run(std::future::pending::<()>()));
    let app = Router::new()
        .route("/orders", post(create))
        .layer(Extension(runtime.build().unwrap()))
        .with_state(outbox);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, arguments.port)).await;
    let listener = listener.unwrap();
    is_listening(SocketAddr::from((Ipv4Addr::LOCALHOST, arguments.port)));
    axum::serve(listener, app).await.unwrap();
}
