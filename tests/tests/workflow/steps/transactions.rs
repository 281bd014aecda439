//! `steps.transaction` commits the rows of the application together with the result of the step.

use std::time::Duration;

use axum::{Extension, http::StatusCode, routing::post};
use futures_util::future::join_all;
use idempotent_runtime::{
    MemoryStore, Settings, Tx, idempotent,
    operator::{Decision, StepKind},
    store::Store as _,
    workflow::{StepError, StepErrorKind},
};
use idempotent_tests::{
    database::Backend,
    databases,
    log::Log,
    provider::{Plan, Provider},
    service::LEASE,
    shop::{
        Replica, Shop,
        script::{Attempt, Outcome},
    },
    stored_form::StoredForm,
};
use sqlx::{Postgres, Sqlite};
use tokio::time::sleep;

use super::{
    database::{Database, insert_event},
    unknown_outcomes::{charge_without_steps, decide_by_id, timeout_is_unknown},
};

databases! {
    also encrypted:
    rows_stay_committed_when_a_later_step_fails,
    a_transaction_that_fails_is_rolled_back_and_is_not_in_doubt,
    a_first_transaction_that_fails_frees_the_key,
    a_transaction_that_is_dropped_is_rolled_back,
    a_transaction_that_is_ended_by_hand_stores_no_result,
    a_former_owner_commits_no_rows,
    a_transaction_may_take_longer_than_the_lease,
    twenty_payments_finish_on_a_pool_of_two_connections,
    operators_see_and_decide_the_store_for_transactions,
}

/// How the work of a transaction ends, after it has inserted its row.
#[derive(Clone, Copy)]
enum End {
    Success,
    Error,
    Panic,
    UnreadableResult,
    /// Sends this statement, and ignores its error.
    Statement(&'static str),
    WaitAtGate,
}

/// A step that inserts an event with its own name.
async fn record<DB: Backend>(attempt: &mut Attempt<'_>, name: &str, end: End) -> Outcome {
    let provider = attempt.provider;
    let step = attempt.steps.transaction(name, name, async |tx| {
        insert_event::<DB>(tx, name).await?;
        match end {
            End::Success => {}
            End::Error => return Err(sqlx::Error::RowNotFound),
            End::Panic => panic!("the test has planned this panic"),
            End::UnreadableResult => return Ok(f64::NAN),
            End::Statement(sql) => drop(DB::strings(tx, sql.into()).await),
            End::WaitAtGate => provider.wait_at_gate().await,
        }
        Ok(1.0)
    });
    step.await?;
    Ok(201)
}

/// `end` applies to the last step.
async fn purchase<DB: Backend>(mut attempt: Attempt<'_>, end: End) -> Outcome {
    record::<DB>(&mut attempt, "ordered", End::Success).await?;
    attempt.call("charge").await?;
    record::<DB>(&mut attempt, "paid", end).await
}

fn replica<DB: Backend>(shop: &Shop) -> Replica {
    shop.replica_with(async |attempt| purchase::<DB>(attempt, End::Success).await)
}

async fn rows_stay_committed_when_a_later_step_fails<DB: Backend>(database: Database<DB>) {
    let shop = database.shop();
    let replica = replica::<DB>(&shop);
    let id = replica.fail_at("charge", "a", Plan::LoseReply).await;
    let entry = database.store.get(&id).await.unwrap().unwrap();
    assert_eq!(StoredForm::of(&entry), database.form);
    assert_eq!(database.events().await, "ordered");
    assert_eq!(
        replica.only_journal().await.steps[0].kind,
        StepKind::Transaction
    );
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(replica.pay("a").await, "201 replay");
    assert_eq!(database.events().await, "ordered, paid");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

async fn a_transaction_that_fails_is_rolled_back_and_is_not_in_doubt<DB: Backend>(
    database: Database<DB>,
) {
    let shop = database.shop();
    for (failing, expected) in [
        (
            shop.replica_with(async |attempt| purchase::<DB>(attempt, End::Error).await),
            "502 workflow-failed",
        ),
        (
            shop.replica_with(async |attempt| purchase::<DB>(attempt, End::Panic).await),
            "502 workflow-failed",
        ),
        (
            shop.replica_with(async |attempt| purchase::<DB>(attempt, End::UnreadableResult).await),
            "500 misconfigured",
        ),
    ] {
        assert_eq!(failing.pay("a").await, expected);
        assert_eq!(failing.steps().await, "ordered: 1.0, charge: 5");
        assert_eq!(database.events().await, "ordered");
    }
    assert_eq!(replica::<DB>(&shop).pay("a").await, "201");
    assert_eq!(database.events().await, "ordered, paid");
}

async fn a_first_transaction_that_fails_frees_the_key<DB: Backend>(database: Database<DB>) {
    let shop = database.shop();
    let failing = shop
        .replica_with(async |mut attempt| record::<DB>(&mut attempt, "ordered", End::Error).await);
    assert_eq!(failing.pay("a").await, "502 workflow-failed");
    // The response does not wait for a slow release of the key.
    failing.runtime.drain(Duration::from_mins(1)).await.unwrap();
    assert_eq!(failing.journals().await, []);
    assert_eq!(replica::<DB>(&shop).pay_with("a", 9).await, "201");
    assert_eq!(database.events().await, "ordered, paid");
    assert_eq!(shop.provider.all_effects(), "charge 9");
}

async fn a_transaction_that_is_dropped_is_rolled_back<DB: Backend>(database: Database<DB>) {
    let shop = database.shop();
    let replica = shop.replica_with(async |mut attempt| {
        let provider = attempt.provider;
        tokio::select! {
            _ = record::<DB>(&mut attempt, "ordered", End::WaitAtGate) => {}
            () = provider.wait_for_arrivals(1) => {}
        }
        purchase::<DB>(attempt, End::Success).await
    });
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(database.events().await, "ordered, paid");
}

async fn a_transaction_that_is_ended_by_hand_stores_no_result<DB: Backend>(database: Database<DB>) {
    let shop = database.shop();
    for replica in [
        shop.replica_with(async |attempt| {
            purchase::<DB>(attempt, End::Statement("ROLLBACK")).await
        }),
        shop.replica_with(async |attempt| purchase::<DB>(attempt, End::Statement("COMMIT")).await),
    ] {
        let (log, _guard) = Log::begin();
        assert_eq!(replica.pay("a").await, "500 misconfigured");
        assert_eq!(log.with("COMMIT or ROLLBACK").len(), 1);
        assert_eq!(replica.steps().await, "ordered: 1.0, charge: 5");
    }
    // The connections of the pool still work.
    assert_eq!(replica::<DB>(&shop).pay("next").await, "201");
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_ignored_error_of_postgres_is_a_misuse_and_no_outage() {
    let database = Database::<Postgres>::new().await;
    let shop = database.shop();
    let failing = shop.replica_with(async |attempt| {
        let outcome = purchase::<Postgres>(attempt, End::Statement("SELECT missing")).await;
        outcome.inspect_err(|error| {
            assert_eq!(
                error.downcast_ref::<StepError>().unwrap().kind(),
                StepErrorKind::Misuse
            );
        })
    });
    assert_eq!(failing.pay("a").await, "500 misconfigured");
    assert_eq!(failing.steps().await, "ordered: 1.0, charge: 5");
    assert_eq!(replica::<Postgres>(&shop).pay("a").await, "201");
    assert_eq!(database.events().await, "ordered, paid");
}

async fn a_former_owner_commits_no_rows<DB: Backend>(database: Database<DB>) {
    let shop = database.shop();
    let former_owner = shop.replica_with(async |mut attempt| {
        record::<DB>(&mut attempt, "ordered", End::Success).await?;
        attempt.call("charge").await?;
        attempt.provider.wait_at_gate().await;
        record::<DB>(&mut attempt, "paid", End::Success).await
    });
    let frozen = former_owner.freeze_at_gate("a").await;
    let retry = shop.replica_with(async |attempt| purchase::<DB>(attempt, End::Error).await);
    assert_eq!(retry.pay("a").await, "502 workflow-failed");
    shop.provider.open_gate();
    assert_eq!(frozen.await.unwrap(), "409 in-flight");
    assert_eq!(database.events().await, "ordered");
}

async fn a_transaction_may_take_longer_than_the_lease<DB: Backend>(database: Database<DB>) {
    let shop = database.shop();
    let replica = shop.replica_with(async |attempt| purchase::<DB>(attempt, End::WaitAtGate).await);
    let payment = replica.pay_until_gate("a").await;
    sleep(LEASE * 7 / 6).await;
    shop.provider.open_gate();
    assert_eq!(payment.await.unwrap(), "201");
    assert_eq!(database.events().await, "ordered, paid");
}

async fn twenty_payments_finish_on_a_pool_of_two_connections<DB: Backend>(database: Database<DB>) {
    let shop = database.shop();
    let shop = shop.with_settings(|_| {
        Settings::default().workflows(|workflows| workflows.worker_concurrency(0))
    });
    let replica = replica::<DB>(&shop);
    let payments = join_all((0..20).map(|number| {
        shop.provider.next("charge", Plan::WaitAtGate);
        tokio::spawn(replica.pay(&number.to_string()))
    }));
    // All calls run at the same time, so none of them holds a connection.
    shop.provider.wait_for_arrivals(20).await;
    shop.provider.open_gate();
    for reply in payments.await {
        assert_eq!(reply.unwrap(), "201");
    }
    assert_eq!(
        database.events().await,
        [["ordered"; 20], ["paid"; 20]].concat().join(", ")
    );
    assert_eq!(shop.provider.all_effects(), ["charge 5"; 20].join(", "));
}

#[tokio::test]
async fn a_transaction_needs_the_journal_in_its_database() {
    let (log, _guard) = Log::begin();
    let database = Database::<Sqlite>::new().await;
    let store = database.store.clone();
    let in_memory = Shop::on(MemoryStore::new())
        .with_builder(move |builder| builder.transactions(store.clone()));
    for replica in [
        replica::<Sqlite>(&in_memory),
        replica::<Postgres>(&database.shop()),
    ] {
        assert_eq!(replica.pay("a").await, "500 misconfigured");
        assert_eq!(replica.journals().await, []);
    }
    assert_eq!(log.with("the journal, which is not in").len(), 2);
    assert_eq!(database.events().await, "");
}

#[idempotent(transaction, verdict = timeout_is_unknown)]
async fn in_transaction<DB: Backend>(provider: Extension<Provider>, mut tx: Tx<DB>) -> StatusCode {
    insert_event(&mut tx, "tried").await.unwrap();
    charge_without_steps(&provider).await
}

async fn operators_see_and_decide_the_store_for_transactions<DB: Backend>(database: Database<DB>) {
    let store = database.store.clone();
    let shop = Shop::on(MemoryStore::new())
        .with_form(database.form)
        .with_short_margin()
        .with_builder(move |builder| builder.transactions(store.clone()));
    let replica = shop.with_route(post(in_transaction::<DB>)).replica();
    shop.provider.next("charge", Plan::ServerError);
    assert_eq!(replica.pay("a").await, "504 unfinished");
    assert_eq!(replica.pay("a").await, "409 outcome-unknown");
    decide_by_id(&replica, Decision::NoEffect).await;
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(replica.pay("a").await, "201 replay");
}
