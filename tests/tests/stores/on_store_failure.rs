//! On every store, a handler fails open only if the application says so.

use axum::{Router, body::Body, extract::Request, routing::post};
use idempotent_runtime::{IdempotencyLayer, OnStoreFailure, Settings, testing::Fault};
use idempotent_tests::{
    http::{keyed, send},
    service::Service,
};

/// The status of a request with a key while the store is down.
async fn status_in_outage(service: &Service, settings: Settings, path: &str) -> u16 {
    let replica = service.replica_with(settings);
    replica.link.down(Fault::Fail);
    replica.send(path, "tea").await.status.as_u16()
}

pub(crate) async fn a_handler_fails_closed_by_default(mut service: Service) {
    service.on_store_failure = None;
    let replica = service.replica_with(Settings::default());
    replica.send("/", "tea").await.assert_fresh(201);
    replica.link.down(Fault::Fail);
    replica.send("/", "tea").await.assert_fresh(503);
    assert_eq!(service.runs.count(), 1);

    let without_key = Request::post("/").body(Body::empty()).unwrap();
    send(&replica.app, without_key).await.assert_fresh(201);
}

pub(crate) async fn a_handler_fails_open_if_the_application_says_so(mut service: Service) {
    service.on_store_failure = None;
    let in_code = Settings::default().on_store_failure(OnStoreFailure::Open);
    let in_file = serde_json::from_str(r#"{ "on_store_failure": "open" }"#).unwrap();
    for (settings, path) in [
        (in_code, "/"),
        (in_file, "/"),
        (Settings::default(), "/open"),
    ] {
        assert_eq!(status_in_outage(&service, settings, path).await, 201);
    }

    let replica = service.replica();
    replica.link.down(Fault::Fail);
    let layer = IdempotencyLayer::new(replica.runtime).on_store_failure(OnStoreFailure::Open);
    let app = Router::new().route("/", post(async || ())).layer(layer);
    send(&app, keyed("/", "k", "tea")).await.assert_fresh(200);
}
