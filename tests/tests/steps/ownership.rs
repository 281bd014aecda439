//! Only the owner of a journal writes to it.

use axum::{Json, routing::post};
use idempotent_runtime::idempotent;
use idempotent_tests::service::LEASE;

use crate::{
    provider::Plan,
    shop::{Shop, cancel},
    whole_runs::timeout_is_unknown,
};

pub(crate) async fn a_call_may_take_longer_than_the_lease(shop: Shop) {
    shop.provider.next("charge", Plan::WaitAtGate);
    let payment = shop.replica().pay_until_gate().await;
    let replica = shop
        .clone()
        .with_settings(|settings| settings.wait(LEASE * 4 / 3))
        .replica();
    assert_eq!(replica.pay().await, "409 in-flight");
    assert_eq!(replica.pay_with("k", 9).await, "422 key-reused");
    shop.provider.gate.open();
    assert_eq!(payment.await.unwrap(), "201");
    assert_eq!(shop.provider.keys("charge").len(), 1);
}

pub(crate) async fn steps_finish_when_their_client_disconnects(shop: Shop) {
    let replica = shop.replica();
    shop.provider.next("charge", Plan::WaitAtGate);
    let payment = replica.pay_until_gate().await;
    payment.abort();
    assert!(payment.await.unwrap_err().is_cancelled());
    shop.provider.gate.open();
    assert_eq!(replica.pay().await, "201 replay");
}

pub(crate) async fn a_former_owner_cannot_store_its_result(shop: Shop) {
    shop.provider.next("charge", Plan::WaitAtGate);
    let frozen = shop.replica().freeze_at_gate().await;
    let replica = shop.replica();
    replica.fail_at("ship", Plan::ServerError).await;
    shop.provider.gate.open();
    assert_eq!(frozen.await.unwrap(), "409 in-flight");
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
    assert_eq!(shop.provider.effects(), "charge 5");
}

pub(crate) async fn a_former_owner_starts_no_step_after_a_decision(shop: Shop) {
    let replica = shop.replica_with(|mut attempt| async move {
        attempt.call("charge").await?;
        attempt.shop.provider.gate.pass().await;
        attempt.call("ship").await?;
        Ok(201)
    });
    let frozen = replica.freeze_at_gate().await;
    shop.replica().decide(cancel()).await;
    shop.provider.gate.open();
    assert_eq!(frozen.await.unwrap(), "410 replay");
    assert_eq!(shop.provider.effects(), "charge 5");
}

pub(crate) async fn a_former_owner_cannot_close_the_journal(shop: Shop) {
    let replica = shop.replica_with(|mut attempt| async move {
        attempt.call("charge").await?;
        attempt.shop.provider.gate.pass().await;
        Ok(201)
    });
    let frozen = replica.freeze_at_gate().await;
    shop.replica().fail_at("ship", Plan::LoseReply).await;
    shop.provider.gate.open();
    assert_eq!(frozen.await.unwrap(), "409 in-flight");
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
}

pub(crate) async fn a_former_owner_cannot_store_an_unknown_outcome(shop: Shop) {
    let shop = shop.with_builder(|builder| builder.verdict(timeout_is_unknown));
    let replica = shop.replica_with(|mut attempt| async move {
        attempt.call("charge").await?;
        attempt.shop.provider.gate.pass().await;
        Ok(504)
    });
    let frozen = replica.freeze_at_gate().await;
    shop.replica().fail_at("ship", Plan::LoseReply).await;
    shop.provider.gate.open();
    assert_eq!(frozen.await.unwrap(), "504 unfinished");
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
    assert_eq!(shop.replica().pay().await, "201");
}

pub(crate) async fn the_record_of_a_run_without_steps_does_not_replace_a_journal(shop: Shop) {
    let replica = shop.replica_with(|attempt| async move {
        attempt.shop.provider.gate.pass().await;
        Ok(200)
    });
    let frozen = replica.freeze_at_gate().await;
    shop.replica().fail_at("ship", Plan::LoseReply).await;
    shop.provider.gate.open();
    frozen.await.unwrap();
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
}

pub(crate) async fn a_release_without_steps_does_not_run_on_an_open_journal(shop: Shop) {
    #[idempotent]
    async fn pay(_amount: Json<u32>) {}

    shop.replica().fail_at("ship", Plan::LoseReply).await;
    let replica = shop.with_route(post(pay)).replica();
    assert_eq!(replica.pay().await, "409 outcome-unknown");
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
}
