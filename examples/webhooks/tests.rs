//! The fixed signatures were made with the npm packages `stripe` 23.4.0,
//! `@octokit/webhooks-methods` 6.0.0 and `standardwebhooks` 1.4.2:
//!
//! ```js
//! Stripe.webhooks.generateTestHeaderString({ payload, secret, timestamp: 1700000000 });
//! await sign(secret, payload);
//! new Webhook(secret).sign("msg_1", new Date(1700000000e3), payload);
//! ```
//!
//! They sign `PAYLOAD` with `SECRET`, unless a test names another body. The `_OTHER` signatures use
//! the secret `whsec_b3RoZXI=`.

use std::time::{Duration, UNIX_EPOCH};

use axum::{
    body::{Body, to_bytes},
    http::{HeaderMap, Request, request::Builder},
};
use tower::ServiceExt;

use self::Outcome::{Fresh, Replayed};
use super::*;

const SECRET: &str = "whsec_ZXhhbXBsZQ==";
const PAYLOAD: &str = r#"{"id": "evt_1", "type": "café.paid"}"#;
const SIGNED_AT: u64 = 1_700_000_000;

const STRIPE: &str = "v1=6750727a85ce70874e518a56e094021f85a736e8443d548f58e978abc4b19dc1";
const STRIPE_OTHER: &str = "v1=0dc0ba6fd685ba4769412ada688d2d15cacf185248b399585863dc80651d5fb4";
const GITHUB: &str = "sha256=5b14ab8fb656e77b5cf34bd1d580aa424fae5f5774437a56a1c60648f0d638c1";
const GITHUB_OTHER: &str =
    "sha256=ba2fd5a796c9969e9ca4a665781f517308375a1da4f82eae68024b5852177038";
const STANDARD: &str = "v1,NIe8YS2YLKErfFt3kuZyuQipOpuz7jMCiNY4iQc8MFc=";
const STANDARD_OTHER: &str = "v1,mr/8fVoB/dcujzovYRbtb1l5Nhv0tVnko8je00O4Ssg=";

#[derive(Debug, PartialEq)]
enum Outcome {
    Fresh(u16),
    Replayed(u16),
}

/// The fixed signatures are old, so most tests need an unlimited tolerance.
fn service(tolerance: Duration) -> Router {
    let webhooks = Router::new()
        .route("/stripe", stripe::route(SECRET, tolerance).unwrap())
        .route("/github/{project}", github::route(SECRET).unwrap())
        .route(
            "/standard",
            standard_webhooks::route(SECRET, tolerance).unwrap(),
        );
    app(webhooks).unwrap().0
}

async fn send(app: &Router, request: Builder, body: &str) -> (u16, HeaderMap, String) {
    let request = request
        .method("POST")
        .header("content-type", "application/json");
    let request = request
        .body(Body::from(body.to_owned()))
        .expect("a request");
    let (parts, body) = app
        .clone()
        .oneshot(request)
        .await
        .expect("a response")
        .into_parts();
    let body = to_bytes(body, usize::MAX).await.expect("a body");
    (
        parts.status.as_u16(),
        parts.headers,
        String::from_utf8_lossy(&body).into(),
    )
}

fn is_replay(headers: &HeaderMap) -> bool {
    headers.contains_key("x-idempotent-replay")
}

async fn deliver(app: &Router, request: Builder, body: &str) -> Outcome {
    let (status, headers, _) = send(app, request, body).await;
    if is_replay(&headers) {
        Replayed(status)
    } else {
        Fresh(status)
    }
}

fn from_stripe(timestamp: u64, signatures: &[&str]) -> Builder {
    let header = format!("t={timestamp},{}", signatures.join(","));
    Request::post("/stripe").header("stripe-signature", header)
}

fn from_github(project: &str, hook_id: u32, signature: &str) -> Builder {
    Request::post(format!("/github/{project}"))
        .header("x-github-delivery", "72d3162e")
        .header("x-github-hook-id", hook_id)
        .header("x-github-event", "push")
        .header("x-hub-signature-256", signature)
}

fn from_standard(id: &str, signatures: &[&str]) -> Builder {
    Request::post("/standard")
        .header("webhook-id", id)
        .header("webhook-timestamp", SIGNED_AT)
        .header("webhook-signature", signatures.join(" "))
}

#[tokio::test]
async fn a_signed_event_runs_once_and_a_forged_one_gets_no_replay() {
    let app = service(Duration::MAX);
    for (request, outcome) in [
        (from_stripe(SIGNED_AT, &[STRIPE]), Fresh(200)),
        (
            from_stripe(SIGNED_AT, &[STRIPE, STRIPE_OTHER]),
            Replayed(200),
        ),
        (
            from_stripe(SIGNED_AT, &[STRIPE_OTHER, STRIPE, "v0=00"]),
            Replayed(200),
        ),
        (from_stripe(SIGNED_AT, &[STRIPE_OTHER, "v1="]), Fresh(401)),
        (from_stripe(SIGNED_AT + 1, &[STRIPE]), Fresh(401)),
        (Request::post("/stripe"), Fresh(401)),
        (from_github("one", 1, GITHUB), Fresh(200)),
        (from_github("one", 1, GITHUB), Replayed(200)),
        (from_github("one", 1, GITHUB_OTHER), Fresh(401)),
        (from_github("one", 1, &GITHUB[..9]), Fresh(401)),
        (from_standard("msg_1", &[STANDARD]), Fresh(200)),
        (
            from_standard("msg_1", &[STANDARD_OTHER, "v1a,AA==", STANDARD]),
            Replayed(200),
        ),
        (from_standard("msg_1", &[STANDARD_OTHER, "v1,"]), Fresh(401)),
        (from_standard("msg_2", &[STANDARD]), Fresh(401)),
    ] {
        let case = format!("{request:?}");
        assert_eq!(deliver(&app, request, PAYLOAD).await, outcome, "{case}");
    }
}

#[tokio::test]
async fn a_timestamp_must_be_within_five_minutes() {
    let app = service(TOLERANCE);
    for request in [
        from_stripe(SIGNED_AT, &[STRIPE]),
        from_standard("msg_1", &[STANDARD]),
    ] {
        assert_eq!(deliver(&app, request, PAYLOAD).await, Fresh(401));
    }
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    for (timestamp, is_valid) in [
        (now - 301, false),
        (now - 200, true),
        (now + 400, false),
        (u64::MAX, false),
    ] {
        let checked = signature::check_timestamp(&timestamp.to_string(), TOLERANCE);
        assert_eq!(checked.is_ok(), is_valid, "{timestamp}");
    }
}

#[test]
fn an_empty_secret_is_an_error() {
    for secret in ["", " \n", "whsec_"] {
        assert!(stripe::route(secret, TOLERANCE).is_err());
        assert!(github::route(secret).is_err());
        assert!(standard_webhooks::route(secret, TOLERANCE).is_err());
    }
}

#[tokio::test]
async fn each_github_hook_handles_the_same_delivery_id() {
    let app = service(TOLERANCE);
    for outcome in [Fresh(200), Replayed(200)] {
        for (project, hook_id) in [("one", 1), ("one", 2), ("two", 1)] {
            let request = from_github(project, hook_id, GITHUB);
            assert_eq!(deliver(&app, request, PAYLOAD).await, outcome);
        }
    }
}

#[tokio::test]
async fn a_github_payload_may_exceed_the_default_body_limit() {
    let body = PAYLOAD.to_owned() + &" ".repeat(3_000_000);
    let signature = "sha256=8b0f8419500243ff0339bbe2b2e685e031abc221a98d620c7804cb323202fcfa";
    let request = from_github("one", 1, signature);
    assert_eq!(
        deliver(&service(TOLERANCE), request, &body).await,
        Fresh(200)
    );
}

#[tokio::test]
async fn a_github_form_is_rejected_with_the_setting_to_change() {
    let signature = "sha256=b75fa51c45ffa0de2b93b0836ad93682c6ba822e6eb6ad9b4591357ba3e86c2f";
    let request = from_github("one", 1, signature);
    let (status, _, reason) = send(&service(TOLERANCE), request, "payload=%7B%7D").await;
    assert_eq!(status, 415);
    assert!(reason.contains("application/json"), "{reason}");
}

#[tokio::test]
async fn the_checkout_and_the_job_run_once() {
    let app = service(TOLERANCE);
    for (again, token) in [(false, "Bearer demo"), (true, "Bearer refreshed")] {
        let request = Request::builder()
            .uri("/checkouts")
            .header("idempotency-key", "c");
        let request = request.header("authorization", token);
        let (status, headers, _) = send(&app, request, r#"{"items":[1.0]}"#).await;
        assert_eq!(
            (status, headers.contains_key("idempotent-replayed")),
            (201, again)
        );
        assert_eq!(headers["idempotency-key"], "c");
    }
    let (one, two) = tokio::join!(
        send(&app, Request::builder().uri("/nightly"), ""),
        send(&app, Request::builder().uri("/nightly"), "")
    );
    assert_eq!(one.2, two.2);
}

#[tokio::test(start_paused = true)]
async fn a_start_during_the_day_does_not_run_the_job_of_that_night() {
    let runtime = IdempotencyRuntime::in_memory(Caller::shared());
    // The stand-in for the report returns its day.
    for (day, hour, minute, report) in [
        (100, 10, 0, 99),
        (100, 22, 58, 100),
        (100, 23, 0, 100),
        (101, 0, 30, 100),
        (101, 23, 0, 101),
    ] {
        let now = UNIX_EPOCH + Duration::from_mins((day * 24 + hour) * 60 + minute);
        let built = nightly::nightly_report(&runtime, now).await.unwrap();
        assert_eq!(built, report, "day {day}, {hour}:{minute}");
    }
}
