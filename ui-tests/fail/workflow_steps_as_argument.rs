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
async fn owned(_steps: Steps, _body: String) -> StatusCode {
    StatusCode::CREATED
}

#[idempotent(workflow)]
async fn in_a_workflow(_steps: Steps) -> Checkout {
    Checkout
}

#[idempotent(workflow)]
async fn borrowed(_steps: &mut Steps) -> Checkout {
    Checkout
}

mod another_crate {
    pub struct Steps;
}

#[idempotent]
async fn not_ours(_steps: another_crate::Steps) -> StatusCode {
    StatusCode::CREATED
}

fn main() {
    let _ = (owned, in_a_workflow, borrowed, not_ours);
}
