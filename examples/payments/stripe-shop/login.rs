//! Accounts in the database, with HTTP Basic authentication.
//!
//! **Serve this only behind a proxy that terminates TLS**, because each request has the password.
//! If you have sessions or single sign-on, replace `authenticate`, and keep the rest.
//! A browser sends the password also for other sites. They cannot buy or refund, because these
//! routes need JSON, and the shop allows no cross-origin requests.

use axum::{
    BoxError,
    extract::FromRequestParts,
    http::{HeaderMap, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use idempotent_runtime::admin::Operator;
use sha2::{Digest, Sha256};
use sqlx::PgPool;
use subtle::ConstantTimeEq;

use crate::{database::query_failed, shop::Shop};

/// An authenticated customer. An extractor runs for each attempt, so it also protects replays.
pub(crate) struct Customer {
    pub(crate) id: i64,
}

impl FromRequestParts<Shop> for Customer {
    type Rejection = Response;

    async fn from_request_parts(request: &mut Parts, shop: &Shop) -> Result<Self, Response> {
        let Account { id, .. } = authenticate(&shop.pool, &request.headers, "customer").await?;
        // Each customer has separate keys. So a retry after another login would buy again.
        let expected = request.headers.get("x-expected-customer");
        if expected.is_some_and(|expected| *expected != id.to_string()) {
            return Err(StatusCode::UNAUTHORIZED.into_response());
        }
        Ok(Self { id })
    }
}

/// An authenticated employee of customer service.
pub(crate) struct SupportAgent {
    pub(crate) id: i64,
}

impl FromRequestParts<Shop> for SupportAgent {
    type Rejection = Response;

    async fn from_request_parts(request: &mut Parts, shop: &Shop) -> Result<Self, Response> {
        let Account { id, .. } = authenticate(&shop.pool, &request.headers, "support").await?;
        Ok(Self { id })
    }
}

/// Authorizes each request for the admin pages. The audit log has the name of the operator.
pub(crate) async fn operator(pool: PgPool, request: Parts) -> Result<Operator, Response> {
    let account = authenticate(&pool, &request.headers, "operator").await?;
    Ok(Operator::decider(&account.name))
}

/// Returns the password of the new account. It has 256 random bits, so a fast digest is enough.
/// A password that a person chooses needs Argon2, and a limit on failed logins.
pub(crate) async fn add_account(pool: &PgPool, name: &str, role: &str) -> Result<String, BoxError> {
    let mut random = [0; 32];
    getrandom::fill(&mut random).map_err(|error| error.to_string())?;
    let password = BASE64_URL_SAFE_NO_PAD.encode(random);
    sqlx::query("INSERT INTO accounts (name, role, password_digest) VALUES ($1, $2, $3)")
        .bind(name)
        .bind(role)
        .bind(Sha256::digest(&password).to_vec())
        .execute(pool)
        .await?;
    Ok(password)
}

struct Account {
    id: i64,
    name: String,
}

async fn authenticate(
    pool: &PgPool,
    headers: &HeaderMap,
    required_role: &str,
) -> Result<Account, Response> {
    let (name, password) = credentials(headers).ok_or_else(ask_for_login)?;
    let row: Option<(i64, String, Vec<u8>)> =
        sqlx::query_as("SELECT id, role, password_digest FROM accounts WHERE name = $1")
            .bind(&name)
            .fetch_optional(pool)
            .await
            .map_err(|error| query_failed(error).into_response())?;
    let digest = Sha256::digest(password);
    match row {
        Some((id, role, stored)) if stored.ct_eq(&digest).into() => {
            if role == required_role {
                Ok(Account { id, name })
            } else {
                Err(StatusCode::FORBIDDEN.into_response())
            }
        }
        _ => Err(ask_for_login()),
    }
}

fn credentials(headers: &HeaderMap) -> Option<(String, String)> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let decoded = BASE64_STANDARD.decode(value.strip_prefix("Basic ")?).ok()?;
    let (name, password) = str::from_utf8(&decoded).ok()?.split_once(':')?;
    // PostgreSQL rejects a NUL in text.
    (!name.contains('\0')).then(|| (name.to_owned(), password.to_owned()))
}

fn ask_for_login() -> Response {
    let challenge = [(header::WWW_AUTHENTICATE, r#"Basic realm="shop""#)];
    (StatusCode::UNAUTHORIZED, challenge).into_response()
}
