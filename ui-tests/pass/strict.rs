//! No warnings in a crate that forbids what a macro is tempted to allow (E0453).
#![forbid(
    dead_code,
    deprecated,
    missing_docs,
    non_snake_case,
    unreachable_code,
    unreachable_pub,
    unsafe_code,
    unused_imports,
    unused_lifetimes,
    unused_must_use,
    unused_mut,
    unused_parens,
    unused_qualifications,
    unused_variables
)]
#![deny(
    warnings,
    rust_2018_idioms,
    unused,
    single_use_lifetimes,
    trivial_casts,
    unused_results
)]

use std::sync::Arc;

use axum::{
    Json,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
    response::IntoResponse,
};
use idempotent_runtime::{
    BoxError, Tx, idempotent, non_idempotent,
    workflow::{Steps, Workflow},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sqlx::{Connection, Postgres};

/// The database.
pub type Db = Arc<str>;

/// Reads `mut` arguments.
#[idempotent]
pub async fn mutable_arguments(
    mut headers: HeaderMap,
    Json(mut body): Json<Vec<u8>>,
) -> Json<Vec<u8>> {
    headers.clear();
    body.push(1);
    Json(body)
}

/// Uses `mut` in a closure only.
#[idempotent]
pub async fn mutated_in_a_closure(mut body: String) -> String {
    let mut push = || body.push('!');
    push();
    body
}

/// Names its caller by an argument that the body has no use of.
#[idempotent(subject = format!("{tenant}:{}", order.0))]
pub async fn subject_only(
    State(db): State<Db>,
    Path((tenant, _)): Path<(u32, u32)>,
    order: axum::Extension<u8>,
    Json(mut body): Json<Vec<u8>>,
) -> impl IntoResponse {
    body.extend(db.bytes());
    Json(body)
}

/// Gives up.
///
/// # Errors
/// Always.
#[idempotent(required)]
pub async fn fails<T: Send + 'static>(Json(_): Json<T>) -> Result<(), StatusCode> {
    Err(StatusCode::CONFLICT)
}

/// Never comes back.
#[idempotent]
pub async fn panics() -> impl IntoResponse {
    if true {
        return StatusCode::OK;
    }
    panic!("never")
}

/// Loops.
#[idempotent]
pub async fn loops() -> StatusCode {
    loop {
        std::future::pending::<()>().await;
    }
}

/// Writes in the claim's transaction.
#[idempotent(transaction, subject = tenant)]
pub async fn writes(
    Path(tenant): Path<u32>,
    mut tx: Tx<Postgres>,
    Json(mut body): Json<Vec<u8>>,
) -> impl IntoResponse {
    if tx.ping().await.is_err() {
        body.clear();
    }
    Json(body)
}

/// A workflow. The derives of serde do not compile in this crate.
pub struct Checkout(Vec<u8>);

impl Serialize for Checkout {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Checkout {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(Self)
    }
}

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type State = ();
    type Response = Vec<u8>;

    async fn run(self, _: &(), _: &mut Steps) -> Result<Vec<u8>, BoxError> {
        Ok(self.0)
    }
}

/// Returns a workflow.
#[idempotent(workflow, subject = tenant)]
pub async fn checks_out(Path(tenant): Path<u32>, Json(body): Json<Vec<u8>>) -> Checkout {
    Checkout(body)
}

/// Only reads.
#[non_idempotent("it only reads")]
pub async fn reads() -> StatusCode {
    StatusCode::OK
}

/// Starts here.
fn main() {
    let router = axum::Router::<Db>::new()
        .route(
            "/a",
            axum::routing::post(mutable_arguments).put(mutated_in_a_closure),
        )
        .route("/b", axum::routing::post(subject_only).put(fails::<u8>))
        .route("/c", axum::routing::post(panics).put(loops).patch(reads))
        .route("/d/{tenant}", axum::routing::post(writes).put(checks_out));
    drop(router);
}
