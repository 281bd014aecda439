//! The option `shared_scope`: guests have no subject, so only their random keys separate them.

use std::{future::pending, time::Duration};

use axum::{Extension, Json, Router, routing::post};
use idempotent_runtime::{Caller, IdempotencyLayer, Settings, Subject, idempotent};
use idempotent_tests::{
    by_key::ByKey as _,
    http::{InMemory, Reply, keyed, send},
};
use serde_json::{Value, json};
use tokio::time::timeout;

const VERSION_4: &str = "9b1deb4d-3b7d-4bad-9bdd-2b0d7b3dcb6d";
const VERSION_7: &str = "\"017F22E2-79B0-7CC3-98C4-DC0C0C07398F\"";

#[idempotent(shared_scope)]
async fn checkout() {}

#[idempotent]
async fn account() {}

fn shop() -> (InMemory, Router) {
    let in_memory = InMemory::with(Caller::subject().or(Caller::peer()), Settings::default());
    let routes = Router::new()
        .route("/checkout", post(checkout))
        .route(
            "/layer",
            post(async || ()).layer(IdempotencyLayer::default().shared_scope()),
        )
        .route("/account", post(account));
    let app = in_memory.on(routes);
    (in_memory, app)
}

async fn as_guest(app: &Router, path: &str, key: &str) -> Reply {
    let mut request = keyed(path, key, "");
    for (name, value) in [("cookie", "_ga=1"), ("x-forwarded-for", "192.0.2.1")] {
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    send(app, request).await
}

#[tokio::test]
async fn a_guest_behind_a_proxy_is_guarded_on_routes_that_opt_in() {
    let (in_memory, app) = shop();
    for path in ["/checkout", "/layer"] {
        for key in [VERSION_4, VERSION_7] {
            as_guest(&app, path, key).await.assert_fresh(200);
            as_guest(&app, path, key).await.assert_replayed(200);
        }
    }
    assert_eq!(as_guest(&app, "/account", VERSION_4).await.status, 500);
    let found = in_memory
        .runtime
        .find_key(None, "POST /checkout", VERSION_4)
        .await;
    assert!(found.unwrap().is_some());
}

#[tokio::test]
async fn a_key_that_can_be_guessed_is_rejected() {
    let (_, app) = shop();
    for key in [
        "order-1",
        "00000000-0000-0000-0000-000000000000",
        "c232ab00-9414-11ec-b3c8-9f6bdeced846",
        "2ed6657d-e927-568b-95e1-2665a8aea6a2",
        "44444444-4444-4444-4444-444444444444",
    ] {
        let reply = as_guest(&app, "/checkout", key).await;
        assert_eq!(reply.problem(), "urn:idempotency:key-malformed", "{key}");
    }
}

#[tokio::test]
async fn a_guest_who_signs_in_before_the_retry_gets_the_replay() {
    let (_, app) = shop();
    as_guest(&app, "/checkout", VERSION_4)
        .await
        .assert_fresh(200);
    let signed_in = app.layer(Extension(Subject::new("alice")));
    let retry = send(&signed_in, keyed("/checkout", VERSION_4, "")).await;
    retry.assert_replayed(200);
}

#[tokio::test]
async fn the_key_can_be_a_string_in_a_json_value() {
    #[idempotent(shared_scope, key = cart["id"])]
    async fn buy(Json(cart): Json<Value>) {}
    let app = InMemory::shared().on(Router::new().route("/", post(buy)));
    let request = || keyed("/", "", json!({ "id": VERSION_4 }).to_string());
    send(&app, request()).await.assert_fresh(200);
    send(&app, request()).await.assert_replayed(200);
}

#[tokio::test(start_paused = true)]
async fn the_guests_of_all_routes_have_the_share_of_one_caller() {
    #[idempotent(shared_scope)]
    async fn slow_checkout() {
        pending::<()>().await;
    }

    #[idempotent]
    async fn slow_order() {
        pending::<()>().await;
    }

    for (caller, paths, slots, other_status) in [
        (Caller::subject(), ["/checkout", "/layer"], 4, 200),
        (Caller::subject(), ["/order"; 2], 4, 200),
        (Caller::shared(), ["/order"; 2], 8, 503),
        (Caller::shared(), ["/checkout", "/layer"], 8, 503),
    ] {
        let in_memory = InMemory::with(caller, Settings::default().max_in_flight(8));
        // The runtime rejects a `Subject` that its `Caller` would ignore.
        let has_users = slots < 8;
        let layer = IdempotencyLayer::default().shared_scope();
        let routes = Router::new()
            .route("/checkout", post(slow_checkout))
            .route("/layer", post(pending::<()>).layer(layer))
            .route("/order", post(slow_order))
            .route("/account", post(account));
        let app = in_memory.on(routes);
        let from = |user, path, key: &str| {
            let mut request = keyed(path, key, "");
            if has_users {
                request.extensions_mut().insert(Subject::new(user));
            }
            send(&app, request)
        };
        for (number, path) in (0..10).zip(paths.iter().cycle()) {
            let key = format!("{number}{}", &VERSION_4[1..]);
            drop(timeout(Duration::from_secs(1), from("greedy", path, &key)).await);
        }
        assert_eq!(in_memory.runtime.in_flight(), slots, "{paths:?}");
        let other = from("other", "/account", "k").await;
        assert_eq!(other.status, other_status, "{paths:?}");
    }
}
