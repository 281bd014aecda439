use axum::{Router, http::StatusCode, routing::post};
use idempotent_runtime::{
    BoxError, idempotent,
    workflow::{Steps, Workflow},
};

#[derive(serde::Serialize, serde::Deserialize)]
struct Checkout;

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type State = ();
    type Response = StatusCode;

    async fn run(self, _: &(), _: &mut Steps) -> Result<StatusCode, BoxError> {
        Ok(StatusCode::CREATED)
    }
}

#[idempotent(workflow, verdict = always)]
async fn verdict() -> Checkout {
    Checkout
}

#[idempotent(workflow, retention = "24h")]
async fn retention() -> Checkout {
    Checkout
}

#[idempotent(workflow, on_store_failure = "open")]
async fn open() -> Checkout {
    Checkout
}

#[idempotent(workflow, required, lease = "30s", wait = "1s", on_store_failure = "closed")]
async fn allowed() -> Checkout {
    Checkout
}

fn main() {
    let _: Router = Router::new()
        .route("/verdict", post(verdict))
        .route("/retention", post(retention))
        .route("/open", post(open))
        .route("/allowed", post(allowed));
}
