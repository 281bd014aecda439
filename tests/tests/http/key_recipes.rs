//! The keys that the documentation of the option `key` builds from the fields of an event.

use axum::{
    Extension, Json, Router,
    routing::{MethodRouter, post},
};
use idempotent_runtime::{Caller, Settings, Subject, idempotent};
use idempotent_tests::http::{
    InMemory,
    Outcome::{self, Fresh, Replayed},
    send,
};
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest as _, Sha256};

/// False for a blank part, and for a text that stands for a missing ID.
fn is_present(part: &str) -> bool {
    let is_nil_uuid = part.replace('-', "") == "0".repeat(32);
    !is_nil_uuid && !["", "undefined", "null", "None", "NaN"].contains(&part.trim())
}

#[derive(Deserialize)]
struct Event {
    account: String,
    id: String,
}

impl Event {
    fn key(&self) -> Option<String> {
        let parts = [&self.account, &self.id];
        let is_complete = parts.iter().all(|part| is_present(part));
        // A JSON array keeps `a:b` with `c` apart from `a` with `b:c`.
        is_complete.then(|| json!(parts).to_string())
    }
}

#[idempotent(required, key = event.key())]
async fn handle_event(Json(event): Json<Event>) {}

#[derive(Deserialize)]
struct Notification {
    id: String,
}

fn digest_of(id: &str) -> Option<String> {
    is_present(id).then(|| hex::encode(Sha256::digest(id)))
}

#[idempotent(required, key = digest_of(&notification.id))]
async fn handle_notification(Json(notification): Json<Notification>) {}

async fn assert_outcomes(route: MethodRouter, events: &[(&str, Outcome)]) {
    let routes = Router::new().route("/", route);
    let routes = routes.layer(Extension(Subject::new("sender")));
    let app = InMemory::with(Caller::subject(), Settings::default()).on(routes);
    for (event, outcome) in events {
        let request = idempotent_tests::http::post("/").header("content-type", "application/json");
        let request = request.body((*event).to_owned().into()).unwrap();
        assert_eq!(send(&app, request).await.outcome(), *outcome, "{event}");
    }
}

#[tokio::test]
async fn two_events_never_share_a_key_that_is_built_from_several_fields() {
    let events = [
        (r#"{"account": "a:b", "id": "c"}"#, Fresh(200)),
        (r#"{"account": "a", "id": "b:c"}"#, Fresh(200)),
        (r#"{"account": "a", "id": "b:c"}"#, Replayed(200)),
        (r#"{"account": "a", "id": " "}"#, Fresh(400)),
        (r#"{"account": "", "id": "c"}"#, Fresh(400)),
        (r#"{"account": "a"}"#, Fresh(422)),
        (
            r#"{"account": "a", "id": 18446744073709551617}"#,
            Fresh(422),
        ),
    ];
    assert_outcomes(post(handle_event), &events).await;
}

#[tokio::test]
async fn a_blank_id_has_no_digest() {
    let long = json!({ "id": "é".repeat(300) }).to_string();
    let events = [
        (&*long, Fresh(200)),
        (&*long, Replayed(200)),
        (r#"{"id": ""}"#, Fresh(400)),
        (r#"{"id": " "}"#, Fresh(400)),
    ];
    assert_outcomes(post(handle_notification), &events).await;
}

#[tokio::test]
async fn a_part_that_stands_for_a_missing_id_is_rejected() {
    let nil = "00000000-0000-0000-0000-000000000000";
    for id in ["undefined", "null", "None", "NaN", nil] {
        let event = json!({ "account": "a", "id": id }).to_string();
        assert_outcomes(post(handle_event), &[(&event, Fresh(400))]).await;
        assert_outcomes(post(handle_notification), &[(&event, Fresh(400))]).await;
    }
}
