//! The reconciliation job of the example `payments`, while an operator closes the same journal.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "an example shows what it does"
)]

#[path = "../../examples/payments/reconciliation.rs"]
mod reconciliation;
#[path = "../../examples/payments/shop.rs"]
mod shop;
#[expect(dead_code, reason = "the provider has no faults in these tests")]
#[path = "../../examples/payments/stand_in.rs"]
mod stand_in;
#[path = "../../examples/payments/provider.rs"]
mod provider;

use std::{sync::Arc, time::Duration};

use axum::http::{HeaderValue, StatusCode};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, SqliteStore, Subject,
    messages::Outbox,
    operator::{Decision, JournalFilter},
};
use idempotent_tests::{
    http::{keyed, send},
    sqlite::SqliteFile,
    wait::eventually,
};

use self::{provider::Provider, shop::Shop, stand_in::SharedLedger};

const SCHEMA: &str = include_str!("../../examples/payments/schema.sql");

/// The job has planned a refund, but an operator closes the journal first. The order has
/// `charge_id` by then. Returns what the customer has paid after the next run of the job.
async fn paid_after_close(status: StatusCode, charge_id: Option<&str>) -> i64 {
    let file = SqliteFile::new();
    let pool = file.pool();
    let execute = async |sql: &'static str| sqlx::raw_sql(sql).execute(&pool).await.unwrap();
    execute(SCHEMA).await;
    SqliteStore::migrate(&pool).await.unwrap();
    Outbox::migrate(&pool).await.unwrap();
    let store = SqliteStore::new(pool.clone(), "payments").await.unwrap();
    let runtime = IdempotencyRuntime::builder(Caller::subject());
    let ledger = SharedLedger::default();
    let shop = Shop {
        pool: pool.clone(),
        runtime: runtime.store(store).build().unwrap(),
        outbox: Outbox::new(pool.clone(), "payments").await.unwrap(),
        provider: Provider::new(stand_in::start(Arc::clone(&ledger)).await.unwrap()).unwrap(),
    };

    // Without the outbox, the step after the charge fails.
    execute("INSERT INTO carts VALUES (1, 'Ada', 500); DROP TABLE outbox_messages").await;
    let mut request = keyed("/payments", "purchase", "1");
    let json = HeaderValue::from_static("application/json");
    request.headers_mut().insert("content-type", json);
    request.extensions_mut().insert(Subject::new("Ada"));
    send(&shop::router(shop.clone()), request).await;
    assert_eq!(ledger.lock().await.paid_by("Ada"), 500);
    let filter = JournalFilter::new();
    let open = async || shop.runtime.journals(&filter).await.unwrap().journals;
    let has_version = async || open().await.remove(0).version.is_some();
    eventually("the journal can be decided", has_version).await;
    let journal = open().await.remove(0);

    let plan = sqlx::query("INSERT INTO planned_refunds VALUES ('ch_1', $1, false)");
    plan.bind(journal.id.to_string())
        .execute(&pool)
        .await
        .unwrap();
    let retry = sqlx::query("UPDATE orders SET charge_id = $1").bind(charge_id);
    retry.execute(&pool).await.unwrap();
    let close = Decision::close(status, "closed".into());
    shop.runtime
        .decide(journal.id, journal.version.unwrap(), close)
        .await
        .unwrap();

    reconciliation::run(&shop, Duration::ZERO).await.unwrap();
    ledger.lock().await.paid_by("Ada")
}

#[tokio::test]
async fn an_order_that_ships_is_never_refunded() {
    assert_eq!(paid_after_close(StatusCode::GONE, Some("ch_1")).await, 500);
}

#[tokio::test]
async fn a_planned_refund_is_paid_whichever_status_closes_the_journal() {
    assert_eq!(paid_after_close(StatusCode::CONFLICT, None).await, 0);
}
