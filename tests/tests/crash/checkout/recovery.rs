//! One fault at a chosen moment. Replica A begins the checkouts, and replica B finishes them.

use std::{pin::pin, time::Duration};

use futures_util::future::join_all;
use idempotent_runtime::operator::OpenJournal;
use idempotent_tests::{
    example::is_replay,
    postgres::{PostgresDatabase, PostgresServer},
    process::Process,
    provider::{Call, Plan},
    redis::RedisServer,
    wait::eventually,
};
use sqlx::PgPool;
use tokio::{
    join, select,
    task::block_in_place,
    time::{Instant, sleep},
};

use super::{
    deployment::Deployment,
    order::{Order, Step},
    replica::Replica,
};

/// Runs each function as a test on PostgreSQL and on Redis.
macro_rules! on_both_stores {
    ($($test:ident,)*) => {$(
        mod $test {
            use super::{PostgresDatabase, RedisServer, Deployment};

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn postgres() {
                let database = PostgresDatabase::new().await;
                super::$test(Deployment::on_postgres(database.url()).await).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn redis() {
                let server = RedisServer::start();
                super::$test(Deployment::on_redis(&server).await).await;
            }
        }
    )*};
}

on_both_stores! {
    another_replica_finishes_the_checkout_of_a_killed_one,
    a_replica_that_was_frozen_in_a_call_starts_no_further_step,
    checkouts_that_kill_or_panic_hold_up_no_other,
}

async fn another_replica_finishes_the_checkout_of_a_killed_one(deployment: Deployment) {
    let order = Order::SHIPPED;
    let b = deployment.replica("b").start().await;
    abandon_during_charge(&deployment, &[order]).await;

    deployment.until_all_journals_closed().await;
    deployment.assert_finished(order).await;
    assert!(is_replay(&deployment.checkout(b.url(), order).await));
    let calls = calls_of(&deployment, "b");
    let steps: Vec<_> = calls
        .iter()
        .map(|call| Step::named(&call.operation))
        .collect();
    assert_eq!(steps, [Step::Charge, Step::Ship]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_checkouts_finish_when_postgres_restarts_during_their_recovery() {
    let mut server = PostgresServer::start();
    let deployment = Deployment::on_postgres(&server.url()).await;
    let orders: Vec<_> = (0..50).map(Order).collect();
    abandon_during_charge(&deployment, &orders).await;

    hold_charges_of(&deployment, "b");
    let _b = deployment.replica("b").start().await;
    let has_begun = async || !calls_of(&deployment, "b").is_empty();
    eventually("the worker has taken over a journal", has_begun).await;
    assert_eq!(deployment.open_journals().await.len(), orders.len());
    server.kill();
    // The worker can neither store these answers nor list the other journals.
    answer_held_charges(&deployment);
    sleep(Duration::from_secs(3)).await;
    block_in_place(|| server.restart());

    deployment.until_all_journals_closed().await;
    for order in orders {
        deployment.assert_finished(order).await;
    }
}

async fn a_replica_that_was_frozen_in_a_call_starts_no_further_step(deployment: Deployment) {
    let order = Order::REFUNDED;
    let a = start_a(&deployment).await;
    let freeze = async {
        until_charged_by_a(&deployment, &[order]).await;
        a.freeze();
        answer_held_charges(&deployment);
        finish_on_b(&deployment, order).await;
        let calls = deployment.provider.log();
        a.thaw();
        calls
    };
    let (response, calls) = join!(deployment.checkout(a.url(), order), freeze);

    assert!(is_replay(&response));
    assert_eq!(deployment.provider.log(), calls);
    deployment.assert_finished(order).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_was_frozen_in_a_transaction_commits_nothing() {
    let database = PostgresDatabase::new().await;
    let deployment = Deployment::on_postgres(database.url()).await;
    let pool = database.pool(2);
    let order = Order::NOT_PAID;
    let a = start_a(&deployment).await;
    let freeze = async {
        // The lock keeps A in the transaction that releases the stock, until A is frozen.
        until_charged_by_a(&deployment, &[order]).await;
        let mut lock = pool.begin().await.unwrap();
        let locked = sqlx::raw_sql("LOCK TABLE stock_movements").execute(&mut *lock);
        locked.await.unwrap();
        answer_held_charges(&deployment);
        until_insert_is(&pool, "active").await;
        a.freeze();
        lock.rollback().await.unwrap();

        finish_on_b(&deployment, order).await;
        until_insert_is(&pool, "idle in transaction").await;
        a.thaw();
    };
    let (response, ()) = join!(deployment.checkout(a.url(), order), freeze);

    assert!(is_replay(&response));
    deployment.assert_finished(order).await;
}

async fn checkouts_that_kill_or_panic_hold_up_no_other(deployment: Deployment) {
    let broken = [Order::KILLS, Order::PANICS];
    let healthy: Vec<_> = (0..20).map(Order).collect();
    // The broken journals are the oldest, so that the worker meets them first.
    abandon_during_charge(&deployment, &broken).await;
    abandon_during_charge(&deployment, &healthy).await;

    // A healthy journal that dies beside the broken one waits too, until jitter has parted them.
    let deadline = Instant::now() + Duration::from_mins(10);
    let mut b = deployment.replica("b").start().await;
    loop {
        let journals = deployment.open_journals().await;
        if b.has_ended() {
            b = deployment.replica("b").start().await;
        } else if journals.len() == broken.len()
            && journals.get(&Order::KILLS).is_some_and(is_backing_off)
        {
            break;
        }
        assert!(Instant::now() < deadline, "{journals:#?}");
        sleep(Duration::from_millis(50)).await;
    }

    for order in healthy {
        deployment.assert_finished(order).await;
    }
    let retry = deployment.send(b.url(), Order::KILLS).await.unwrap();
    assert_eq!(retry.status(), 409);
    for order in broken {
        assert_eq!(
            deployment.effects(order).await,
            [Step::Reserve, Step::Charge]
        );
    }
}

/// True if the next attempt is at least ten seconds away.
fn is_backing_off(journal: &OpenJournal) -> bool {
    let soon = journal.opened_at + journal.age + Duration::from_secs(10);
    journal.workflow.as_ref().unwrap().next_attempt > Some(soon)
}

fn calls_of(deployment: &Deployment, replica: &str) -> Vec<Call> {
    let mut calls = deployment.provider.log();
    calls.retain(|call| call.is_from(replica));
    calls
}

/// The provider books the charges of this replica, but delays their answers.
fn hold_charges_of(deployment: &Deployment, replica: &'static str) {
    deployment.provider.plan_with(move |call| {
        if call.is_from(replica) && call.operation == Step::Charge.name() {
            Plan::WaitAtGate
        } else {
            Plan::Succeed
        }
    });
}

fn answer_held_charges(deployment: &Deployment) {
    deployment.provider.plan_with(|_| Plan::Succeed);
    deployment.provider.open_gate();
}

/// Starts a replica without a worker, whose charges get no answer.
async fn start_a(deployment: &Deployment) -> Process {
    hold_charges_of(deployment, "a");
    let replica = Replica {
        has_worker: false,
        ..deployment.replica("a")
    };
    replica.start().await
}

async fn until_charged_by_a(deployment: &Deployment, orders: &[Order]) {
    eventually("A has sent each charge", async || {
        let mut charges = calls_of(deployment, "a");
        charges.retain(|call| call.operation == Step::Charge.name());
        let is_charged = |order: &Order| charges.iter().any(|call| Order::of(call) == *order);
        orders.iter().all(is_charged)
    })
    .await;
}

/// Kills A while it waits for the charge of each order. The customers do not come back.
async fn abandon_during_charge(deployment: &Deployment, orders: &[Order]) {
    let a = start_a(deployment).await;
    let url = a.url().to_owned();
    let customers = orders.iter().map(|&order| deployment.checkout(&url, order));
    let mut customers = pin!(join_all(customers));
    select! {
        _ = &mut customers => panic!("the checkouts have ended without their charges"),
        () = until_charged_by_a(deployment, orders) => a.kill().await,
    }
}

async fn finish_on_b(deployment: &Deployment, order: Order) {
    let _b = deployment.replica("b").start().await;
    deployment.until_all_journals_closed().await;
    deployment.assert_finished(order).await;
}

/// Returns when a connection is in this state, and its last statement has moved stock.
async fn until_insert_is(pool: &PgPool, state: &str) {
    let select = "SELECT FROM pg_stat_activity WHERE datname = current_database()
        AND state = $1 AND query LIKE 'INSERT INTO stock_movements%'";
    eventually(&format!("an insert is {state}"), async || {
        let found = sqlx::query(select).bind(state).fetch_optional(pool).await;
        found.unwrap().is_some()
    })
    .await;
}
