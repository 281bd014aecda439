//! The first sample of the README and of the crate's front page, with a port that the test chooses.

mod tests;

use std::time::Duration;

use axum::{BoxError, Router, routing::post};
use idempotent_runtime::{Caller, IdempotencyRuntime, MemoryStore, idempotent, shutdown_signal};
use tokio::net::TcpListener;

#[idempotent]
async fn create_order(item: String) -> String {
    format!("ordered {item}") // .. and the write that must not happen twice
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // Errors are logged, and say what to do.
    tracing_subscriber::fmt::init();

    // This store keeps the responses in memory, so a restart loses them.
    let store = MemoryStore::new();
    // Two clients may send the same key, so tell them apart by their `Authorization` token.
    let caller = Caller::authorization();
    let runtime = IdempotencyRuntime::builder(caller).store(store).build()?;
    runtime.install()?;

    let app = Router::new().route("/orders", post(create_order));
    let listener = TcpListener::bind(std::env::var("LISTEN_ADDRESS")?).await?;

    // After SIGTERM or Ctrl-C, handlers get 25 seconds to finish and to store their responses.
    let signal = shutdown_signal()?;
    let server = axum::serve(listener, app).with_graceful_shutdown(signal.clone());
    let limit = Duration::from_secs(25);
    runtime.serve(server, signal, limit).await?;
    Ok(())
}
