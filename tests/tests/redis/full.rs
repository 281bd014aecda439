//! A server that has reached `maxmemory` and removes nothing.

use std::{sync::Arc, time::Duration};

use axum::{Extension, Router, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, idempotent,
    once::OnceError,
    store::{
        StoreErrorKind, Token,
        unstable::claim_rules::{ClaimOutcome, RenewOutcome},
    },
};
use idempotent_tests::{
    http::{Runs, keyed, send},
    log::Log,
    redis::RedisServer,
    service::failing_open,
    store::{HOUR, claim, key, record},
};

use super::client::{Client, keys, store};

#[tokio::test]
async fn a_full_server_replays_records_and_rejects_new_claims() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let client = |n| Client {
        store: &store,
        key: key(n),
    };
    let (held, finished) = (Token::unique(), Token::unique());
    client(1).claim(claim(held)).await.unwrap();
    client(2).complete(finished, record(100)).await.unwrap();
    for limit in [("maxmemory-policy", "noeviction"), ("maxmemory", "1")] {
        server.cli(&["CONFIG", "SET", limit.0, limit.1]);
    }
    let token = Token::unique();

    let found = client(2).claim(claim(token)).await.unwrap();
    assert_eq!(found, ClaimOutcome::Completed(record(100)));
    let found = client(1).claim(claim(token)).await.unwrap();
    assert!(
        matches!(found, ClaimOutcome::InProgress { .. }),
        "{found:?}"
    );
    let error = client(3).claim(claim(token)).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Full);
    assert!(error.to_string().contains("maxmemory"), "{error}");

    let renewed = client(1).renew(claim(held)).await.unwrap();
    assert_eq!(renewed, RenewOutcome::Renewed);
    let error = client(1).complete(held, record(5_000)).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Full);
    let found = client(1).claim(claim(token)).await.unwrap();
    assert!(
        matches!(found, ClaimOutcome::InProgress { .. }),
        "{found:?}"
    );
    let released = client(1).release(held).await.unwrap();
    assert_eq!(released, None);
    assert_eq!(keys(&server).len(), 1);

    server.cli(&["CONFIG", "SET", "maxmemory", "0"]);
    let found = client(3).claim(claim(token)).await.unwrap();
    assert_eq!(found, ClaimOutcome::Claimed);
}

#[idempotent]
async fn fill_server(
    Extension(server): Extension<Arc<RedisServer>>,
    Extension(runs): Extension<Runs>,
    bytes: String,
) -> Vec<u8> {
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    let _ = runs.add();
    vec![b'x'; bytes.parse().unwrap()]
}

/// Otherwise only its replica would know of the request, and a retry after a restart would run.
#[tokio::test]
async fn a_server_that_fills_up_during_a_request_keeps_its_record_or_at_least_its_success() {
    for (bytes, status, problem) in [
        ("100", 200, ""),
        ("5000", 409, "urn:idempotency:response-unavailable"),
    ] {
        let (log, _guard) = Log::begin();
        let (server, runs) = (Arc::new(RedisServer::start()), Runs::default());
        let send_to_new_replica = async || {
            let runtime = IdempotencyRuntime::builder(Caller::shared()).settings(failing_open());
            let runtime = runtime.store(store(&server).await).build().unwrap();
            let app = Router::new()
                .route("/", post(fill_server))
                .layer(Extension(Arc::clone(&server)))
                .layer(Extension(runs.clone()))
                .layer(Extension(runtime.clone()));
            let reply = send(&app, keyed("/", "k", bytes)).await;
            runtime.drain(Duration::from_secs(30)).await.unwrap();
            reply
        };
        send_to_new_replica().await.assert_fresh(200);
        let retry = send_to_new_replica().await;
        assert_eq!(
            (retry.status.as_u16(), &*retry.problem()),
            (status, problem)
        );
        assert_eq!(runs.count(), 1);
        let warnings = log.with("the idempotency store is full");
        assert_eq!(warnings.len(), usize::from(status == 409));
    }
}

#[tokio::test]
async fn once_names_a_full_store_as_a_cause_of_its_missing_result() {
    let (log, _guard) = Log::begin();
    let server = Arc::new(RedisServer::start());
    let runtime = IdempotencyRuntime::builder(Caller::shared()).settings(failing_open());
    let runtime = runtime.store(store(&server).await).build().unwrap();
    let report = || {
        let server = Arc::clone(&server);
        runtime.once("report", HOUR, move || async move {
            server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
            Ok::<_, ()>("x".repeat(3000))
        })
    };
    report().await.unwrap();
    runtime.drain(HOUR).await.unwrap();
    assert!(matches!(report().await, Err(OnceError::ResultUnavailable)));
    assert!(log.with("a retry gets no result")[0].contains("the store was full"));
    assert!(log.with("the idempotency store is full")[0].contains("maxmemory"));
}
