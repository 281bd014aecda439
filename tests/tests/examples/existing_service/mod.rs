//! The code of the guide's page for an existing service.

mod tests;

use std::time::Duration;

use axum::{BoxError, Extension, Router};
use idempotent_runtime::{Caller, IdempotencyRuntime, RedisStore, shutdown_signal};
use tokio::net::TcpListener;

/// `routes` is your existing router, with its authentication.
async fn run(routes: Router, listener: TcpListener, redis_url: &str) -> Result<(), BoxError> {
    // The name separates this service from others that use the same Redis.
    let store = RedisStore::connect(redis_url, "orders-api").await?;
    // Handlers without the option `subject` look for a `Subject` in the request.
    let runtime = IdempotencyRuntime::builder(Caller::subject())
        .store(store)
        .build()?;
    let app = routes.layer(Extension(runtime.clone()));

    let signal = shutdown_signal()?;
    let server = axum::serve(listener, app).with_graceful_shutdown(signal.clone());
    // Kubernetes kills the process 30 s after the signal.
    let limit = Duration::from_secs(25);
    Ok(runtime.serve(server, signal, limit).await?)
}
