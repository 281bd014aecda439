//! The samples of the guide as a service: three webhooks, a nightly job and a checkout.
//!
//! These commands start it on port 3000, and it prints requests to try:
//!
//! ```sh
//! export {STRIPE,GITHUB,STANDARD}_WEBHOOK_SECRET=whsec_$(openssl rand -base64 24)
//! cargo run -p webhooks &
//! ```
#![expect(
    clippy::print_stdout,
    clippy::indexing_slicing,
    reason = "an example shows what it does, and a missing field of a JSON value is `null`"
)]

mod acp;
mod github;
mod nightly;
mod signature;
mod stripe;
mod standard_webhooks;
#[cfg(test)]
mod tests;

use std::{
    env,
    net::Ipv4Addr,
    time::{Duration, SystemTime},
};

use axum::{
    BoxError, Extension, Router,
    routing::{MethodRouter, post},
};
use idempotent_runtime::{Caller, IdempotencyRuntime, MemoryStore, shutdown_signal};
use tokio::net::TcpListener;

use self::signature::TOLERANCE;

const REQUESTS: &str = r#"Send one of these requests twice:

sign() { printf %s "$2" | openssl dgst -sha256 -hmac "$1" -r | cut -d' ' -f1; }
event='{"id":"evt_1","type":"payment"}'; time=$(date +%s)
curl -i localhost:3000/stripe -H "Stripe-Signature: t=$time,v1=$(sign "$STRIPE_WEBHOOK_SECRET" "$time.$event")" -d "$event"
push='{"repository":{"full_name":"a/b"}}'
curl -i localhost:3000/github -H "X-Hub-Signature-256: sha256=$(sign "$GITHUB_WEBHOOK_SECRET" "$push")" -H 'X-GitHub-Delivery: 72d3162e' -H 'X-GitHub-Hook-ID: 1' -H 'X-GitHub-Event: push' -d "$push"
curl -i localhost:3000/checkouts -H 'Authorization: Bearer demo' -H 'Idempotency-Key: order-1' -H 'Content-Type: application/json' -d '{"items":[]}'
curl localhost:3000/nightly -X POST & curl localhost:3000/nightly -X POST
"#;

/// Builds a route with the secret from an environment variable. A missing secret stops the
/// start-up.
fn with_secret(
    variable: &str,
    route: fn(&str) -> Result<MethodRouter, BoxError>,
) -> Result<MethodRouter, BoxError> {
    let Ok(secret) = env::var(variable) else {
        return Err(format!("set `{variable}` to the signing secret of the webhook").into());
    };
    route(&secret).map_err(|error| format!("`{variable}`: {error}").into())
}

fn webhooks() -> Result<Router, BoxError> {
    let stripe = with_secret("STRIPE_WEBHOOK_SECRET", |secret| {
        stripe::route(secret, TOLERANCE)
    })?;
    let github = with_secret("GITHUB_WEBHOOK_SECRET", github::route)?;
    let standard = with_secret("STANDARD_WEBHOOK_SECRET", |secret| {
        standard_webhooks::route(secret, TOLERANCE)
    })?;
    Ok(Router::new()
        .route("/stripe", stripe)
        .route("/github", github)
        .route("/standard", standard))
}

/// The checkout needs another protocol than the webhooks, so this service has two runtimes. Each
/// router gets its runtime as an `Extension`.
fn app(webhooks: Router) -> Result<(Router, [IdempotencyRuntime; 2]), BoxError> {
    // Everybody who can reach the port is one caller. The records are in memory: a real service
    // needs a store that survives a restart.
    let runtime = IdempotencyRuntime::in_memory(Caller::shared());
    let nightly = async |Extension(runtime): Extension<IdempotencyRuntime>| {
        nightly::nightly_report(&runtime, SystemTime::now())
            .await
            .map_or_else(|error| error.to_string(), |lines| lines.to_string())
    };
    let checkout = Router::new().route("/checkouts", post(acp::create_checkout));
    let acp_runtime = acp::runtime().store(MemoryStore::new()).build()?;
    let app = webhooks
        .route("/nightly", post(nightly))
        .layer(Extension(runtime.clone()))
        .merge(checkout.layer(Extension(acp_runtime.clone())));
    Ok((app, [runtime, acp_runtime]))
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt::init();
    let (app, [runtime, acp_runtime]) = app(webhooks()?)?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 3000)).await?;
    println!("{REQUESTS}");
    let signal = shutdown_signal()?;
    let limit = Duration::from_secs(25);
    let server = runtime.serve_router(listener, app).shutdown_limit(limit);
    let server = server.with_graceful_shutdown(signal.clone());
    // `serve_router` shuts down only its own runtime.
    Ok(acp_runtime.serve(server, signal, limit).await?)
}
