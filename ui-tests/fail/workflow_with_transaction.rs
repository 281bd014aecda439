use axum::{Router, http::StatusCode, routing::post};
use idempotent_runtime::{
    BoxError, Tx, idempotent,
    workflow::{Steps, Workflow},
};
use sqlx::Postgres;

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

#[idempotent(workflow, transaction)]
async fn with_tx(_tx: Tx<Postgres>, _body: String) -> Checkout {
    Checkout
}

#[idempotent(transaction, workflow)]
async fn without_tx() -> Checkout {
    Checkout
}

#[idempotent(workflow)]
async fn without_the_option(_tx: Tx<Postgres>) -> Checkout {
    Checkout
}

fn main() {
    let _: Router = Router::new()
        .route("/with_tx", post(with_tx))
        .route("/without_tx", post(without_tx));
    let _ = without_the_option;
}
