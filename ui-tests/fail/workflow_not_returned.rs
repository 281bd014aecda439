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

#[idempotent(workflow)]
async fn response() -> StatusCode {
    StatusCode::CREATED
}

#[idempotent(workflow)]
async fn nothing() {}

#[idempotent(workflow)]
async fn error_is_no_response() -> Result<Checkout, BoxError> {
    Ok(Checkout)
}

fn main() {
    let _ = (response, nothing, error_is_no_response);
}
