#![allow(dead_code, unused_variables)]

use axum::{Extension, extract::Path};
use idempotent_runtime::idempotent;

#[derive(Clone)]
struct User {
    id: u32,
}

const PARTNER: &str = "partner";

#[idempotent(subject = "user.id")]
async fn quoted(Extension(user): Extension<User>) {}

#[idempotent(subject = "user:{id}")]
async fn no_format(Path(id): Path<u32>) {}

#[idempotent(subject = "partner")]
async fn literal() {}

#[idempotent(subject = &PARTNER)]
async fn constant() {}

#[idempotent(key = id, subject = "user.id")]
async fn quoted_beside_key(Extension(user): Extension<User>, id: String) {}

#[idempotent(key = id, subject = "shop:{shop}")]
async fn no_format_beside_key(Path(shop): Path<u32>, id: String) {}

#[idempotent(subject = "user:{id}".to_string())]
async fn no_format_in_an_expression(Path(id): Path<u32>) {}

#[idempotent(subject = format!("user:{{id}}"))]
async fn escaped_braces(Path(id): Path<u32>) {}

fn main() {}
