use axum::{
    body::Body,
    http::StatusCode,
    response::{IntoResponse, Redirect},
};
use idempotent_runtime::idempotent;

type ApiResult<T> = Result<T, StatusCode>;

#[idempotent]
async fn in_result(id: String) -> Result<impl IntoResponse, StatusCode> {
    let id: u64 = id.parse().map_err(|_| StatusCode::BAD_REQUEST)?;
    Ok(Redirect::to(&format!("/orders/{id}")))
}

#[idempotent]
async fn behind_an_alias() -> ApiResult<impl IntoResponse> {
    Ok((StatusCode::OK, Body::empty()))
}

#[idempotent]
async fn in_tuple() -> (StatusCode, impl IntoResponse) {
    (StatusCode::SEE_OTHER, Redirect::to("/"))
}

fn main() {}
