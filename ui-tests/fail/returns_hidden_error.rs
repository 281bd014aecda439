use axum::{
    Json,
    response::{Html, IntoResponse, Redirect},
};
use idempotent_runtime::{Verdict, idempotent};

#[idempotent]
async fn string(amount: String) -> impl IntoResponse {
    let amount: u32 = amount.parse().map_err(|_| "no number".to_owned())?;
    Ok::<_, String>(Json(amount))
}

#[idempotent]
async fn early_return(item: String) -> impl IntoResponse {
    if item.is_empty() {
        return Err("choose an item");
    }
    Ok(item)
}

#[idempotent]
async fn json() -> impl IntoResponse {
    Err::<(), _>(Json(1))
}

#[idempotent]
async fn beside_a_redirect() -> impl IntoResponse {
    Ok::<_, Html<String>>((Verdict::Store, Redirect::to("/")))
}

fn main() {}
