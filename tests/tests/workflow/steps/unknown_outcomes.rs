//! The unknown outcome of a request without a workflow is a record, which operators find by its id.

use std::time::Duration;

use axum::{
    Extension,
    http::{StatusCode, response::Parts},
    routing::post,
};
use idempotent_runtime::{
    IdempotencyLayer, MemoryStore, Verdict, idempotent,
    operator::{Decision, StepOutcome},
    store::{StorageKey, WhenFull},
};
use idempotent_tests::{
    log::Log,
    provider::{DAY, Plan, Provider, is_refused},
    shop::{Replica, Shop, close, from_user, payment},
    wait::eventually,
};
use tokio::time::advance;

pub(crate) fn timeout_is_unknown(response: &Parts) -> Verdict {
    match response.status {
        StatusCode::GATEWAY_TIMEOUT => Verdict::OutcomeUnknown,
        status if status.is_success() => Verdict::Store,
        _ => Verdict::Release,
    }
}

pub(crate) async fn charge_without_steps(provider: &Provider) -> StatusCode {
    match provider.charge(None).await {
        Ok(_) => StatusCode::CREATED,
        Err(error) if is_refused(&error) => StatusCode::BAD_GATEWAY,
        Err(_) => StatusCode::GATEWAY_TIMEOUT,
    }
}

#[idempotent(verdict = timeout_is_unknown)]
pub(crate) async fn charge_with_unknown_outcome(provider: Extension<Provider>) -> StatusCode {
    charge_without_steps(&provider).await
}

pub(crate) async fn an_unknown_outcome_is_decided_by_the_id_in_the_log(shop: Shop) {
    let (log, _guard) = Log::begin();
    let shop = shop
        .with_short_margin()
        .with_route(post(charge_with_unknown_outcome));
    let shop = shop.with_builder(|builder| builder.scope_headers(["x-tenant"]));
    let replica = shop.replica();
    let pay = || {
        let mut request = payment("a");
        request
            .headers_mut()
            .insert("x-tenant", "acme".parse().unwrap());
        replica.send(request)
    };
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(pay().await, "504 unfinished");
    assert_eq!(pay().await, "409 outcome-unknown");
    assert_eq!(replica.journals().await, []);

    let [error] = log.with("ERROR").try_into().unwrap();
    let id = error.split_once("key=").unwrap().1[..64].parse().unwrap();
    replica.runtime.drain(DAY).await.unwrap();
    decide(&replica, id, close()).await;
    assert_eq!(pay().await, "410 replay");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn an_unknown_outcome_lasts_a_week_whatever_the_retention(shop: Shop) {
    let replica = shop.with_route(post(charge_with_unknown_outcome)).replica();
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(replica.pay("a").await, "504 unfinished");
    advance(Duration::from_secs(7 * 24 * 60 * 60 - 1)).await;
    assert_eq!(replica.pay("a").await, "409 outcome-unknown");
    advance(Duration::from_secs(2)).await;
    assert_eq!(replica.pay("a").await, "201");
}

#[tokio::test(start_paused = true)]
async fn unknown_outcomes_do_not_fill_the_memory_store_for_good() {
    const MAX_BYTES: usize = 64 << 10;
    let store = MemoryStore::new().when_full(WhenFull::Evict);
    let store = store.try_max_bytes(MAX_BYTES).unwrap();
    let shop = Shop::on(store.clone());
    let replica = shop.with_route(post(charge_with_unknown_outcome)).replica();
    for number in 0..1000 {
        shop.provider.next("charge", Plan::LoseReply);
        let request = from_user(&(number % 200).to_string(), &number.to_string());
        assert_eq!(replica.send(request).await, "504 unfinished");
        assert!(store.stored_bytes() <= MAX_BYTES);
    }
    advance(30 * DAY).await;
    assert_eq!(replica.pay_as("ann", "a").await, "201");
    assert_eq!(replica.pay_as("ann", "a").await, "201 replay");
}

pub(crate) async fn a_timeout_below_the_layer_is_decided_by_its_id(shop: Shop) {
    let route = post(async || StatusCode::GATEWAY_TIMEOUT).layer(IdempotencyLayer::default());
    let shop = shop.with_short_margin().with_route(route);
    let replica = shop.replica();
    for decision in [Decision::NoEffect, close()] {
        assert_eq!(replica.pay("a").await, "504 unfinished");
        replica.runtime.drain(DAY).await.unwrap();
        assert_eq!(shop.replica().pay("a").await, "409 outcome-unknown");
        assert_eq!(replica.journals().await, []);
        decide_by_id(&replica, decision).await;
    }
    assert_eq!(replica.pay("a").await, "410 replay");
}

/// Decides the unknown outcome of the order `a`.
pub(crate) async fn decide_by_id(replica: &Replica, decision: Decision) {
    decide(replica, replica.id("a").await, decision).await;
}

/// Waits for the short margin, and decides.
async fn decide(replica: &Replica, id: StorageKey, decision: Decision) {
    let read = async || {
        replica
            .runtime
            .operator()
            .journal(id)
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
