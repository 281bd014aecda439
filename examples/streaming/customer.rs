//! Customers and their credits. Each token of an answer costs one credit.

use axum::{
    Json,
    extract::{FromRequestParts, State},
    http::{StatusCode, header::AUTHORIZATION, request::Parts},
};
use serde_json::{Value, json};
use sqlx::{PgConnection, PgPool};

use crate::{
    App,
    openai::{Answer, ApiError},
};

pub(crate) struct Customer {
    pub(crate) id: i64,
}

/// A stand-in for your login. An extractor runs for each attempt, so it also protects replays.
impl FromRequestParts<App> for Customer {
    type Rejection = ApiError;

    async fn from_request_parts(request: &mut Parts, _: &App) -> Result<Self, ApiError> {
        let message = "The API key must be `sk-ada` or `sk-bob`.";
        match request.headers.get(AUTHORIZATION) {
            Some(value) if value == "Bearer sk-ada" => Ok(Self { id: 1 }),
            Some(value) if value == "Bearer sk-bob" => Ok(Self { id: 2 }),
            _ => Err(ApiError::new(StatusCode::UNAUTHORIZED, message)),
        }
    }
}

impl Customer {
    pub(crate) async fn balance(&self, pool: &PgPool) -> sqlx::Result<i64> {
        sqlx::query_scalar(
            "SELECT bought_credits
                    - (SELECT coalesce(sum(credits), 0)::bigint FROM debits WHERE customer = $1)
             FROM customers WHERE id = $1",
        )
        .bind(self.id)
        .fetch_one(pool)
        .await
    }

    /// Succeeds even if it overdraws the balance, because the customer already has the tokens.
    /// Returns false if this answer already has its debit.
    pub(crate) async fn debit(&self, tx: &mut PgConnection, answer: &Answer) -> sqlx::Result<bool> {
        let insert = "INSERT INTO debits (answer, customer, credits) VALUES ($1, $2, $3)
                      ON CONFLICT (customer, answer) DO NOTHING";
        let inserted = sqlx::query(insert)
            .bind(&answer.id)
            .bind(self.id)
            .bind(i64::from(answer.tokens))
            .execute(tx)
            .await?;
        Ok(inserted.rows_affected() == 1)
    }
}

pub(crate) async fn show_balance(
    State(app): State<App>,
    customer: Customer,
) -> Result<Json<Value>, ApiError> {
    let credits = customer.balance(&app.pool).await?;
    Ok(Json(json!({ "credits": credits })))
}
