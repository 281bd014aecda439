use axum::http::StatusCode;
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

#[idempotent]
async fn plain() -> Checkout {
    Checkout
}

#[idempotent(required)]
async fn fallible() -> Result<Checkout, StatusCode> {
    Ok(Checkout)
}

fn main() {
    let _ = (plain, fallible);
}
