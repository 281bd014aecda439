use axum::response::Redirect;
use idempotent_runtime::idempotent;

#[idempotent]
async fn subscribe() -> Redirect {
    Redirect::to("/thanks")
}

fn main() {}
