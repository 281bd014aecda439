use axum::Json;
use idempotent_runtime::idempotent;
use serde::Deserialize;

#[derive(Deserialize)]
struct User {
    id: u32,
}

#[idempotent(subject = user)]
async fn create(Json(user): Json<User>) -> String {
    user.id.to_string()
}

#[idempotent(subject = guest)]
async fn optional(Json(guest): Json<Option<u32>>) {}

fn main() {
    let _ = (create, optional);
}
