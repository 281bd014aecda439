//! A server that can be read, and rejects writes.

use axum::{Extension, Router, routing::post};
use idempotent_runtime::{Caller, IdempotencyRuntime, idempotent};
use idempotent_tests::{
    http::{Outcome::Replayed, keyed, send},
    redis::RedisServer,
};

use super::client::store;

#[idempotent]
async fn echo(body: String) -> String {
    body
}

async fn service(server: &RedisServer) -> (Router, IdempotencyRuntime) {
    let runtime = IdempotencyRuntime::builder(Caller::shared());
    let runtime = runtime.store(store(server).await).build().unwrap();
    let app = Router::new().route("/", post(echo));
    (app.layer(Extension(runtime.clone())), runtime)
}

fn reject(server: &RedisServer) {
    server.cli(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn records_are_replayed_while_the_server_rejects_writes() {
    let server = RedisServer::start();
    let (app, _) = service(&server).await;
    send(&app, keyed("/", "k", "x")).await.assert_fresh(200);
    reject(&server);
    // Other requests run without the store meanwhile.
    for n in 0..20 {
        let other = send(&app, keyed("/", &format!("k{n}"), "x")).await;
        other.assert_fresh(200);
        if n % 5 == 0 {
            let again = send(&app, keyed("/", "k", "x")).await;
            assert_eq!(again.outcome(), Replayed(200), "after {n}");
        }
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_health_shows_that_the_server_rejects_claims() {
    let server = RedisServer::start();
    let (app, runtime) = service(&server).await;
    assert!(runtime.health().await.is_guarded());
    reject(&server);
    assert!(!runtime.health().await.is_guarded());
    for n in 0..10 {
        let reply = send(&app, keyed("/", &format!("k{n}"), "x")).await;
        reply.assert_fresh(200);
    }
    assert!(!runtime.health().await.is_guarded());
}
