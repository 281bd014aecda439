//! One replica: its routes, its workflows and its shutdown.

use std::time::Duration;

use axum::{
    Router,
    routing::{get, post},
};
use idempotent_runtime::{BoxError, Caller, IdempotencyRuntime, PostgresStore, admin::Admin};
use tokio::{net::TcpListener, sync::oneshot};

use crate::{
    checkout, config, database, events, login, page,
    partial_refund::{self, PartialRefund},
    payment,
    purchase::Purchase,
    shop::Shop,
    status, webhook,
};

/// This is longer than the `call_timeout` of 30 s, so that a running call can store its result. With
/// the 10 s of the relay, the shutdown takes at most 50 s, and the platform must allow more.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(40);

pub(crate) async fn serve() -> Result<(), BoxError> {
    // The keys for Stripe and the warehouse are derived from it, so each installation needs its own.
    let namespace = config::required("NAMESPACE")?;
    let shop = config::shop(&namespace).await?;
    database::check_namespace(&shop.pool, &namespace).await?;
    let webhook_secret = webhook::secret(&config::required("STRIPE_WEBHOOK_SECRET")?)?;
    let listener = TcpListener::bind(config::required("LISTEN")?).await?;

    // Prometheus sees the first increase only if it has seen the zero.
    metrics::counter!(payment::LOST_SALES).increment(0);
    // The worker starts here, and continues the orders that other processes have left.
    let runtime = IdempotencyRuntime::builder(Caller::subject())
        .settings(config::settings()?)
        .store(PostgresStore::new(shop.pool.clone(), &namespace).await?)
        .workflow::<Purchase>(shop.clone())
        .workflow::<PartialRefund>(shop.clone())
        .build()?;
    let (stop_relay, relay_stopped) = oneshot::channel::<()>();
    let relay = tokio::spawn(events::relay(&shop).await?.run(relay_stopped));

    println!("Listening on http://{}", listener.local_addr()?);
    let app = router(shop, runtime.clone(), webhook_secret);
    let server = runtime.serve_router(listener, app);
    // A waiting order does not delay the shutdown. Another replica makes its next check.
    let result = server.shutdown_limit(SHUTDOWN_LIMIT).await;
    // The relay publishes the last events, even if work is unfinished.
    drop(stop_relay);
    relay.await?;
    Ok(result?)
}

fn router(shop: Shop, runtime: IdempotencyRuntime, webhook_secret: webhook::Secret) -> Router {
    let accounts = shop.pool.clone();
    let admin = Admin::new(runtime.clone(), move |request| {
        login::operator(accounts.clone(), request)
    });
    Router::new()
        .route("/", get(page::html))
        .route("/shop.js", get(page::script))
        .route("/idempotent.js", get(page::idempotent_module))
        .route("/customer", get(page::customer_id))
        .route("/catalog", get(page::catalog))
        .route("/orders", post(checkout::checkout).get(status::list))
        .route("/orders/{id}", get(status::show))
        .route("/orders/{id}/client-secret", get(status::client_secret))
        .route("/orders/{id}/refunds", post(partial_refund::refund))
        .route("/stripe/webhook", webhook::route(webhook_secret, runtime))
        .nest_service("/admin", admin.into_router())
        .with_state(shop)
}
