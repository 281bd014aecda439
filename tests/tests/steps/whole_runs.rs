//! The unknown outcome of a run without a workflow is a journal with one step in doubt.

use std::time::Duration;

use axum::{
    Extension,
    http::{StatusCode, response::Parts},
    routing::post,
};
use futures_util::future::join_all;
use idempotent_runtime::{
    IdempotencyLayer, OnLostRun, Verdict, idempotent,
    once::OnceError,
    operator::{Decision, OperatorHandle, StepKind, StepOutcome},
};
use idempotent_tests::{log::Log, redis::RedisServer, wait::eventually};
use serde_json::json;
use tokio::time::advance;

use crate::{
    provider::{DAY, Plan, Provider, is_refused},
    shop::{ROUTE, Replica, Shop, close, store_without_journals, with_header},
};

pub(crate) fn timeout_is_unknown(response: &Parts) -> Verdict {
    match response.status {
        StatusCode::GATEWAY_TIMEOUT => Verdict::Withhold,
        status if status.is_success() => Verdict::Store,
        _ => Verdict::Release,
    }
}

pub(crate) async fn charge_without_steps(provider: &Provider) -> StatusCode {
    match provider.send("charge", provider.unused_key(), 5).await {
        Ok(_) => StatusCode::CREATED,
        Err(error) if is_refused(&error) => StatusCode::BAD_GATEWAY,
        Err(_) => StatusCode::GATEWAY_TIMEOUT,
    }
}

#[idempotent(verdict = timeout_is_unknown)]
pub(crate) async fn withholding(provider: Extension<Provider>) -> StatusCode {
    charge_without_steps(&provider).await
}

#[idempotent(on_lost_run = "unknown")]
async fn unknown_if_lost(provider: Extension<Provider>) -> StatusCode {
    charge_without_steps(&provider).await
}

pub(crate) async fn an_unknown_outcome_with_scope_headers_is_listed_and_decided(shop: Shop) {
    let shop = shop.with_short_margin().with_route(post(withholding));
    let shop = shop.with_builder(|builder| builder.scope_headers(["x-tenant"]));
    let replica = shop.replica();
    let pay = || replica.send(with_header("k", "x-tenant", "acme"));
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(pay().await, "504 unfinished");
    assert_eq!(pay().await, "409 outcome-unknown");
    assert_eq!(replica.steps().await, "run: in doubt");
    replica.decide(close()).await;
    assert_eq!(pay().await, "410 replay");
    assert_eq!(shop.provider.effects(), "charge 5");
}

pub(crate) async fn a_panicked_handler_blocks_its_key_until_a_decision(shop: Shop) {
    let replica = shop.clone().with_route(post(unknown_if_lost)).replica();
    // An ordinary failure leaves no journal.
    shop.provider.next("charge", Plan::RefuseConnection);
    assert_eq!(replica.pay().await, "502");
    assert_eq!(replica.journals().await, []);
    shop.provider.next("charge", Plan::Panic);
    assert!(tokio::spawn(replica.pay()).await.unwrap_err().is_panic());
    assert_eq!(replica.pay().await, "409 outcome-unknown");
    advance(365 * DAY).await;
    assert_eq!(replica.pay().await, "409 outcome-unknown");
    replica.decide(Decision::NoEffect).await;
    assert_eq!(replica.pay().await, "201");
    assert_eq!(replica.pay().await, "201 replay");
}

pub(crate) async fn a_lost_run_is_listed_without_a_retry(shop: Shop) {
    let shop = shop.with_route(post(unknown_if_lost));
    shop.replica().crash_during_charge().await;
    advance(365 * DAY).await;
    let replica = shop.replica();
    assert_eq!(
        replica.decidable_journal().await.steps[0].kind,
        StepKind::Run
    );
    assert_eq!(replica.pay().await, "409 outcome-unknown");
}

pub(crate) async fn work_that_panics_runs_once_on_three_replicas_and_is_listed(shop: Shop) {
    let shop = shop.with_short_margin();
    let replicas = [shop.replica(), shop.replica(), shop.replica()];
    let run = |replica: &Replica| {
        let provider = shop.provider.clone();
        let work = async move { Ok::<_, ()>(charge_without_steps(&provider).await.as_u16()) };
        let once = replica.runtime.once("payout", work);
        tokio::spawn(once.on_lost_run(OnLostRun::Unknown).into_future())
    };
    shop.provider.next("charge", Plan::Panic);
    let results = join_all(replicas.iter().map(run)).await;
    let without_panic: Vec<_> = results.into_iter().flatten().collect();
    assert_eq!(without_panic, [Err(OnceError::OutcomeUnknown); 2]);

    let journal = replicas[0].journal().await;
    assert_eq!(journal.id, OperatorHandle::id_of_once("payout"));
    assert_eq!(journal.label.route, "once");
    assert_eq!(journal.label.reference.unwrap(), "payout");
    replicas[0].decide(Decision::step_result(json!(7))).await;
    assert_eq!(run(&replicas[1]).await.unwrap(), Ok(7));
    assert_eq!(shop.provider.effects(), "charge 5");
}

pub(crate) async fn once_keeps_its_retention_after_the_decision_no_effect(shop: Shop) {
    let replica = shop.with_short_margin().replica();
    let job = |run: u32| {
        let work = async move {
            assert!(run > 0, "the test has planned this panic");
            Ok::<_, ()>(run)
        };
        let once = replica.runtime.once("daily", work).retention(DAY);
        once.on_lost_run(OnLostRun::Unknown).into_future()
    };
    assert!(tokio::spawn(job(0)).await.unwrap_err().is_panic());
    replica.decide(Decision::NoEffect).await;
    assert_eq!(job(1).await, Ok(1));
    advance(DAY / 2).await;
    assert_eq!(job(2).await, Ok(1));
    advance(DAY).await;
    assert_eq!(job(3).await, Ok(3));
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn without_journals_an_unknown_outcome_blocks_its_key_and_logs_an_error() {
    let (log, _guard) = Log::begin();
    let server = RedisServer::start();
    let shop = Shop::on(store_without_journals(&server).await).with_route(post(withholding));
    let replica = shop.replica_without_workflow();
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(replica.pay().await, "504 unfinished");
    let errors = log.with("ERROR");
    assert!(
        errors.iter().any(|line| line.contains("journals")),
        "{errors:#?}"
    );
    assert_eq!(replica.pay().await, "409 outcome-unknown");
    assert_eq!(replica.journals().await, []);
    assert_eq!(shop.provider.effects(), "charge 5");
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn without_journals_a_handler_whose_lost_run_is_unknown_does_not_run() {
    let (log, _guard) = Log::begin();
    let server = RedisServer::start();
    let shop = Shop::on(store_without_journals(&server).await).with_route(post(unknown_if_lost));
    assert_eq!(
        shop.replica_without_workflow().pay().await,
        "500 misconfigured"
    );
    let [error] = log.with("ERROR").try_into().unwrap();
    assert!(error.contains("journals"), "{error}");
    assert_eq!(shop.provider.effects(), "");
}

pub(crate) async fn a_timeout_below_the_layer_is_decided_by_its_id(shop: Shop) {
    let route = post(async || StatusCode::GATEWAY_TIMEOUT).layer(IdempotencyLayer::default());
    let shop = shop.with_short_margin().with_route(route);
    let replica = shop.replica();
    for decision in [Decision::NoEffect, close()] {
        assert_eq!(replica.pay().await, "504 unfinished");
        replica.runtime.drain(DAY).await.unwrap();
        assert_eq!(shop.replica().pay().await, "409 outcome-unknown");
        assert_eq!(replica.journals().await, []);
        decide_by_id(&replica, decision).await;
    }
    assert_eq!(replica.pay().await, "410 replay");
}

/// Decides an unknown outcome that is stored as a record, after the short margin.
async fn decide_by_id(replica: &Replica, decision: Decision) {
    let id = replica
        .runtime
        .operator()
        .id_of(None, ROUTE, "k")
        .await
        .unwrap();
    let read = async || {
        replica
            .runtime
            .operator()
            .journal(id.unwrap())
            .await
            .unwrap()
            .unwrap()
    };
    let journal = read().await;
    let StepOutcome::InDoubt { decidable_at, .. } = journal.steps[0].outcome else {
        panic!("{journal:?}");
    };
    let margin = decidable_at.duration_since(journal.opened_at);
    assert!(margin.unwrap() >= Duration::from_secs(2));
    eventually("the margin is over", async || {
        read().await.version.is_some()
    })
    .await;
    replica.try_decide(&read().await, decision).await.unwrap();
}
