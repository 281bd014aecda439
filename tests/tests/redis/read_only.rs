//! A server that can be read, and refuses writes.

use axum::{Extension, Router, routing::post};
use idempotent_runtime::{Caller, IdempotencyRuntime, idempotent};
use idempotent_tests::{
    http::{keyed, send},
    redis::RedisServer,
};

use super::client::store;

#[idempotent]
async fn echo(body: String) -> String {
    body
}

async fn service(server: &RedisServer) -> (Router, IdempotencyRuntime) {
    let runtime = IdempotencyRuntime::builder().caller(Caller::shared());
    let runtime = runtime.store(store(server).await).build().unwrap();
    let app = Router::new().route("/", post(echo));
    (app.layer(Extension(runtime.clone())), runtime)
}

fn refuse(server: &RedisServer) {
    server.cli(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
}

#[tokio::test]
async fn records_are_replayed_while_the_server_refuses_writes() {
    let server = RedisServer::start();
    let (app, _) = service(&server).await;
    assert_eq!(
        send(&app, keyed("/", "k", "x")).await.outcome(),
        (200, false)
    );
    refuse(&server);
    // Other requests run without the store meanwhile.
    for n in 0..20 {
        let other = send(&app, keyed("/", &format!("k{n}"), "x")).await;
        assert_eq!(other.outcome(), (200, false));
        if n % 5 == 0 {
            let again = send(&app, keyed("/", "k", "x")).await;
            assert_eq!(again.outcome(), (200, true), "after {n}");
        }
    }
}

#[tokio::test]
async fn the_health_shows_that_the_server_refuses_claims() {
    let server = RedisServer::start();
    let (app, runtime) = service(&server).await;
    assert!(runtime.health().await.is_guarded());
    refuse(&server);
    assert!(!runtime.health().await.is_guarded());
    for n in 0..10 {
        let reply = send(&app, keyed("/", &format!("k{n}"), "x")).await;
        assert_eq!(reply.outcome(), (200, false));
    }
    assert!(!runtime.health().await.is_guarded());
}
