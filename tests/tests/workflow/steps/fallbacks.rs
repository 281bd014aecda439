//! A workflow falls back or refunds only after a stored result, never after an error.

use std::{io, time::Duration};

use idempotent_runtime::workflow::StepErrorKind;
use idempotent_tests::{
    log::Log,
    provider::{Plan, is_refused},
    shop::{
        Shop,
        checkout::charge_and_ship,
        script::{Attempt, Outcome},
    },
};
use tokio::time::timeout;

async fn with_fallback(mut attempt: Attempt<'_>) -> Outcome {
    let charge = attempt.call("charge").no_effect_if(is_refused);
    if charge.or_result(None).await?.is_none() {
        attempt.call("charge-elsewhere").await?;
    }
    attempt.call("receipt").await?;
    Ok(201)
}

pub(crate) async fn a_retry_stays_with_the_fallback_provider(shop: Shop) {
    let replica = shop.replica_with(with_fallback);
    shop.provider.next("charge", Plan::RefuseConnection);
    replica.fail_at("receipt", "a", Plan::ServerError).await;
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge-elsewhere 5, receipt 5");
}

pub(crate) async fn no_fallback_follows_a_try_in_doubt(shop: Shop) {
    let replica = shop.replica_with(with_fallback);
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    replica.fail_at("charge", "a", Plan::RefuseConnection).await;
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, receipt 5");
}

pub(crate) async fn a_fallback_is_only_for_the_errors_of_its_own_condition(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        let charge = attempt.call("charge");
        let charge = charge.no_effect_if(|error| !is_refused(error));
        let charge = charge.or_result(None).no_effect_if(is_refused);
        Ok(if charge.await?.is_some() { 201 } else { 402 })
    });
    replica.fail_at("charge", "a", Plan::RefuseConnection).await;
    shop.provider.next("charge", Plan::ServerError);
    assert_eq!(replica.pay("a").await, "402");
}

pub(crate) async fn a_retry_does_not_ship_on_a_refunded_charge(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call("charge").await?;
        let shipment = attempt.call("ship").no_effect_if(is_refused);
        if shipment.or_result(None).await?.is_some() {
            return Ok(201);
        }
        attempt.call("refund").await?;
        Ok(409)
    });
    shop.provider.next("ship", Plan::RefuseConnection);
    replica.fail_at("refund", "a", Plan::LoseReply).await;
    assert_eq!(replica.pay("a").await, "409");
    assert_eq!(replica.pay("a").await, "409 replay");
    assert_eq!(shop.provider.all_effects(), "charge 5, refund 5");
}

pub(crate) async fn conditions_may_come_in_any_order_and_the_first_match_applies(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        let charge = attempt.call("charge").no_effect_if(is_refused);
        let charge = charge.no_effect_if(|_| true).or_result(None);
        Ok(if charge.await?.is_some() { 201 } else { 402 })
    });
    replica.fail_at("charge", "a", Plan::RefuseConnection).await;
    assert_eq!(replica.steps().await, "");
    shop.provider.next("charge", Plan::ServerError);
    assert_eq!(replica.pay("a").await, "402");
}

pub(crate) async fn no_other_step_starts_after_an_error(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call("charge").await?;
        if attempt.call("ship").no_effect_if(is_refused).await.is_err() {
            attempt.call("refund").await?;
        }
        Ok(201)
    });
    for plan in [Plan::RefuseConnection, Plan::LoseReply] {
        let (log, _guard) = Log::begin();
        replica.fail_at("ship", "a", plan).await;
        let [error] = log.with("ERROR").try_into().unwrap();
        assert!(
            error.contains("`refund` did not run") && error.contains("`or_result`"),
            "{error}"
        );
    }
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

pub(crate) async fn no_other_step_starts_after_a_step_was_dropped(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        if timeout(Duration::from_secs(1), attempt.call("charge"))
            .await
            .is_err()
        {
            attempt.call("charge-elsewhere").await?;
        }
        Ok(201)
    });
    shop.provider.next("charge", Plan::WaitAtGate);
    assert_eq!(replica.pay("a").await, "500 misconfigured");
    assert_eq!(replica.steps().await, "charge: in doubt");
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn a_workflow_may_repeat_a_failed_step(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        attempt.read_cart().await?;
        for _ in 0..2 {
            let error = attempt
                .call("charge")
                .no_effect_if(is_refused)
                .await
                .unwrap_err();
            assert_eq!(
                (error.kind(), error.step()),
                (StepErrorKind::Failed, "charge")
            );
            assert!(std::error::Error::source(&error).unwrap().is::<io::Error>());
        }
        charge_and_ship(attempt).await
    });
    shop.provider.next("charge", Plan::RefuseConnection);
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

pub(crate) async fn no_response_is_final_after_a_step_was_dropped(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        let charge = timeout(Duration::from_secs(1), attempt.call("charge")).await;
        Ok(if charge.is_ok() { 201 } else { 402 })
    });
    replica.fail_at("charge", "a", Plan::WaitAtGate).await;
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}
