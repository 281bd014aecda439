//! The reconciliation job. It decides charges in doubt, and ends abandoned payments.
//!
//! A service runs this job every few minutes. The job may crash at any point, and several replicas
//! may run it at the same time.

use std::time::Duration;

use axum::{BoxError, http::StatusCode};
use idempotent_runtime::operator::{
    Decision, JournalFilter, JournalVersion, KeyState, OpenJournal,
};

use serde_json::{Value, json};

use crate::{provider::Charge, shop::Shop};

const CANCELLED: StatusCode = StatusCode::GONE;

/// Customers have the time `abandoned_after` to finish their payment with a retry.
pub(crate) async fn run(shop: &Shop, abandoned_after: Duration) -> Result<(), BoxError> {
    let mut filter = JournalFilter::new().route("POST /payments");
    loop {
        let page = shop.runtime.journals(&filter).await?;
        for journal in &page.journals {
            // Without a version, a request is running or its call may still reach the provider.
            let Some(version) = journal.version else {
                continue;
            };
            let outcome = if journal.step_in_doubt().is_some() {
                decide_charge(shop, journal, version).await
            } else if journal.age >= abandoned_after {
                close(shop, journal, version).await
            } else {
                continue;
            };
            // One failure must not stop the other payments. The next run sees the journal again.
            if let Err(error) = outcome {
                eprintln!("the journal {} was skipped: {error}", journal.id);
            }
        }
        let Some(next) = page.next else { break };
        filter = filter.after(next);
    }

    let planned: Vec<(String, String)> =
        sqlx::query_as("SELECT charge_id, journal_id FROM planned_refunds WHERE NOT is_due")
            .fetch_all(&shop.pool)
            .await?;
    for (charge_id, journal_id) in planned {
        if let Err(error) = check_refund(shop, &charge_id, &journal_id).await {
            eprintln!("the refund of {charge_id} was not checked: {error}");
        }
    }

    let due: Vec<String> = sqlx::query_scalar("SELECT charge_id FROM planned_refunds WHERE is_due")
        .fetch_all(&shop.pool)
        .await?;
    for charge_id in due {
        if let Err(error) = pay_refund(shop, &charge_id).await {
            eprintln!("the refund of {charge_id} has failed: {error}");
        }
    }
    Ok(())
}

/// `version` was read before the provider is asked. So the decision fails if a retry has called the
/// provider in the meantime.
async fn decide_charge(
    shop: &Shop,
    journal: &OpenJournal,
    version: JournalVersion,
) -> Result<(), BoxError> {
    let key = journal
        .step_in_doubt()
        .filter(|step| step.name == "charge")
        .and_then(|step| step.provider_key.as_deref())
        .ok_or("this job can only decide the step `charge`")?;
    let (decision, finding) = match shop.provider.find_charge(key).await? {
        Some(charge) => (
            Decision::step_result(serde_json::to_value(&charge)?),
            format!("the provider's answer was {charge:?}"),
        ),
        None => (Decision::NoEffect, "the provider has no charge".to_owned()),
    };
    shop.runtime.decide(journal.id, version, decision).await?;
    report(journal, &finding);
    Ok(())
}

async fn close(
    shop: &Shop,
    journal: &OpenJournal,
    version: JournalVersion,
) -> Result<(), BoxError> {
    let is_marked_paid = journal.result::<()>("mark-paid")?.is_some();
    let (status, json) = match journal.result("charge")? {
        None => (CANCELLED, json!("cancelled")),
        Some(Charge::Declined) => (StatusCode::PAYMENT_REQUIRED, Value::Null),
        // Only the response is missing.
        Some(Charge::Paid(_)) if is_marked_paid => (
            StatusCode::CREATED,
            journal
                .result("create-order")?
                .ok_or("the order is missing")?,
        ),
        Some(Charge::Paid(charge_id)) => {
            // A closed journal is no longer listed. Without this row, a crash after the decision
            // would lose the refund.
            sqlx::query(
                "INSERT INTO planned_refunds VALUES ($1, $2, false) ON CONFLICT DO NOTHING",
            )
            .bind(charge_id)
            .bind(journal.id.to_string())
            .execute(&shop.pool)
            .await?;
            (CANCELLED, json!("cancelled, and a refund follows"))
        }
    };
    let decision = Decision::close(status, json);
    shop.runtime.decide(journal.id, version, decision).await?;
    report(journal, &format!("closed with {status}"));
    Ok(())
}

/// Close first, then refund. Until the journal is closed, a retry can still mark the order as paid.
async fn check_refund(shop: &Shop, charge_id: &str, journal_id: &str) -> Result<(), BoxError> {
    match shop.runtime.find_by_id(journal_id.parse()?).await? {
        Some(KeyState::Finished { .. }) => {}
        // The journal is still open, so a later run checks again.
        Some(_) => return Ok(()),
        None => return Err("its record has expired after a week: check the order by hand".into()),
    }
    // The status of the response proves nothing, because an operator can close with any status.
    let is_marked_paid: bool =
        sqlx::query_scalar("SELECT EXISTS (SELECT 1 FROM orders WHERE charge_id = $1)")
            .bind(charge_id)
            .fetch_one(&shop.pool)
            .await?;
    let statement = if is_marked_paid {
        // A retry was faster than the decision, so the customer gets the order.
        "DELETE FROM planned_refunds WHERE charge_id = $1"
    } else {
        // The record expires after a week, but the refund stays due until it is paid.
        "UPDATE planned_refunds SET is_due = true WHERE charge_id = $1"
    };
    sqlx::query(statement)
        .bind(charge_id)
        .execute(&shop.pool)
        .await?;
    Ok(())
}

async fn pay_refund(shop: &Shop, charge_id: &str) -> Result<(), BoxError> {
    shop.provider.refund(charge_id).await?;
    println!("  job   {charge_id} refunded");
    sqlx::query("DELETE FROM planned_refunds WHERE charge_id = $1")
        .bind(charge_id)
        .execute(&shop.pool)
        .await?;
    Ok(())
}

fn report(journal: &OpenJournal, event: &str) {
    let customer = journal.label.subject.as_deref().unwrap_or_default();
    let order = journal.label.reference.as_deref().unwrap_or("an order");
    println!("  job   {order} of {customer}: {event}");
}
