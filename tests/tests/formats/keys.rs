//! Storage keys and fingerprints. With another storage key, a retry would run its handler again.
//! With another fingerprint, it would be rejected.

use std::{collections::BTreeMap, net::SocketAddr};

use axum::{
    Extension, Router,
    extract::{ConnectInfo, OriginalUri, Path},
    routing::post,
};
use idempotent_runtime::{
    Caller, IdempotencyLayer, IdempotencyRuntime, MemoryStore, Subject, idempotent,
    protocol::Protocol,
    store::{Entry, Store as _},
};
use idempotent_tests::{
    http::{self, Reply, send},
    store::HOUR,
};
use serde::Deserialize;

use crate::fixture::{self, encoded};

#[derive(Deserialize)]
struct Case {
    runtime: String,
    target: String,
    /// The target that the client has sent, if a layer has rewritten it.
    original_target: Option<String>,
    headers: BTreeMap<String, String>,
    body: String,
    storage_key: String,
    fingerprint: String,
}

#[idempotent]
async fn plain(_body: String) {}

#[idempotent(name = "pay", subject = String::from("alice"))]
async fn named(_body: String) {}

#[idempotent(ignore("/sentAt"))]
async fn lenient(_body: String) {}

#[idempotent(key = id, subject = "provider", compare = (id, id.len()))]
async fn event(Path(id): Path<String>) {
    drop(id);
}

impl Case {
    async fn send(&self, store: &MemoryStore) -> Reply {
        let shared = IdempotencyRuntime::builder(Caller::shared());
        let builder = match self.runtime.as_str() {
            "shared" => shared,
            "authorization" => IdempotencyRuntime::builder(Caller::authorization()),
            "peer" => IdempotencyRuntime::builder(Caller::peer()),
            "scope_headers" => shared.scope_headers(["x-tenant", "host"]),
            "compare_json" => shared.protocol(Protocol::default().compare_json(true)),
            "keys_per_path" => shared.protocol(Protocol::default().keys_per_path(true)),
            other => panic!("no runtime {other}"),
        };
        let runtime = builder.store(store.clone()).build().unwrap();
        let layer = IdempotencyLayer::new(runtime.clone());
        let app = Router::new()
            .route("/orders/{id}", post(plain))
            .route("/files/{*path}", post(plain))
            .route("/named", post(named))
            .route("/lenient", post(lenient))
            .route("/events/{id}", post(event))
            .route("/layered/{id}", post(async || ()).layer(layer))
            .nest("/shops/{shop}", Router::new().route("/orders", post(plain)))
            .layer(Extension(runtime));
        let peer = ConnectInfo(SocketAddr::from(([192, 0, 2, 1], 4711)));
        let mut request = http::post(&self.target).extension(peer);
        if let Some(target) = &self.original_target {
            request = request.extension(OriginalUri(target.parse().unwrap()));
        }
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        send(&app, request.body(self.body.clone().into()).unwrap()).await
    }
}

#[tokio::test]
async fn storage_keys_and_fingerprints_never_change() {
    for case in fixture::json::<Vec<Case>>("keys.json") {
        let key = case.storage_key.parse().unwrap();
        let store = MemoryStore::new();
        case.send(&store).await.assert_fresh(200);
        let written = store.get(&key).await.unwrap().as_ref().map(encoded);
        let fingerprint = written
            .as_ref()
            .and_then(|record| record.split([' ', '\n']).nth(2));
        assert_eq!(fingerprint, Some(&*case.fingerprint), "{key}");

        let (token, response) = ("ab".repeat(16), r#"{"status":202,"headers":[],"body":0}"#);
        let record = format!("IDP1C {token} {}\n{response}\n", case.fingerprint);
        let record = Entry::from_bytes(record, HOUR).unwrap();
        let store = MemoryStore::new();
        store.put(&key, record, HOUR).await.unwrap();
        case.send(&store).await.assert_replayed(202);
    }
}

#[tokio::test]
async fn the_storage_key_and_the_fingerprint_of_an_rpc_call_never_change() {
    let key = "2605ba2f9f8cadd44f7d603f42f2a77eb5d236a84cbb6d41ad9db45b5653d762";
    let fingerprint = "03:2c766d1118dc433e1176916a45a0515ed218a6745caa48ae54a7dd247624b82b";
    let store = MemoryStore::new();
    let runtime = IdempotencyRuntime::builder(Caller::shared()).store(store.clone());
    let (runtime, user) = (runtime.build().unwrap(), Subject::new("ann"));
    let input = BTreeMap::from([("cents", 5.0), ("rate", 0.5)]);
    let paid = runtime.handle_rpc("Pay", &user, "k", input, async |_| Ok::<_, ()>([7, 8]));
    paid.await.unwrap();

    let record = encoded(&store.get(&key.parse().unwrap()).await.unwrap().unwrap());
    assert_eq!(record.split([' ', '\n']).nth(2), Some(fingerprint));
    assert!(record.ends_with("\n[7,8]"), "{record}");
}
