//! Journals as rows of the table.

use std::time::Duration;

use axum::{Extension, Router, routing::post};
use idempotent_runtime::{
    StepError, Steps, idempotent,
    operator::JournalFilter,
    store::{Journals as _, ListPosition, StorageKey, Store as _},
};
use idempotent_tests::{
    http::{Reply, Runs, keyed, send},
    on_both,
    service::Replica,
};

use crate::shop::Shop;

on_both! {
    an_unreadable_journal_gives_a_503_and_does_not_hide_other_journals
    a_page_is_filled_up_after_an_unreadable_row
    the_purge_keeps_an_open_journal_for_years
}

#[idempotent(retention = "1h")]
async fn pay_without_answer(
    Extension(runs): Extension<Runs>,
    mut steps: Steps,
) -> Result<(), StepError> {
    steps
        .call("charge", &(), |_| async {
            Err(format!("no answer to call {}", runs.add()))
        })
        .await
}

fn replica(shop: &Shop) -> Replica {
    // A busy machine is no outage.
    let settings = shop
        .service
        .settings
        .clone()
        .store_timeout(Duration::from_secs(1));
    shop.service.replica_with(settings)
}

async fn pay(shop: &Shop, key: &str) -> Reply {
    let runtime = replica(shop).runtime;
    let app = Router::new()
        .route("/", post(pay_without_answer))
        .layer(Extension(shop.service.runs.clone()))
        .layer(Extension(runtime.clone()));
    let reply = send(&app, keyed("/", key, "")).await;
    runtime.drain(Duration::from_secs(10)).await.unwrap();
    reply
}

async fn leave_open(shop: &Shop, key: &str) -> StorageKey {
    assert_eq!(pay(shop, key).await.status, 502);
    replica(shop)
        .runtime
        .id_of(None, "POST /", key)
        .await
        .unwrap()
        .unwrap()
}

async fn listed(shop: &Shop) -> Vec<StorageKey> {
    let page = replica(shop)
        .runtime
        .journals(&JournalFilter::new())
        .await
        .unwrap();
    page.journals.iter().map(|journal| journal.id).collect()
}

async fn an_unreadable_journal_gives_a_503_and_does_not_hide_other_journals(shop: Shop) {
    let changes = [
        (
            "journal",
            r#"convert_to(replace(convert_from(journal, 'UTF8'), '"format":1', '"format":2'), 'UTF8')"#,
            r#"CAST(replace(CAST(journal AS TEXT), '"format":1', '"format":2') AS BLOB)"#,
        ),
        (
            "journal",
            "substr(journal, 1, 40)",
            "substr(journal, 1, 40)",
        ),
        ("written_at", "NULL", "NULL"),
        ("journal_state", "'unheard_of'", "'unheard_of'"),
    ];
    leave_open(&shop, "0").await;
    for (number, (column, postgres, sqlite)) in changes.into_iter().enumerate() {
        shop.set(column, postgres, sqlite).await;
        assert_eq!(
            pay(&shop, &number.to_string()).await.status,
            503,
            "{column} = {postgres}"
        );
        assert_eq!(shop.service.runs.count(), number + 1);
        // The next change damages this journal.
        let intact = leave_open(&shop, &(number + 1).to_string()).await;
        assert_eq!(listed(&shop).await, [intact], "{column} = {postgres}");
    }
}

/// A short page would mean that the list has ended.
async fn a_page_is_filled_up_after_an_unreadable_row(shop: Shop) {
    leave_open(&shop, "damaged").await;
    shop.set("written_at", "NULL", "NULL").await;
    let intact = leave_open(&shop, "intact").await;
    let page = replica(&shop)
        .link
        .list(ListPosition::START, 1)
        .await
        .unwrap();
    assert_eq!(page.first().map(|(id, _)| *id), Some(intact));
}

async fn the_purge_keeps_an_open_journal_for_years(shop: Shop) {
    let replica = replica(&shop);
    let open = leave_open(&shop, "open").await;
    assert_eq!(replica.send("/closed", "tea").await.status, 201);
    replica
        .runtime
        .drain(Duration::from_secs(10))
        .await
        .unwrap();
    shop.set(
        "expires_at",
        "expires_at - interval '50 years'",
        "expires_at - 50 * 365 * 86400000",
    )
    .await;
    assert_eq!(replica.link.purge().await.unwrap(), 1);
    assert_eq!(listed(&shop).await, [open]);
}
