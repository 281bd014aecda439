//! `skip_after` prevents a late first try of a call. It never ends a doubt.

use std::time::Duration;

use idempotent_runtime::operator::Decision;
use idempotent_runtime::workflow::Skipped;
use idempotent_tests::{
    provider::{DAY, Plan, is_refused},
    shop::{
        Shop,
        script::{Attempt, Outcome},
    },
};
use tokio::time::{advance, sleep};

const CHARGE_WITHIN: Duration = Duration::from_mins(10);
const SHIP_WITHIN: Duration = Duration::from_hours(1);
const SECOND: Duration = Duration::from_secs(1);

async fn purchase(mut attempt: Attempt<'_>) -> Outcome {
    let charge = attempt.call("charge").no_effect_if(is_refused);
    match charge.skip_after(CHARGE_WITHIN).await? {
        Ok(Some(_)) => {}
        Ok(None) => return Ok(402),
        Err(Skipped) => return Ok(410),
    }
    let shipment = attempt.call("ship").skip_after(SHIP_WITHIN);
    if shipment.no_effect_if(is_refused).await?.is_ok() {
        return Ok(201);
    }
    attempt.call("refund").await?;
    Ok(409)
}

pub(crate) async fn the_limit_counts_from_the_opening_of_the_journal(shop: Shop) {
    let replica = shop.replica_with(purchase);
    replica.fail_at("charge", "a", Plan::RefuseConnection).await;
    advance(CHARGE_WITHIN.saturating_sub(SECOND)).await;
    replica.fail_at("charge", "a", Plan::RefuseConnection).await;
    advance(2 * SECOND).await;
    assert_eq!(replica.pay("a").await, "410");
    assert_eq!(replica.pay("a").await, "410 replay");
    assert_eq!(shop.provider.calls("charge"), 2);
    assert_eq!(shop.provider.all_effects(), "");
}

pub(crate) async fn a_skip_is_stored(shop: Shop) {
    let impatient = shop.replica_with(async |mut attempt| {
        attempt.call("charge").await?;
        // No write of the journal lies between this time and the next call.
        sleep(Duration::from_millis(100)).await;
        // A `MemoryStore` takes the later of the paused and the real time, so both must advance.
        std::thread::sleep(Duration::from_millis(100));
        let shipment = attempt.call("ship").skip_after(Duration::from_millis(50));
        assert_eq!(shipment.await?, Err(Skipped));
        Err("the invoice cannot be rendered".into())
    });
    assert_eq!(impatient.pay("a").await, "502 workflow-failed");
    assert_eq!(impatient.steps().await, "charge: 5, ship: skipped");
    assert_eq!(impatient.only_journal().await.step_in_doubt(), None);
    // For this version it would not be too late.
    assert_eq!(shop.replica_with(purchase).pay("a").await, "409");
    assert_eq!(shop.provider.calls("ship"), 0);
    assert_eq!(shop.provider.all_effects(), "charge 5, refund 5");
}

pub(crate) async fn a_version_without_skip_after_does_not_run_a_skipped_call(shop: Shop) {
    let replica = shop.replica_with(purchase);
    replica.fail_at("ship", "a", Plan::RefuseConnection).await;
    advance(2 * SHIP_WITHIN).await;
    replica.fail_at("refund", "a", Plan::LoseReply).await;
    assert_eq!(shop.replica().pay("a").await, "409 steps-diverged");
    assert_eq!(replica.pay("a").await, "409");
    assert_eq!(shop.provider.all_effects(), "charge 5, refund 5");
}

pub(crate) async fn a_stored_result_is_returned_after_the_limit(shop: Shop) {
    let replica = shop.replica_with(purchase);
    replica.fail_at("ship", "a", Plan::RefuseConnection).await;
    advance(2 * CHARGE_WITHIN).await;
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

pub(crate) async fn a_result_of_null_is_no_skip(shop: Shop) {
    let replica = shop.replica_with(purchase);
    shop.provider.next("charge", Plan::Decline);
    assert_eq!(replica.pay("a").await, "402");
}

pub(crate) async fn a_call_in_doubt_is_never_skipped(shop: Shop) {
    let replica = shop.replica_with(purchase);
    replica.fail_at("ship", "a", Plan::LoseReply).await;
    advance(2 * SHIP_WITHIN).await;
    // This error says nothing about the earlier try.
    replica.fail_at("ship", "a", Plan::RefuseConnection).await;
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

pub(crate) async fn a_late_charge_is_refunded_by_the_limit_of_the_next_call(shop: Shop) {
    let replica = shop.replica_with(purchase);
    replica.fail_at("charge", "a", Plan::ServerError).await;
    advance(2 * SHIP_WITHIN).await;
    assert_eq!(replica.pay("a").await, "409");
    assert_eq!(shop.provider.all_effects(), "charge 5, refund 5");
}

pub(crate) async fn the_limit_applies_again_after_the_decision_no_effect(shop: Shop) {
    let replica = shop.replica_with(purchase);
    replica.fail_at("ship", "a", Plan::ServerError).await;
    advance(DAY).await;
    assert_eq!(replica.pay("a").await, "409 outcome-unknown");
    replica.decide("a", Decision::NoEffect).await;
    assert_eq!(replica.pay("a").await, "409");
    assert_eq!(shop.provider.calls("ship"), 1);
    assert_eq!(shop.provider.all_effects(), "charge 5, refund 5");
}

pub(crate) async fn the_limit_is_no_timeout(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        let charge = attempt.call("charge").skip_after(SECOND).await?;
        assert_eq!(charge, Ok(Some(5)));
        Ok(201)
    });
    shop.provider.next("charge", Plan::WaitAtGate);
    let payment = replica.pay_until_gate("a").await;
    sleep(10 * SECOND).await;
    shop.provider.open_gate();
    assert_eq!(payment.await.unwrap(), "201");
}

pub(crate) async fn a_fallback_result_is_no_skip(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        let charge = attempt.call("charge").no_effect_if(is_refused);
        assert_eq!(charge.or_result(None).skip_after(DAY).await?, Ok(None));
        Ok(402)
    });
    shop.provider.next("charge", Plan::RefuseConnection);
    assert_eq!(replica.pay("a").await, "402");
}
