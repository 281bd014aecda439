use axum::response::Redirect;
use idempotent_runtime::idempotent;

#[idempotent]
async fn save_form() -> Redirect {
    Redirect::to("/thanks")
}

fn main() {}
