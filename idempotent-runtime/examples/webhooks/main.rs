//! The recipes of the guide as a service: webhooks of Stripe and GitHub, a nightly job, a payment
//! in steps, and a checkout.
//!
//! `cargo run -p webhooks` starts it on port 3000, and prints requests to try.
#![expect(
    clippy::print_stdout,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "an example shows what it does, and a missing member of a JSON value is `null`"
)]

#[path = "../../recipes/acp.rs"]
mod acp;
#[path = "../../recipes/github.rs"]
mod github;
#[path = "../../recipes/nightly.rs"]
mod nightly;
#[path = "../../recipes/payment.rs"]
mod payment;
#[path = "../../recipes/signature.rs"]
mod signature;
#[path = "../../recipes/stripe.rs"]
mod stripe;

use std::{error::Error, net::Ipv4Addr};

use axum::{Extension, Router, routing::post};
use idempotent_runtime::{Caller, IdempotencyRuntime};
use tokio::net::TcpListener;

use self::signature::Secrets;

const SECRETS: Secrets = Secrets {
    stripe: "whsec_example",
    github: "example",
};

const REQUESTS: &str = r#"Send one of these requests twice:

sign() { printf %s "$2" | openssl dgst -sha256 -hmac "$1" -r | cut -d' ' -f1; }
event='{"id":"evt_1","type":"payment"}'; time=$(date +%s)
curl -i localhost:3000/stripe -H "Stripe-Signature: t=$time,v1=$(sign whsec_example "$time.$event")" -d "$event"
push='{"repository":{"full_name":"a/b"}}'
curl -i localhost:3000/github -H "X-Hub-Signature-256: sha256=$(sign example "$push")" -H 'X-GitHub-Delivery: 72d3162e' -d "$push"
curl -i localhost:3000/payments -H 'Idempotency-Key: order-1' -H 'Content-Type: application/json' -d 500
curl -i localhost:3000/checkouts -H 'Authorization: Bearer a' -H 'Idempotency-Key: order-1' -H 'Content-Type: application/json' -d '{"items":[]}'
curl localhost:3000/nightly -X POST & curl localhost:3000/nightly -X POST
"#;

fn app(runtime: IdempotencyRuntime) -> Result<Router, idempotent_runtime::Error> {
    let nightly = async |Extension(runtime): Extension<IdempotencyRuntime>| {
        nightly::nightly_report(&runtime)
            .await
            .map_or_else(|error| error.to_string(), |lines| lines.to_string())
    };
    let checkout = Router::new().route("/checkouts", post(acp::create_checkout));
    Ok(Router::new()
        .route("/stripe", post(stripe::stripe))
        .route("/github", post(github::github))
        .route("/payments", post(payment::pay))
        .route("/nightly", post(nightly))
        .layer(Extension(runtime))
        .layer(Extension(SECRETS))
        .merge(checkout.layer(Extension(acp::runtime().build()?))))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt::init();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 3000)).await?;
    println!("{REQUESTS}");
    // Everybody who can reach this port is one caller.
    axum::serve(
        listener,
        app(IdempotencyRuntime::embedded(Caller::shared()))?,
    )
    .await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use axum::{
        body::{Body, to_bytes},
        http::{HeaderMap, Request, request::Builder},
    };
    use hmac::{Hmac, KeyInit, Mac};
    use tower::ServiceExt;

    use super::*;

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

    fn sign(secret: &str, body: &str) -> String {
        let mac = Hmac::<sha2::Sha256>::new_from_slice(secret.as_bytes()).expect("any length");
        hex::encode(mac.chain_update(body).finalize().into_bytes())
    }

    /// A request of Stripe that was signed this many seconds ago.
    fn from_stripe(event: &str, age: u64) -> Builder {
        let now = UNIX_EPOCH.elapsed().expect("a time after 1970").as_secs();
        let time = now - age;
        let signature = sign(SECRETS.stripe, &format!("{time}.{event}"));
        // While a secret is being replaced, Stripe signs with both secrets.
        let signature = format!("t={time},v1={},v1={signature}", sign("old", event));
        Request::builder()
            .uri("/stripe")
            .header("stripe-signature", signature)
    }

    #[tokio::test]
    async fn each_recipe_does_its_work_once() {
        let app = app(IdempotencyRuntime::embedded(Caller::shared())).expect("a valid set-up");
        let is_replay = |headers: &HeaderMap| headers.contains_key("x-idempotent-replay");

        let event = r#"{"id":"evt_1","type":"payment"}"#;
        for again in [false, true] {
            let (status, headers, body) = send(&app, from_stripe(event, 0), event).await;
            assert_eq!(
                (status, is_replay(&headers), &*body),
                (200, again, "handled payment\n")
            );
        }
        assert_eq!(send(&app, from_stripe(event, 301), event).await.0, 401);
        assert_eq!(send(&app, from_stripe("forged", 0), event).await.0, 401);

        let from_github = |secret| {
            let signature = format!("sha256={}", sign(secret, "{}"));
            let request = Request::builder()
                .uri("/github")
                .header("x-github-delivery", "72d3162e");
            request.header("x-hub-signature-256", signature)
        };
        assert_eq!(send(&app, from_github("forged"), "{}").await.0, 401);
        for again in [false, true] {
            let (status, headers, _) = send(&app, from_github(SECRETS.github), "{}").await;
            assert_eq!((status, is_replay(&headers)), (200, again));
            let request = Request::builder()
                .uri("/payments")
                .header("idempotency-key", "order-1");
            let (status, headers, body) = send(&app, request, "500").await;
            assert_eq!((status, is_replay(&headers)), (200, again), "{body}");
            let request = Request::builder()
                .uri("/checkouts")
                .header("idempotency-key", "c");
            let request = request.header("authorization", "Bearer agent");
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
}
