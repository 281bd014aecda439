//! The option `key`: the key of a request is a value from the arguments of its handler.

use std::{borrow::Cow, net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    Extension, Json, Router,
    body::Bytes,
    extract::{ConnectInfo, Path},
    http::HeaderMap,
    routing::post as on_post,
};
use idempotent_runtime::{
    Caller, IdempotencyContext, IdempotencyKey, Settings, Subject, idempotent,
};
use idempotent_tests::{
    http::{
        InMemory,
        Outcome::{self, Fresh, Replayed},
        Reply, Runs, chunked, post, send,
    },
    log::Log,
};
use serde::Deserialize;
use serde_json::Value;

#[derive(Deserialize)]
struct Event {
    id: Option<String>,
    #[serde(default)]
    amount: u64,
    #[serde(default)]
    currency: String,
}

#[idempotent(key = event.id, subject = "stripe")]
async fn webhook(Extension(runs): Extension<Runs>, Json(event): Json<Event>) -> String {
    format!("run {} of {:?}", runs.add(), event.id)
}

#[idempotent(key = event.id, subject = "stripe", required)]
async fn required(Json(event): Json<Event>) -> String {
    format!("{:?}", event.id)
}

#[idempotent(key = event.id, subject = "stripe", compare = (event.amount, event.currency))]
async fn payment(Extension(runs): Extension<Runs>, Json(event): Json<Event>) -> String {
    format!("run {}: {} {}", runs.add(), event.amount, event.currency)
}

#[idempotent(key = headers.get("x-github-delivery"), subject = "github")]
async fn push(headers: HeaderMap, Extension(runs): Extension<Runs>, body: Bytes) -> String {
    format!(
        "run {} with {} headers, {} bytes",
        runs.add(),
        headers.len(),
        body.len()
    )
}

/// A member that is missing in the JSON is `null`.
#[idempotent(key = event["id"], subject = event["sender"])]
async fn untyped(Json(event): Json<Value>) -> String {
    event.to_string()
}

#[idempotent(key = id, subject = "stripe")]
async fn taken_apart(Json(Event { id, .. }): Json<Event>) -> String {
    format!("{id:?}")
}

/// The runtime finds the sender.
#[idempotent(key = id)]
async fn upload(Path(id): Path<u32>, Extension(runs): Extension<Runs>) -> String {
    format!("run {} of {id}", runs.add())
}

#[idempotent(key = event.id, subject = "stripe")]
async fn show_key(context: IdempotencyContext, Json(event): Json<Event>) -> String {
    drop(event);
    format!("{:?}", context.key().map(IdempotencyKey::as_str))
}

fn app(caller: Caller) -> Router {
    let routes = Router::new()
        .route("/webhook", on_post(webhook))
        .route("/webhooks/{sender}", on_post(webhook))
        .route("/required", on_post(required))
        .route("/payment", on_post(payment))
        .route("/push", on_post(push))
        .route("/uploads/{id}", on_post(upload).get(upload))
        .route("/key", on_post(show_key))
        .route("/untyped", on_post(untyped))
        .route("/apart", on_post(taken_apart));
    let settings = Settings::default().max_request_bytes(1024);
    InMemory::with(caller, settings)
        .on(routes)
        .layer(Extension(Runs::default()))
}

async fn json(app: &Router, path: &str, body: &str) -> Reply {
    let request = post(path).header("content-type", "application/json");
    send(app, request.body(body.to_owned().into()).unwrap()).await
}

#[tokio::test]
async fn an_event_runs_once_although_its_body_changes() {
    let app = app(Caller::shared());
    let first = json(&app, "/webhook", r#"{"id":"evt_1","attempt":1}"#).await;
    first.assert_fresh(200);
    assert_eq!(first.text(), r#"run 1 of Some("evt_1")"#);
    let again = json(&app, "/webhook", r#"{"id":"evt_1","attempt":2}"#).await;
    again.assert_replayed(200);
    assert_eq!(again.text(), first.text());
    for other in ["evt_2", "nullable"] {
        for is_replay in [false, true] {
            let reply = json(&app, "/webhook", &format!(r#"{{"id":"{other}"}}"#)).await;
            assert_eq!(reply.outcome(), Outcome::new(200, is_replay), "{other}");
        }
    }
}

#[tokio::test]
async fn an_event_without_an_id_is_a_request_without_a_key() {
    let app = app(Caller::shared());
    for run in 1..=2 {
        let reply = json(&app, "/webhook", "{}").await;
        reply.assert_fresh(200);
        assert_eq!(reply.text(), format!("run {run} of None"));
    }
    let rejected = json(&app, "/required", "{}").await;
    assert_eq!(
        (rejected.status.as_u16(), &*rejected.problem()),
        (400, "urn:idempotency:key-missing")
    );
    for id in ["", " ", "ä", &"k".repeat(256)] {
        let rejected = json(&app, "/webhook", &format!(r#"{{"id":"{id}"}}"#)).await;
        let problem = rejected.problem();
        assert_eq!(
            (rejected.status.as_u16(), &*problem),
            (400, "urn:idempotency:key-malformed")
        );
    }
}

#[tokio::test]
async fn a_missing_member_is_no_id() {
    let app = app(Caller::shared());
    for (event, outcome) in [
        (r#"{"sender":"a"}"#, Fresh(200)),
        (r#"{"sender":"a","id":1}"#, Fresh(200)),
        (r#"{"sender":"a","id":1}"#, Replayed(200)),
        (r#"{"sender":"a","id":" "}"#, Fresh(400)),
        (r#"{"id":1}"#, Fresh(500)),
    ] {
        drop(json(&app, "/untyped", r#"{"sender":"a"}"#).await);
        assert_eq!(
            json(&app, "/untyped", event).await.outcome(),
            outcome,
            "{event}"
        );
    }
    for outcome in [Fresh(200), Replayed(200)] {
        assert_eq!(
            json(&app, "/apart", r#"{"id":"evt_1"}"#).await.outcome(),
            outcome
        );
    }
}

/// An app that uses `$value` as the key at `/key`, and as the subject at `/subject`.
macro_rules! app_with {
    ($body:ident: $type:ty => $value:expr) => {{
        #[idempotent(key = $value, subject = "stripe", required)]
        async fn key(Json($body): Json<$type>) {}

        #[idempotent(key = method, subject = $value)]
        async fn subject(method: axum::http::Method, Json($body): Json<$type>) {}

        let routes = Router::new()
            .route("/key", on_post(key))
            .route("/subject", on_post(subject));
        InMemory::with(Caller::shared(), Settings::default()).on(routes)
    }};
}

#[tokio::test]
async fn json_null_is_no_key_and_no_subject_behind_any_pointer() {
    let apps = [
        app_with!(id: Value => *id),
        app_with!(id: Value => id),
        app_with!(id: Value => &&id),
        app_with!(id: Value => Some(id)),
        app_with!(id: Value => &Some(id.clone())),
        app_with!(id: Box<Value> => id),
        app_with!(id: Value => Arc::new(id.clone())),
        app_with!(id: Value => Cow::Borrowed(id)),
    ];
    for (case, app) in apps.iter().enumerate() {
        for (path, status) in [("/key", 400), ("/subject", 500)] {
            assert_eq!(json(app, path, "null").await.status, status, "{case}");
            assert_eq!(json(app, path, r#""""#).await.status, status, "{case}");
            assert_eq!(json(app, path, "7").await.status, 200, "{case}");
        }
    }
}

/// `Value` reads the first two as the same floating-point number.
#[tokio::test]
async fn a_json_number_that_may_be_rounded_is_no_key_and_no_subject() {
    let app = app_with!(id: Value => id);
    for (path, status) in [("/key", 400), ("/subject", 500)] {
        for id in [
            "25000000000000000001",
            "25000000000000000002",
            "0.5",
            r#"{"id":[25000000000000000001]}"#,
        ] {
            assert_eq!(json(&app, path, id).await.status, status, "{id}");
        }
        for id in ["18446744073709551615", "18446744073709551614", "-1"] {
            assert_eq!(json(&app, path, id).await.outcome(), Fresh(200), "{id}");
        }
    }
}

#[tokio::test]
async fn the_string_null_is_a_subject() {
    for app in [app_with!(id: String => id), app_with!(id: Value => id)] {
        json(&app, "/subject", r#""null""#).await.assert_fresh(200);
        json(&app, "/subject", r#""null""#)
            .await
            .assert_replayed(200);
    }
}

#[tokio::test]
async fn the_path_the_query_and_the_compared_values_must_be_equal() {
    let app = app(Caller::shared());
    let event = r#"{"id":"evt_1"}"#;
    assert_eq!(json(&app, "/webhooks/a?live=1", event).await.status, 200);
    json(&app, "/webhooks/a?live=1", event)
        .await
        .assert_replayed(200);
    assert_eq!(json(&app, "/webhooks/a?live=0", event).await.status, 422);
    assert_eq!(json(&app, "/webhooks/b?live=1", event).await.status, 422);

    let paid =
        |amount, currency| format!(r#"{{"id":"1","amount":{amount},"currency":"{currency}"}}"#);
    assert_eq!(json(&app, "/payment", &paid(12, "3EUR")).await.status, 200);
    json(&app, "/payment", &paid(12, "3EUR"))
        .await
        .assert_replayed(200);
    assert_eq!(json(&app, "/payment", &paid(123, "EUR")).await.status, 422);
}

/// Features of `serde_json` decide how a `Value` orders its fields and writes its numbers.
#[tokio::test]
async fn compared_json_is_compared_by_its_value_and_a_string_by_its_text() {
    #[idempotent(key = event["id"], subject = "stripe", compare = (event["data"], event["code"].as_str().unwrap()))]
    async fn compare(Json(event): Json<Value>) {}

    let app = InMemory::shared().on(Router::new().route("/", on_post(compare)));
    for (data, code, expected) in [
        (r#"{"a":100,"b":null}"#, "100", Fresh(200)),
        (r#"{"b":null,"a":1e2}"#, "100", Replayed(200)),
        (r#"{"a":"100","b":null}"#, "100", Fresh(422)),
        (r#"{"a":100}"#, "100", Fresh(422)),
        (r#"{"a":100,"b":null}"#, "1e2", Fresh(422)),
    ] {
        let event = format!(r#"{{"id":1,"data":{data},"code":"{code}"}}"#);
        assert_eq!(json(&app, "/", &event).await.outcome(), expected, "{event}");
    }
}

/// The body is much larger than the limit for requests with a key in their header.
#[tokio::test]
async fn the_body_is_not_buffered() {
    let app = app(Caller::shared());
    for (run, is_replay) in [(1, false), (1, true)] {
        let request = post("/push").header("x-github-delivery", "72d3162e");
        let reply = send(&app, request.body(chunked(vec![run; 1_000_000])).unwrap()).await;
        assert_eq!(reply.outcome(), Outcome::new(200, is_replay));
        assert_eq!(reply.text(), "run 1 with 1 headers, 1000000 bytes");
    }
    let without = send(&app, post("/push").body(chunked("x")).unwrap()).await;
    assert_eq!(without.text(), "run 2 with 0 headers, 1 bytes");
}

#[tokio::test]
async fn the_sender_must_be_known() {
    // All senders have one address, as they do behind a proxy.
    let from_sender = |sender| {
        post("/uploads/7")
            .extension(ConnectInfo(SocketAddr::from(([127, 0, 0, 1], 4000))))
            .header("x-sender", sender)
            .body(Bytes::new().into())
            .unwrap()
    };
    let (log, _guard) = Log::begin();
    for caller in [
        Caller::shared(),
        Caller::peer(),
        Caller::peer().or(Caller::subject()),
    ] {
        let rejected = send(&app(caller), from_sender("a")).await;
        assert_eq!(rejected.status, 500);
        assert_eq!(rejected.problem(), "urn:idempotency:caller-unidentified");
    }
    assert_eq!(log.with("add `subject = ..` to the attribute").len(), 3);
    assert_eq!(
        log.with("`shared_scope` if its route is for guests").len(),
        3
    );

    let by_header = Caller::from_fn(|parts| {
        Ok(parts
            .headers
            .get("x-sender")
            .map(|sender| Subject::new(format!("{sender:?}"))))
    });
    let app = app(Caller::peer().or(by_header));
    for (sender, outcome) in [("a", Fresh(200)), ("a", Replayed(200)), ("b", Fresh(200))] {
        let reply = send(&app, from_sender(sender)).await;
        assert_eq!(reply.outcome(), outcome);
    }
}

#[tokio::test]
async fn the_context_has_the_key() {
    let app = app(Caller::shared());
    let first = json(&app, "/key", r#"{"id":"evt_1"}"#).await.text();
    assert!(first.starts_with(r#"Some("evt_1")"#), "{first}");
}

#[tokio::test]
async fn a_callback_by_get_or_head_runs_once() {
    let app = app(Caller::subject()).layer(Extension(Subject::new("provider")));
    for (method, path, is_replay, body) in [
        ("GET", "/uploads/7", false, "run 1 of 7"),
        ("GET", "/uploads/7", true, "run 1 of 7"),
        ("HEAD", "/uploads/7", true, ""),
        ("HEAD", "/uploads/8", false, ""),
        ("GET", "/uploads/8", true, "run 2 of 8"),
    ] {
        let reply = send(&app, post(path).method(method).body("".into()).unwrap()).await;
        assert_eq!(
            (reply.outcome(), &*reply.text()),
            (Outcome::new(200, is_replay), body)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_event_is_remembered_for_a_week() {
    let app = app(Caller::shared());
    for (hours_later, is_replay) in [(0, false), (25, true), (142, true), (2, false)] {
        tokio::time::advance(Duration::from_hours(hours_later)).await;
        let reply = json(&app, "/webhook", r#"{"id":"evt_1"}"#).await;
        assert_eq!(
            reply.outcome(),
            Outcome::new(200, is_replay),
            "{hours_later}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_option_retention_replaces_the_week() {
    #[idempotent(key = id, subject = "stripe", retention = "2h")]
    async fn brief(Path(id): Path<u32>) {}

    let app = InMemory::shared().on(Router::new().route("/{id}", on_post(brief)));
    json(&app, "/7", "").await.assert_fresh(200);
    json(&app, "/7", "").await.assert_replayed(200);
    tokio::time::advance(Duration::from_hours(2)).await;
    json(&app, "/7", "").await.assert_fresh(200);
}

#[tokio::test]
async fn an_id_that_stands_for_a_missing_value_is_rejected() {
    let app = app(Caller::shared());
    for id in super::key::PLACEHOLDERS {
        for path in ["/webhook", "/untyped"] {
            let reply = json(&app, path, &format!(r#"{{"id":"{id}","sender":"a"}}"#)).await;
            assert_eq!(reply.outcome(), Fresh(400), "{path}: {id}");
            assert!(reply.text().contains("the client has a bug"));
        }
    }
}

#[tokio::test]
async fn a_key_needs_one_part_that_is_not_missing() {
    #[idempotent(key = format!("{}:{}", event["account"], event["id"]), subject = "sender")]
    async fn joined(Json(event): Json<Value>) {}
    #[idempotent(key = serde_json::json!([event["account"], event["id"]]), subject = "sender")]
    async fn array(Json(event): Json<Value>) {}
    #[idempotent(key = serde_json::json!({ "a": event["account"], "b": event["id"] }), subject = "sender")]
    async fn object(Json(event): Json<Value>) {}

    for route in [on_post(joined), on_post(array), on_post(object)] {
        let app = InMemory::shared().on(Router::new().route("/", route));
        for (event, status) in [
            (r#"{"renamed":"acct_1"}"#, 400),
            (r#"{"account":"","id":" "}"#, 400),
            (
                r#"{"account":"undefined","id":"00000000-0000-0000-0000-000000000000"}"#,
                400,
            ),
            (r#"{"id":"evt_1"}"#, 200),
            (r#"{"account":"nullable"}"#, 200),
            (r#"{"id":0}"#, 200),
        ] {
            assert_eq!(
                json(&app, "/", event).await.outcome(),
                Fresh(status),
                "{event}"
            );
        }
    }
}

#[tokio::test]
async fn a_subject_needs_one_part_that_is_not_missing() {
    #[idempotent(key = event["id"], subject = format!("{}:{}", event["tenant"], event["user"]))]
    async fn handle(Json(event): Json<Value>) {}

    let app = InMemory::shared().on(Router::new().route("/", on_post(handle)));
    for (event, status) in [
        (r#"{"id":1}"#, 500),
        (r#"{"id":1,"tenant":"","user":""}"#, 500),
        (r#"{"id":1,"user":7}"#, 200),
        (r#"{"id":1,"user":"\u674e"}"#, 200),
    ] {
        assert_eq!(
            json(&app, "/", event).await.outcome(),
            Fresh(status),
            "{event}"
        );
    }
}
