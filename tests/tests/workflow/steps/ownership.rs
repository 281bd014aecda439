//! Only the owner of a journal writes to it.

use axum::{Extension, Json, http::StatusCode, routing::post};
use idempotent_runtime::idempotent;
use idempotent_tests::{
    http::keyed,
    log::Log,
    provider::{Plan, Provider},
    service::LEASE,
    shop::{Shop, ShopVersion, checkout::Checkout, close},
};

use super::{
    scripts::ship_if_reachable,
    unknown_outcomes::{charge_without_steps, timeout_is_unknown},
};

pub(crate) async fn a_call_may_take_longer_than_the_lease(shop: Shop) {
    shop.provider.next("charge", Plan::WaitAtGate);
    let payment = shop.replica().pay_until_gate("a").await;
    let replica = shop
        .with_settings(|settings| settings.wait(LEASE * 4 / 3))
        .replica();
    assert_eq!(replica.pay("a").await, "409 in-flight");
    assert_eq!(replica.pay_with("a", 9).await, "422 key-reused");
    shop.provider.open_gate();
    assert_eq!(payment.await.unwrap(), "201");
    assert_eq!(shop.provider.calls("charge"), 1);
}

pub(crate) async fn steps_finish_when_their_client_disconnects(shop: Shop) {
    let replica = shop.replica();
    shop.provider.next("charge", Plan::WaitAtGate);
    let payment = replica.pay_until_gate("a").await;
    payment.abort();
    assert!(payment.await.unwrap_err().is_cancelled());
    shop.provider.open_gate();
    assert_eq!(replica.pay("a").await, "201 replay");
}

pub(crate) async fn a_former_owner_cannot_store_its_result(shop: Shop) {
    shop.provider.next("charge", Plan::WaitAtGate);
    let frozen = shop.replica().freeze_at_gate("a").await;
    let replica = shop.replica();
    replica.fail_at("ship", "a", Plan::ServerError).await;
    shop.provider.open_gate();
    assert_eq!(frozen.await.unwrap(), "409 in-flight");
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn a_former_owner_starts_no_step_after_a_decision(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call("charge").await?;
        attempt.provider.wait_at_gate().await;
        attempt.call("ship").await?;
        Ok(201)
    });
    let frozen = replica.freeze_at_gate("a").await;
    shop.replica().decide("a", close()).await;
    shop.provider.open_gate();
    assert_eq!(frozen.await.unwrap(), "410 replay");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn a_former_owner_cannot_close_the_journal(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call("charge").await?;
        attempt.provider.wait_at_gate().await;
        Ok(201)
    });
    let frozen = replica.freeze_at_gate("a").await;
    shop.replica().fail_at("ship", "a", Plan::LoseReply).await;
    shop.provider.open_gate();
    assert_eq!(frozen.await.unwrap(), "409 in-flight");
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
}

pub(crate) async fn a_former_owner_cannot_store_its_error(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call("charge").await?;
        attempt.provider.wait_at_gate().await;
        Err("the error of a former owner".into())
    });
    let frozen = replica.freeze_at_gate("a").await;
    shop.replica().fail_at("ship", "a", Plan::LoseReply).await;
    let before = replica.only_status().await;
    shop.provider.open_gate();
    assert_eq!(frozen.await.unwrap(), "502 workflow-failed");
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
    assert_eq!(replica.only_status().await.last_error, before.last_error);
    assert_eq!(shop.replica().pay("a").await, "201");
}

pub(crate) async fn a_former_owner_cannot_store_an_unknown_outcome(shop: Shop) {
    #[idempotent(verdict = timeout_is_unknown)]
    async fn pay(provider: Extension<Provider>, _number: Json<String>) -> StatusCode {
        provider.wait_at_gate().await;
        StatusCode::GATEWAY_TIMEOUT
    }

    let replica = shop.with_route(post(pay)).replica();
    let frozen = replica.freeze_at_gate("a").await;
    shop.replica().fail_at("ship", "a", Plan::LoseReply).await;
    shop.provider.open_gate();
    assert_eq!(frozen.await.unwrap(), "504 unfinished");
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
    assert_eq!(shop.replica().pay("a").await, "201");
}

/// The handler may have seen an effect of the other attempt, such as an empty cart.
pub(crate) async fn the_handler_of_a_former_owner_cannot_reject_an_open_journal(shop: Shop) {
    #[idempotent(workflow)]
    async fn pay(
        provider: Extension<Provider>,
        _number: Json<String>,
    ) -> Result<Checkout, StatusCode> {
        provider.wait_at_gate().await;
        Err(StatusCode::NOT_FOUND)
    }

    let replica = shop.with_route(post(pay)).replica();
    let frozen = replica.freeze_at_gate("a").await;
    shop.replica().fail_at("ship", "a", Plan::LoseReply).await;
    shop.provider.open_gate();
    assert_eq!(frozen.await.unwrap(), "409 in-flight");
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
}

pub(crate) async fn the_record_of_a_run_without_steps_does_not_replace_a_journal(shop: Shop) {
    let replica = shop.replica_with(async |attempt| {
        attempt.provider.wait_at_gate().await;
        Ok(200)
    });
    let frozen = replica.freeze_at_gate("a").await;
    shop.replica().fail_at("ship", "a", Plan::LoseReply).await;
    shop.provider.open_gate();
    frozen.await.unwrap();
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
}

pub(crate) async fn a_version_without_the_workflow_leaves_its_journal_alone(shop: Shop) {
    #[idempotent]
    async fn pay(provider: Extension<Provider>, _number: Json<String>) -> StatusCode {
        charge_without_steps(&provider).await
    }

    let replica = shop.replica_with(ship_if_reachable);
    replica.fail_at("ship", "a", Plan::RefuseConnection).await;
    let before = replica.decidable("a").await;
    let without_option = shop.with_route(post(pay));
    for old in [
        without_option.replica(),
        without_option
            .with_version(ShopVersion::NoWorkflows)
            .replica(),
    ] {
        let (log, _guard) = Log::begin();
        assert_eq!(old.pay("a").await, "503 workflow-unavailable");
        assert_eq!(log.with("keep the option `workflow`").len(), 1);
        let other_payload = keyed("/checkout", "a", r#""b""#);
        assert_eq!(old.send(other_payload).await, "422 key-reused");
        assert_eq!(replica.only_journal().await.version, before.version);
    }
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}
