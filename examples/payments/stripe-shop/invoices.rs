//! The tables of billing, and the routes with which a customer sees and pays an invoice.

use std::time::Duration;

use async_trait::async_trait;
use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use idempotent_runtime::BoxError;
use serde::{Serialize, de::IgnoredAny};
use sqlx::{PgPool, Row as _, postgres::PgRow};

use crate::{
    billing::{Collection, CollectionOutcome, Invoices},
    database::query_failed,
    login::Customer,
    shop::Shop,
    stripe::{Decline, PaymentMethod},
};

#[derive(Serialize)]
pub(crate) struct InvoiceStatus {
    id: i64,
    month: String,
    cents: i64,
    /// The state of the newest collection, or `new`.
    state: String,
    /// True if the invoice is unpaid, and no collection is open or planned.
    is_given_up: bool,
}

pub(crate) async fn list(
    customer: Customer,
    State(shop): State<Shop>,
) -> Result<Json<Vec<InvoiceStatus>>, StatusCode> {
    let rows = sqlx::query_as(
        "SELECT invoices.id, month, invoices.cents, coalesce(
             (SELECT state FROM collections WHERE invoice = invoices.id ORDER BY id DESC LIMIT 1),
             'new'
         ), due_at IS NULL AND NOT EXISTS (
             SELECT FROM collections WHERE invoice = invoices.id AND state IN ('open', 'paid')
         )
         FROM invoices JOIN subscriptions ON subscriptions.id = subscription
         WHERE customer = $1 ORDER BY invoices.id DESC LIMIT 20",
    )
    .bind(customer.id)
    .fetch_all(&shop.pool)
    .await
    .map_err(query_failed)?;
    let to_status = |(id, month, cents, state, is_given_up)| InvoiceStatus {
        id,
        month,
        cents,
        state,
        is_given_up,
    };
    Ok(Json(rows.into_iter().map(to_status).collect()))
}

/// Puts the invoice first in the queue of the job, which charges the current card of the
/// subscription. Only the job opens collections, so a second click cannot charge twice, and the route
/// needs no idempotency key. A 402 tells the customer to save another card.
pub(crate) async fn pay_now(
    customer: Customer,
    State(shop): State<Shop>,
    Path(id): Path<i64>,
    // Another site cannot make a browser send JSON.
    _: Json<IgnoredAny>,
) -> Result<StatusCode, StatusCode> {
    let invoice: Option<(bool, bool)> = sqlx::query_as(
        "WITH own AS (
             SELECT invoices.id, NOT EXISTS (
                 SELECT FROM collections WHERE invoice = $1 AND state IN ('open', 'paid')
             ) AS is_payable, EXISTS (
                 SELECT FROM blocked_cards WHERE invoice = $1 AND card = stripe_card
             ) AS is_blocked
             FROM invoices JOIN subscriptions ON subscriptions.id = subscription
             WHERE invoices.id = $1 AND customer = $2
         ), due AS (
             UPDATE invoices SET next_click_at = '-infinity'
             FROM own WHERE invoices.id = own.id AND is_payable AND NOT is_blocked
         )
         SELECT is_payable, is_blocked FROM own",
    )
    .bind(id)
    .bind(customer.id)
    .fetch_optional(&shop.pool)
    .await
    .map_err(query_failed)?;
    let (is_payable, is_blocked) = invoice.ok_or(StatusCode::NOT_FOUND)?;
    if !is_payable {
        return Err(StatusCode::CONFLICT);
    }
    if is_blocked {
        return Err(StatusCode::PAYMENT_REQUIRED);
    }
    Ok(StatusCode::ACCEPTED)
}

pub(crate) struct InvoiceTables {
    pool: PgPool,
}

impl InvoiceTables {
    pub(crate) fn new(pool: PgPool) -> Self {
        Self { pool }
    }

    /// Earlier collections have ended and never change, so each call returns the same input.
    async fn read_open(&self, only_id: Option<i64>) -> Result<Vec<Collection>, BoxError> {
        let rows = sqlx::query(
            "SELECT collection.id, invoice, cents, stripe_customer, stripe_card, is_click,
                 declines, failures
             FROM collections collection JOIN invoices ON invoices.id = invoice, LATERAL (
                 SELECT count(*) FILTER (WHERE state = 'declined') AS declines,
                     count(*) FILTER (WHERE state = 'failed') AS failures
                 FROM collections WHERE invoice = collection.invoice
                     AND is_click = collection.is_click
             ) AS earlier
             WHERE state = 'open' AND ($1 IS NULL OR collection.id = $1)",
        )
        .bind(only_id)
        .fetch_all(&self.pool)
        .await?;
        rows.iter().map(to_collection).collect()
    }
}

fn to_collection(row: &PgRow) -> Result<Collection, BoxError> {
    Ok(Collection {
        id: row.try_get("id")?,
        invoice: row.try_get("invoice")?,
        cents: row.try_get("cents")?,
        card: PaymentMethod::SavedCard {
            id: row.try_get("stripe_card")?,
            stripe_customer: row.try_get("stripe_customer")?,
        },
        is_click: row.try_get("is_click")?,
        earlier_declines: row.try_get::<i64, _>("declines")?.try_into()?,
        earlier_failures: row.try_get::<i64, _>("failures")?.try_into()?,
    })
}

#[async_trait]
impl Invoices for InvoiceTables {
    async fn issue(&self) -> Result<(), BoxError> {
        // All replicas insert in the same order, so that they cannot deadlock.
        sqlx::query(
            "INSERT INTO invoices (subscription, month, cents)
             SELECT id, this_month, cents
             FROM subscriptions, to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM') AS this_month
             WHERE NOT EXISTS (
                 SELECT FROM invoices WHERE subscription = subscriptions.id AND month = this_month
             )
             ORDER BY id
             ON CONFLICT DO NOTHING",
        )
        .execute(&self.pool)
        .await?;
        Ok(())
    }

    async fn open_next_collection(&self, max_open: u32) -> Result<Option<Collection>, BoxError> {
        let mut tx = self.pool.begin().await?;
        let invoice: Option<i64> = sqlx::query_scalar(
            "SELECT id FROM invoices
             WHERE due_at <= now()
                 AND id NOT IN (SELECT invoice FROM collections WHERE state = 'open')
                 AND $1 > (SELECT count(*) FROM collections WHERE state = 'open' AND NOT is_waiting)
             ORDER BY due_at LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED",
        )
        .bind(i64::from(max_open))
        .fetch_optional(&mut *tx)
        .await?;
        let Some(invoice) = invoice else {
            return Ok(None);
        };
        // Only a statement that begins after the lock is sure to see all earlier collections.
        // If the invoice is paid, the unique index rejects the collection, and it is no longer due.
        let opened: Option<i64> = sqlx::query_scalar(
            "WITH due AS (
                 SELECT stripe_customer, stripe_card, next_collection_at AS scheduled_at,
                     next_collection_at IS NULL OR next_collection_at > now() AS is_click,
                     stripe_card IN (SELECT card FROM blocked_cards WHERE invoice = $1) AS is_blocked
                 FROM invoices JOIN subscriptions ON subscriptions.id = subscription
                 WHERE invoices.id = $1
                     AND NOT EXISTS (SELECT FROM collections WHERE invoice = $1 AND state = 'open')
             ), taken AS (
                 UPDATE invoices SET next_click_at = NULL,
                     next_collection_at = CASE WHEN is_click AND is_blocked THEN scheduled_at END
                 FROM due WHERE id = $1
             )
             INSERT INTO collections (invoice, stripe_customer, stripe_card, is_click, scheduled_at)
             SELECT $1, stripe_customer, stripe_card, is_click, scheduled_at
             FROM due WHERE NOT (is_click AND is_blocked)
             ON CONFLICT DO NOTHING
             RETURNING id",
        )
        .bind(invoice)
        .fetch_optional(&mut *tx)
        .await?;
        tx.commit().await?;
        match opened {
            Some(id) => Ok(self.read_open(Some(id)).await?.pop()),
            None => Ok(None),
        }
    }

    async fn open_collections(&self) -> Result<Vec<Collection>, BoxError> {
        self.read_open(None).await
    }

    async fn link(
        &self,
        collection: i64,
        intent: Option<&str>,
    ) -> Result<Option<String>, BoxError> {
        let linked = sqlx::query_scalar(
            "UPDATE collections SET payment_intent = coalesce(payment_intent, $2)
             WHERE id = $1 AND state = 'open' RETURNING payment_intent",
        )
        .bind(collection)
        .bind(intent)
        .fetch_one(&self.pool)
        .await?;
        Ok(linked)
    }

    async fn mark_waiting(&self, collection: i64) -> Result<(), BoxError> {
        sqlx::query(
            "UPDATE collections SET is_waiting = true
             WHERE id = $1 AND state = 'open' RETURNING id",
        )
        .bind(collection)
        .fetch_one(&self.pool)
        .await?;
        Ok(())
    }

    async fn store_decline(
        &self,
        collection: i64,
        decline: Option<Decline>,
    ) -> Result<Option<Decline>, BoxError> {
        let is_hard: Option<bool> = sqlx::query_scalar(
            "UPDATE collections SET is_hard_decline = coalesce(is_hard_decline, $2)
             WHERE id = $1 AND state = 'open' RETURNING is_hard_decline",
        )
        .bind(collection)
        .bind(decline.map(|decline| decline == Decline::Hard))
        .fetch_one(&self.pool)
        .await?;
        Ok(is_hard.map(|is_hard| {
            if is_hard {
                Decline::Hard
            } else {
                Decline::Soft
            }
        }))
    }

    async fn plan_retry(&self, collection: i64, delay: Option<Duration>) -> Result<(), BoxError> {
        sqlx::query(
            "UPDATE invoices SET
                 next_collection_at = CASE WHEN is_click THEN scheduled_at ELSE now() + $2 END,
                 next_click_at = CASE WHEN is_click THEN now() + $2 END
             FROM collections collection
             WHERE collection.id = $1 AND state = 'open' AND invoices.id = invoice
             RETURNING invoice",
        )
        .bind(collection)
        .bind(delay)
        .fetch_one(&self.pool)
        .await?;
        Ok(())
    }

    async fn close(&self, collection: i64, outcome: CollectionOutcome) -> Result<(), BoxError> {
        let state = match outcome {
            CollectionOutcome::Paid => "paid",
            CollectionOutcome::Declined(_) => "declined",
            CollectionOutcome::Failed => "failed",
        };
        sqlx::query(
            "UPDATE collections SET state = $2, closed_at = coalesce(closed_at, now())
             WHERE id = $1 AND state IN ('open', $2) RETURNING id",
        )
        .bind(collection)
        .bind(state)
        .fetch_one(&self.pool)
        .await?;
        Ok(())
    }
}
