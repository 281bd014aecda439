//! The page of the shop. It is static, and its script inserts data only as text.

use axum::{
    Json,
    extract::State,
    http::{StatusCode, header},
    response::{Html, IntoResponse},
};
use serde::Serialize;

use crate::{database::query_failed, login::Customer, shop::Shop};

/// Allows only our scripts and Stripe.js, and lets no other site show the page in a frame.
const POLICY: &str = "script-src 'self' https://js.stripe.com https://*.js.stripe.com; \
    object-src 'none'; base-uri 'none'; frame-ancestors 'none'";

/// The extractor makes the browser ask for the password.
pub(crate) async fn html(_: Customer) -> impl IntoResponse {
    let html = Html(include_str!("page/index.html"));
    ([(header::CONTENT_SECURITY_POLICY, POLICY)], html)
}

pub(crate) async fn script() -> impl IntoResponse {
    let script = include_str!("page/shop.js");
    ([(header::CONTENT_TYPE, "text/javascript")], script)
}

/// A copy of the module in the example `browser`.
pub(crate) async fn idempotent_module() -> impl IntoResponse {
    let script = include_str!("page/idempotent.js");
    ([(header::CONTENT_TYPE, "text/javascript")], script)
}

/// The page asks for this before each attempt, so that it never sends an order as somebody else.
pub(crate) async fn customer_id(customer: Customer) -> impl IntoResponse {
    // A JavaScript number cannot hold each `i64`.
    let id = Json(customer.id.to_string());
    ([(header::CACHE_CONTROL, "no-store")], id)
}

#[derive(Serialize)]
pub(crate) struct Catalog {
    publishable_key: String,
    products: Vec<Product>,
}

#[derive(Serialize)]
struct Product {
    item: String,
    cents: i64,
}

pub(crate) async fn catalog(State(shop): State<Shop>) -> Result<Json<Catalog>, StatusCode> {
    let rows = sqlx::query_as("SELECT item, cents FROM products WHERE stock > 0 ORDER BY item");
    let rows = rows.fetch_all(&shop.pool).await.map_err(query_failed)?;
    let products = rows
        .into_iter()
        .map(|(item, cents)| Product { item, cents });
    Ok(Json(Catalog {
        publishable_key: shop.publishable_key,
        products: products.collect(),
    }))
}
