//! Pays a part of a customer's balance out through the bank.

use std::{num::NonZeroU32, time::Duration};

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use idempotent_runtime::{
    BoxError, IdempotencyContext, Tx, idempotent,
    workflow::{StepError, Steps, Workflow},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sqlx::{PgPool, Postgres};

use crate::{
    balance::{Amount, credit, debit},
    bank::{self, Bank},
    database::query_failed,
    login::Customer,
};

#[derive(Deserialize)]
pub(crate) struct NewPayout {
    cents: NonZeroU32,
}

#[idempotent(workflow, subject = customer.id)]
pub(crate) async fn create(
    customer: Customer,
    context: IdempotencyContext,
    Json(payout): Json<NewPayout>,
) -> Result<Payout, StatusCode> {
    let key = context.key().ok_or(StatusCode::BAD_REQUEST)?.to_string();
    let amount = Amount {
        customer: customer.id,
        cents: payout.cents,
    };
    Ok(Payout { key, amount })
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Payout {
    pub(crate) key: String,
    pub(crate) amount: Amount,
}

impl Workflow for Payout {
    const NAME: &str = "payout-v2";
    type State = Bank;
    type Response = (StatusCode, Json<Value>);

    async fn run(self, bank: &Bank, steps: &mut Steps) -> Result<Self::Response, BoxError> {
        let Self { key, amount } = self;
        let reserve = async |tx: &mut Tx<Postgres>| reserve(tx, &key, amount).await;
        let written = (&key, amount);
        let id = match steps.transaction("reserve", &written, reserve).await? {
            Reservation::Made(id) => id,
            Reservation::LowBalance => return Ok(reply(StatusCode::PAYMENT_REQUIRED, "rejected")),
            Reservation::KeyUsed => return Ok(reply(StatusCode::CONFLICT, "key_used")),
        };
        steps.set_reference(format!("payout {id}"));

        if transfer(bank, steps, id, amount).await? {
            let finish = async |tx: &mut Tx<Postgres>| set_state(tx, id, "paid").await;
            steps.transaction("paid", &id, finish).await?;
            return Ok(reply(StatusCode::CREATED, "paid"));
        }

        // A closure with a `?` needs a return type.
        let give_back = async |tx: &mut Tx<Postgres>| -> sqlx::Result<()> {
            credit(tx, amount).await?;
            set_state(tx, id, "failed").await
        };
        steps.transaction("give-back", &id, give_back).await?;
        Ok(reply(StatusCode::UNPROCESSABLE_ENTITY, "failed"))
    }
}

/// Returns true if the bank has paid, and false if it never will.
async fn transfer(
    bank: &Bank,
    steps: &mut Steps,
    id: i64,
    amount: Amount,
) -> Result<bool, StepError> {
    let sent = steps
        .call("send", &amount, bank::SAFETY, |key| bank.send(key, amount))
        // `or_result` applies only if no earlier try can have paid.
        .no_effect_if(bank::is_invalid)
        .or_result(None)
        // After any other error, such as a timeout or a 5xx, the bank may have paid.
        .no_effect_if(bank::is_not_processed)
        // If nothing was sent after ten minutes, or an operator has cancelled, give up.
        .skip_after(Duration::from_mins(10))
        .await?;
    let Ok(Some(transfer)) = sent else {
        // The bank has refused the transfer, or the call was skipped.
        return Ok(false);
    };

    let link = async |tx: &mut Tx<Postgres>| -> sqlx::Result<()> {
        let update = sqlx::query("UPDATE payouts SET transfer = $2 WHERE id = $1");
        // In a step, `tx` is a reference, so a query needs `&mut **tx`.
        update.bind(id).bind(&transfer).execute(&mut **tx).await?;
        Ok(())
    };
    steps.transaction("link", &(id, &transfer), link).await?;

    let late_after = Duration::from_hours(7 * 24);
    let check = |is_late| bank.is_paid(&transfer, is_late);
    steps
        .wait("result", &transfer, late_after, check)
        .pending_response(reply(StatusCode::ACCEPTED, "pending"))
        .await
}

#[derive(Serialize, Deserialize)]
enum Reservation {
    Made(i64),
    LowBalance,
    /// The library forgets a key a week after its workflow has ended, but the row remembers it.
    KeyUsed,
}

async fn reserve(tx: &mut Tx<Postgres>, key: &str, amount: Amount) -> sqlx::Result<Reservation> {
    let inserted = sqlx::query_scalar(
        "INSERT INTO payouts (customer, key, cents, state) VALUES ($1, $2, $3, 'pending')
         ON CONFLICT (customer, key) DO NOTHING RETURNING id",
    )
    .bind(amount.customer)
    .bind(key)
    .bind(i64::from(amount.cents.get()))
    .fetch_optional(&mut **tx)
    .await?;
    let Some(id) = inserted else {
        return Ok(Reservation::KeyUsed);
    };
    if !debit(tx, amount).await? {
        set_state(tx, id, "rejected").await?;
        return Ok(Reservation::LowBalance);
    }
    Ok(Reservation::Made(id))
}

async fn set_state(tx: &mut Tx<Postgres>, id: i64, state: &str) -> sqlx::Result<()> {
    let update = sqlx::query("UPDATE payouts SET state = $2 WHERE id = $1");
    update.bind(id).bind(state).execute(&mut **tx).await?;
    Ok(())
}

fn reply(status: StatusCode, state: &str) -> (StatusCode, Json<Value>) {
    (status, Json(json!({ "state": state })))
}

/// Shows the payout with this `Idempotency-Key`, to a client that has lost the answer. After a 404
/// the request may still be on its way, so the client must keep its key.
pub(crate) async fn show(
    customer: Customer,
    State(pool): State<PgPool>,
    Path(key): Path<String>,
) -> Result<(StatusCode, Json<Value>), StatusCode> {
    // PostgreSQL rejects a NUL in text.
    if key.contains('\0') {
        return Err(StatusCode::NOT_FOUND);
    }
    let row = sqlx::query_scalar("SELECT state FROM payouts WHERE customer = $1 AND key = $2")
        .bind(customer.id)
        .bind(key)
        .fetch_optional(&pool)
        .await
        .map_err(query_failed)?;
    let state: String = row.ok_or(StatusCode::NOT_FOUND)?;
    Ok(reply(StatusCode::OK, &state))
}
