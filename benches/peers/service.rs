//! One handler, and the requests it gets.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use axum::{
    Json,
    body::{Body, Bytes},
    extract::{Request, State},
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use serde::{Deserialize, Serialize};

/// How often the handler has run.
pub(crate) type Runs = Arc<AtomicU64>;

#[derive(Deserialize)]
pub(crate) struct CreateOrder {
    customer: String,
    sku: String,
    quantity: u32,
}

#[derive(Serialize)]
pub(crate) struct Order {
    id: u64,
    customer: String,
    sku: String,
    quantity: u32,
    state: &'static str,
    note: &'static str,
}

/// Responds with about 190 bytes.
pub(crate) async fn create_order(
    State(runs): State<Runs>,
    Json(order): Json<CreateOrder>,
) -> (StatusCode, Json<Order>) {
    let order = Order {
        id: runs.fetch_add(1, Ordering::Relaxed),
        customer: order.customer,
        sku: order.sku,
        quantity: order.quantity,
        state: "accepted",
        note: "the parcel leaves tomorrow morning; the invoice follows by mail, with the delivery date",
    };
    (StatusCode::CREATED, Json(order))
}

/// A response body of the usual size.
const RESPONSE: &str = r#"{"id":100000,"customer":"c-102938","sku":"SKU-0000","quantity":3,"state":"accepted","note":"the parcel leaves tomorrow morning; the invoice follows by mail, with the delivery date"}"#;

/// A control that parses the request, but does not serialize a response.
pub(crate) async fn no_serialize(State(runs): State<Runs>, _: Json<CreateOrder>) -> Response {
    constant_response(&runs)
}

/// A control that reads the request body, but neither parses nor serializes JSON.
pub(crate) async fn no_json(State(runs): State<Runs>, _: Bytes) -> Response {
    constant_response(&runs)
}

fn constant_response(runs: &AtomicU64) -> Response {
    runs.fetch_add(1, Ordering::Relaxed);
    let json = HeaderValue::from_static("application/json");
    (
        StatusCode::CREATED,
        [(header::CONTENT_TYPE, json)],
        Body::from(RESPONSE),
    )
        .into_response()
}

/// A control for code layout: the body of `guarded` without the attribute. `black_box` keeps the
/// compiler from merging this function with the bare handler.
pub(crate) async fn copy(runs: State<Runs>, order: Json<CreateOrder>) -> (StatusCode, Json<Order>) {
    create_order(std::hint::black_box(runs), order).await
}

/// How a request identifies its caller.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Credentials {
    Bearer,
    BearerAndSession,
}

/// A session belongs to one client, which sends a few orders.
const KEYS_PER_SESSION: u64 = 64;

const BODY: &str = r#"{"customer":"c-102938","sku":"SKU-0000","quantity":3}"#;

/// A request, with a key or without one, and with a session where the peer needs it.
pub(crate) fn request(key: Option<u64>, credentials: Credentials) -> Request {
    let mut request = Request::post("/orders")
        .header(header::HOST, "localhost")
        .header(header::USER_AGENT, "bench/1.0")
        .header(header::ACCEPT, "*/*")
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::CONTENT_LENGTH, BODY.len())
        .header(
            header::AUTHORIZATION,
            "Bearer 0123456789abcdef0123456789abcdef0123456789abcdef",
        );
    if let Some(key) = key {
        request = request.header(
            "idempotency-key",
            format!("0f8fad5b-d9cb-469f-a165-{key:012x}"),
        );
    }
    if credentials == Credentials::BearerAndSession {
        // A session id is 16 bytes in base64. The final `A` sets the unused bits to zero.
        let id = key.unwrap_or_default() / KEYS_PER_SESSION;
        request = request.header(header::COOKIE, format!("session={id:021}A"));
    }
    request.body(Body::from(BODY)).expect("a valid request")
}
