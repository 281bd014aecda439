//! A rehearsal of an upgrade: the next version migrates the table under the running service.

use idempotent_runtime::store::SqlStore;
use idempotent_tests::{
    database::{Backend, future_migration},
    databases,
    provider::Plan,
    shop::{
        Shop,
        checkout::{CHARGED_AND_SHIPPED, SHIPPED},
    },
};
use sqlx::Pool;

use super::transactions::{Database, with_stock};

databases! {
    every_payment_finishes_if_the_table_is_migrated_under_the_old_version,
}

async fn every_payment_finishes_if_the_table_is_migrated_under_the_old_version<DB: Backend>(
    database: Database<DB>,
) {
    let (shop, provider) = (&database.shop, &database.shop.provider);
    let old = shop.worker();
    assert_eq!(old.pay("finished").await, "201");
    // The worker retries these payments before, during and after the migration.
    let stuck = [
        ("charge", "unpaid", Plan::RefuseConnection),
        ("charge", "in-doubt", Plan::LoseReply),
        ("ship", "paid", Plan::RefuseConnection),
    ];
    for (step, order, plan) in stuck {
        provider.always(&format!("{step} {order}"), plan);
        old.fail_at(step, order, plan).await;
    }
    let running = old.pay_until("charge", "running", Plan::WaitAtGate).await;

    let job = Pool::<DB>::connect_lazy_with(database.pool.connect_options().as_ref().clone());
    let migration = future_migration(SqlStore::migrations, "idempotency_records");
    let migrating = tokio::spawn(async move { migration.apply(&job).await });
    let mut orders = Vec::new();
    while orders.is_empty() || !migrating.is_finished() {
        let order = format!("during-{}", orders.len());
        assert_eq!(old.pay(&order).await, "201");
        orders.push(order);
    }
    migrating.await.unwrap().unwrap();
    let open = "SELECT journal_state FROM idempotency_records
        WHERE journal_state <> 'empty' AND priority = 0";
    assert_eq!(database.query(open.into()).await.len(), stuck.len() + 1);

    // The connections of the old version have prepared their statements before the migration.
    provider.open_gate();
    assert_eq!(running.await.unwrap(), "201");
    assert_eq!(old.pay("finished").await, "201 replay");
    assert_eq!(old.pay("after").await, "201");
    for (step, order, _) in stuck {
        provider.always(&format!("{step} {order}"), Plan::Succeed);
        orders.push(order.into());
    }
    orders.extend(["finished", "running", "after"].map(String::from));
    let once = format!("check-fraud 5, {CHARGED_AND_SHIPPED}");
    for order in &orders {
        assert_eq!(old.finished(order).await, SHIPPED, "{order}");
        assert_eq!(provider.effects(order), once, "{order}");
        assert_eq!(database.events(order).await, "reserve", "{order}");
    }

    // The old version can also start again, as after a crash or a rollback.
    SqlStore::migrate(&database.pool).await.unwrap();
    let store = SqlStore::new(database.pool.clone(), "shop").await.unwrap();
    let restarted = Shop::on(store).with_script(with_stock::<DB>).front();
    assert_eq!(restarted.pay("paid").await, "201 replay");
    assert_eq!(restarted.pay("restarted").await, "201");
}
