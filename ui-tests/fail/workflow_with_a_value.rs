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

#[idempotent(workflow = Checkout)]
async fn assigned() -> Checkout {
    Checkout
}

#[idempotent(workflow("checkout"))]
async fn listed() -> Checkout {
    Checkout
}

fn main() {
    let _: Router = Router::new()
        .route("/assigned", post(assigned))
        .route("/listed", post(listed));
}
