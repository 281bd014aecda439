//! The hooks of `Tx::after_commit` in a step.

use std::time::Duration;

use idempotent_runtime::{Tx, workflow::StepError};
use idempotent_tests::{
    database::Backend, databases, provider::Plan, shop::script::Attempt, store::HOUR,
};
use tokio::{select, time::sleep};

use super::database::{Database, insert_event};

databases! {
    a_hook_runs_once_and_before_the_next_step,
    a_hook_that_hangs_delays_only_the_drain,
    a_step_that_is_dropped_during_its_hook_and_repeated_writes_once,
}

/// Where the step waits at the gate of the provider.
#[derive(Clone, Copy, PartialEq)]
enum Gate {
    Nowhere,
    InTransaction,
    InHook,
}

/// A step that inserts a row. Its hook has the effect `evict`.
async fn order<DB: Backend>(attempt: &mut Attempt<'_>, gate: Gate) -> Result<(), StepError> {
    let (provider, order) = (attempt.provider.clone(), attempt.order.clone());
    let work = async |tx: &mut Tx<DB>| {
        if gate == Gate::InTransaction {
            provider.wait_at_gate().await;
        }
        tx.after_commit(async move {
            if gate == Gate::InHook {
                provider.wait_at_gate().await;
            }
            sleep(Duration::from_millis(50)).await;
            provider.send("evict", None, &order).await.unwrap();
        });
        insert_event(tx, "ordered").await
    };
    attempt.steps.transaction("order", &(), work).await
}

async fn a_hook_runs_once_and_before_the_next_step<DB: Backend>(database: Database<DB>) {
    let shop = database.shop().with_script(async |mut attempt| {
        order::<DB>(&mut attempt, Gate::Nowhere).await?;
        attempt.call("charge").await?;
        Ok(201)
    });
    shop.front().fail_at("charge", "a", Plan::LoseReply).await;
    assert_eq!(shop.worker().finished("a").await, 201);
    assert_eq!(shop.provider.history("a"), "evict, charge");
}

/// On SQLite, an operator cannot write during the transaction.
#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn no_hook_runs_if_an_operator_has_prevented_the_commit() {
    let database = Database::<sqlx::Postgres>::new().await;
    let shop = database.shop();
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call("charge").await?;
        order::<sqlx::Postgres>(&mut attempt, Gate::InTransaction).await?;
        Ok(201)
    });
    let payment = replica.pay_until_gate("a").await;
    replica
        .runtime
        .operator()
        .pause(replica.id("a").await)
        .await
        .unwrap();
    shop.provider.open_gate();
    payment.await.unwrap();
    replica.runtime.drain(HOUR).await.unwrap();
    assert_eq!(database.events().await, "");
    assert_eq!(shop.provider.history("a"), "charge");
}

async fn a_hook_that_hangs_delays_only_the_drain<DB: Backend>(database: Database<DB>) {
    let shop = database.shop();
    let replica = shop.replica_with(async |mut attempt| {
        order::<DB>(&mut attempt, Gate::InHook).await?;
        Ok(201)
    });
    assert_eq!(replica.pay("a").await, "201");
    shop.provider.open_gate();
    replica.runtime.drain(HOUR).await.unwrap();
    assert_eq!(shop.provider.history("a"), "evict");
}

async fn a_step_that_is_dropped_during_its_hook_and_repeated_writes_once<DB: Backend>(
    database: Database<DB>,
) {
    let shop = database.shop();
    let replica = shop.replica_with(async |mut attempt| {
        let provider = attempt.provider;
        select! {
            biased;
            () = provider.wait_for_arrivals(1) => {}
            ended = order::<DB>(&mut attempt, Gate::InHook) => panic!("{ended:?}"),
        }
        order::<DB>(&mut attempt, Gate::Nowhere).await?;
        Ok(201)
    });
    assert_eq!(replica.pay("a").await, "201");
    shop.provider.open_gate();
    replica.runtime.drain(HOUR).await.unwrap();
    assert_eq!(database.events().await, "ordered");
    assert_eq!(shop.provider.history("a"), "evict");
}
