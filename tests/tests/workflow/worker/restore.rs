//! Follows the steps of the guide's page "Maintenance" for the restore of a backup.

use axum::http::StatusCode;
use idempotent_runtime::{
    Caller, Error, IdempotencyRuntime, PostgresStore,
    operator::{Decision, JournalFilter, OpenJournal},
    workflow::CallSafety,
};
use idempotent_tests::{
    postgres::PostgresDatabase,
    provider::{Plan, is_refused},
    shop::{
        Shop, let_workers_run,
        script::{Attempt, Outcome},
    },
    store::HOUR,
};

async fn pause_all(runtime: &IdempotencyRuntime) -> Result<Vec<OpenJournal>, Error> {
    let operator = runtime.operator();
    let mut journals = Vec::new();
    let mut filter = JournalFilter::new();
    loop {
        let page = operator.journals(&filter).await?;
        for journal in page.journals {
            operator.pause(journal.id).await?;
            journals.push(journal);
        }
        match page.next {
            Some(cursor) => filter = filter.after(cursor),
            None => return Ok(journals),
        }
    }
}

/// The warehouse has no idempotency keys, so a repeated call ships again.
async fn charge_and_ship(mut attempt: Attempt<'_>) -> Outcome {
    attempt.call("charge").await?;
    let ship = |_| attempt.provider.send("ship", None, attempt.order);
    let shipment = attempt
        .steps
        .call("ship", &(), CallSafety::AtMostOnce, ship);
    shipment.no_effect_if(is_refused).await?;
    Ok(201)
}

#[tokio::test]
async fn after_a_restore_each_order_is_charged_and_shipped_once() {
    let database = PostgresDatabase::new().await;
    let store = PostgresStore::connect(database.url(), "shop")
        .await
        .unwrap();
    let run = async |sql| sqlx::raw_sql(sql).execute(store.pool()).await.unwrap();
    let shop = Shop::on(store.clone())
        .with_settings(|settings| settings.lease(HOUR))
        .with_short_margin()
        .with_script(charge_and_ship);
    let old = shop.front();
    let mut orders = old.abandon("order-", 110).await;
    old.fail_at("charge", "in-doubt", Plan::LoseReply).await;
    orders.push("in-doubt".to_owned());
    old.runtime.drain(HOUR).await.unwrap();
    run("CREATE TABLE backup AS TABLE idempotency_records").await;
    let old = shop.front();
    for order in orders.iter().step_by(2) {
        assert_eq!(old.pay(order).await, "201");
    }

    // Steps 1 and 2: stop, restore and pause. For step 3, the provider has a history of each order.
    old.runtime.drain(HOUR).await.unwrap();
    run("TRUNCATE idempotency_records; INSERT INTO idempotency_records TABLE backup").await;
    let without_workflows = IdempotencyRuntime::builder(Caller::shared());
    let runtime = without_workflows.store(store.clone()).build().unwrap();
    assert_eq!(pause_all(&runtime).await.unwrap().len(), orders.len());

    // Step 4: start the replicas.
    let new = shop.worker();
    let effects = shop.provider.all_effects();
    let_workers_run().await;
    assert_eq!(shop.provider.all_effects(), effects);

    // Steps 5 and 6: resume or close.
    for order in &orders {
        if !shop.provider.history(order).contains("ship") {
            let id = new.id(order).await;
            new.runtime.operator().resume(id).await.unwrap();
            continue;
        }
        if order == "in-doubt" {
            new.decide(order, Decision::step_result(5)).await;
        }
        new.decide(order, Decision::close(StatusCode::CREATED, "shipped"))
            .await;
    }
    for order in &orders {
        assert_eq!(new.finished(order).await, 201);
        assert_eq!(new.pay(order).await, "201 replay");
        assert_eq!(shop.provider.history(order), "charge, ship");
    }
    assert_eq!(new.journals().await, []);
}
