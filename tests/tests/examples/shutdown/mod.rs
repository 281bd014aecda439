//! The code of the guide's page about the shutdown.

mod tests;

use std::time::Duration;

use axum::{BoxError, Router};
use futures_util::FutureExt as _;
use idempotent_runtime::{IdempotencyRuntime, shutdown_signal};
use tokio::{net::TcpListener, time::sleep};

async fn run(
    runtime: IdempotencyRuntime,
    app: Router,
    [public_port, internal_port]: [TcpListener; 2],
) -> Result<(), BoxError> {
    let sigterm = shutdown_signal()?;
    let delayed = async {
        sigterm.await;
        // The load balancer needs this time to stop sending requests.
        sleep(Duration::from_secs(5)).await;
    };
    // Pass this signal to both the server and `serve`.
    let signal = delayed.shared();
    // The delay and the limit together must stay below the platform's 30 seconds.
    let limit = Duration::from_secs(20);

    let public = axum::serve(public_port, app.clone()).with_graceful_shutdown(signal.clone());
    let internal = axum::serve(internal_port, app).with_graceful_shutdown(signal.clone());
    let servers = async { tokio::try_join!(public, internal).map(drop) };
    runtime.serve(servers, signal, limit).await?;
    Ok(())
}
