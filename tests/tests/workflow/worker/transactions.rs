//! The worker and the operators beside transaction steps.

use std::{any::Any, time::Duration};

use idempotent_runtime::{BoxError, Tx, store::SqlStore, workflow::StepError};
use idempotent_tests::{
    database::Backend,
    databases,
    provider::Plan,
    shop::{
        INTERVAL, Shop,
        checkout::{
            CHARGED_AND_REFUNDED, CHARGED_AND_SHIPPED, NOT_PAID, REFUNDED, SHIPPED, ship_or_refund,
        },
        let_workers_run,
        script::{Attempt, Outcome},
    },
    stored_form::StoredForm,
};
use sqlx::{Pool, Postgres, pool::PoolOptions};
use tokio::time::sleep;

databases! {
    also encrypted:
    the_worker_commits_each_transaction_once,
    a_cancel_during_the_charge_refunds_and_releases_the_stock,
    a_cancel_during_a_transaction_is_not_lost,
}

const CONNECTIONS: u32 = 4;

/// A database with the journals and a table `events`.
pub(crate) struct Database<DB: Backend> {
    pub(crate) pool: Pool<DB>,
    pub(crate) shop: Shop,
    _server: Box<dyn Any>,
}

impl<DB: Backend> Database<DB> {
    pub(crate) async fn new() -> Self {
        Self::with_form(StoredForm::Plaintext).await
    }

    pub(crate) async fn with_form(form: StoredForm) -> Self {
        let (options, server) = DB::start().await;
        let pool = PoolOptions::new()
            .max_connections(CONNECTIONS)
            .connect_lazy_with(options);
        SqlStore::migrate(&pool).await.unwrap();
        let store = SqlStore::new(pool.clone(), "shop").await.unwrap();
        let shop = Shop::on(store)
            .with_form(form)
            .with_script(with_stock::<DB>)
            // No lease ends because the machine is busy.
            .with_settings(|settings| settings.lease(Duration::from_mins(1)));
        let database = Self {
            pool,
            shop,
            _server: server,
        };
        let create = "CREATE TABLE events (number TEXT NOT NULL, name TEXT NOT NULL)";
        database.query(create.into()).await;
        database
    }

    /// The committed events of an order. `reserve` comes before `release`.
    pub(crate) async fn events(&self, order: &str) -> String {
        let sql = format!("SELECT name FROM events WHERE number = '{order}' ORDER BY name DESC");
        self.query(sql).await.join(", ")
    }

    pub(crate) async fn query(&self, sql: String) -> Vec<String> {
        let mut connection = self.pool.acquire().await.unwrap();
        DB::strings(&mut connection, sql).await.unwrap()
    }
}

/// A step that inserts an event with its own name, and then passes the point with this name.
async fn record<DB: Backend>(attempt: &mut Attempt<'_>, name: &str) -> Result<(), StepError> {
    let (provider, order) = (attempt.provider, attempt.order);
    let insert = async |tx: &mut Tx<DB>| -> Result<(), BoxError> {
        let sql = format!("INSERT INTO events VALUES ('{}', '{name}')", order.number);
        DB::strings(tx, sql).await?;
        Ok(provider.pass(name, order).await?)
    };
    attempt.steps.transaction(name, order, insert).await
}

pub(crate) async fn with_stock<DB: Backend>(mut attempt: Attempt<'_>) -> Outcome {
    attempt.call("check-fraud").await?;
    record::<DB>(&mut attempt, "reserve").await?;
    let steps = &mut *attempt.steps;
    let status = ship_or_refund(Attempt { steps, ..attempt }).await?;
    if status != SHIPPED {
        record::<DB>(&mut attempt, "release").await?;
    }
    Ok(status)
}

async fn the_worker_commits_each_transaction_once<DB: Backend>(database: Database<DB>) {
    let shop = &database.shop;
    let replica = shop.worker();
    shop.provider.next("ship", Plan::Decline);
    shop.provider.next("release", Plan::LoseReply);
    shop.provider.next("release", Plan::Panic);
    replica.fail_at("reserve", "a", Plan::LoseReply).await;

    assert_eq!(replica.finished("a").await, REFUNDED);
    assert_eq!(database.events("a").await, "reserve, release");
    assert_eq!(
        shop.provider.effects("a"),
        format!("check-fraud 5, {CHARGED_AND_REFUNDED}")
    );
}

async fn a_cancel_during_the_charge_refunds_and_releases_the_stock<DB: Backend>(
    database: Database<DB>,
) {
    let shop = &database.shop;
    let front = shop.front();
    let id = front.fail_at("charge", "a", Plan::RefuseConnection).await;
    let retry = front.pay_until("charge", "a", Plan::WaitAtGate).await;
    front.runtime.operator().cancel(id).await.unwrap();
    shop.provider.open_gate();

    assert_eq!(retry.await.unwrap(), "200");
    assert_eq!(database.events("a").await, "reserve, release");
    assert_eq!(
        shop.provider.effects("a"),
        format!("check-fraud 5, {CHARGED_AND_REFUNDED}")
    );
}

async fn a_cancel_during_a_transaction_is_not_lost<DB: Backend>(database: Database<DB>) {
    let shop = &database.shop;
    let replica = shop.worker();
    // On SQLite the cancel waits for the transaction, so the attempt stops once more after it.
    shop.provider.next("start", Plan::WaitAtGate);
    let _payment = replica.pay_until("reserve", "a", Plan::WaitAtGate).await;
    let (runtime, id) = (shop.front().runtime, replica.id("a").await);
    let cancel = tokio::spawn(async move { runtime.operator().cancel(id).await });
    sleep(3 * INTERVAL).await;
    shop.provider.open_gate();
    cancel.await.unwrap().unwrap();
    shop.provider.wait_for_calls("start", 1).await;
    shop.provider.open_gate();

    assert_eq!(replica.finished("a").await, NOT_PAID);
    assert_eq!(database.events("a").await, "reserve, release");
    assert_eq!(shop.provider.calls("charge"), 0);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_transaction_that_runs_during_a_pause_commits_nothing() {
    let database = Database::<Postgres>::new().await;
    let shop = &database.shop;
    let replica = shop.worker();
    let payment = replica.pay_until("reserve", "a", Plan::WaitAtGate).await;
    let id = replica.id("a").await;
    replica.runtime.operator().pause(id).await.unwrap();
    shop.provider.open_gate();
    let response = payment.await.unwrap();
    assert!(response.starts_with("409"), "{response}");
    assert_eq!(database.events("a").await, "");

    replica.runtime.operator().resume(id).await.unwrap();
    assert_eq!(replica.finished("a").await, SHIPPED);
    assert_eq!(database.events("a").await, "reserve");
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_transactions_of_the_worker_leave_connections_for_live_requests() {
    let database = Database::<Postgres>::new().await;
    let shop = &database.shop;
    let front = shop.front();
    let orders: Vec<_> = (0..12).map(|number| format!("order-{number}")).collect();
    for order in &orders {
        front.fail_at("check-fraud", order, Plan::LoseReply).await;
    }
    shop.provider.always("reserve", Plan::WaitAtGate);
    shop.provider.always("reserve live", Plan::Succeed);
    let worker = shop.worker();
    let half_of_the_pool = CONNECTIONS as usize / 2;
    shop.provider
        .wait_for_calls("reserve", half_of_the_pool)
        .await;
    let_workers_run().await;
    assert_eq!(shop.provider.calls("reserve"), half_of_the_pool);
    assert_eq!(worker.pay("live").await, "201");

    shop.provider.always("reserve", Plan::Succeed);
    shop.provider.open_gate();
    for order in &orders {
        assert_eq!(front.finished(order).await, SHIPPED);
        assert_eq!(database.events(order).await, "reserve");
        assert!(shop.provider.effects(order).ends_with(CHARGED_AND_SHIPPED));
    }
}
