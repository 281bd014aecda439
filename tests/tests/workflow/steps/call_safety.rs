//! A step in doubt runs again only while the provider remembers its key.

use std::time::Duration;

use idempotent_runtime::{
    operator::{Decision, KeyState, ParkReason},
    workflow::CallSafety,
};
use idempotent_tests::{
    provider::{DAY, Plan, is_refused},
    shop::{Shop, checkout::charge_and_ship},
};
use serde_json::json;
use tokio::time::advance;

use super::scripts::pay_for_cart;

pub(crate) async fn the_key_lifetime_counts_from_the_first_try_less_the_margin(shop: Shop) {
    let replica = shop.replica();
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    // The default margin is 90 seconds.
    advance(Duration::from_secs(DAY.as_secs() - 100)).await;
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    advance(Duration::from_secs(20)).await;
    assert_eq!(replica.pay("a").await, "409 outcome-unknown");
    assert_eq!(replica.state("a").await, Some(KeyState::OutcomeUnknown));
    assert_eq!(
        replica.only_status().await.parked,
        Some(ParkReason::NeedsDecision)
    );
    assert_eq!(replica.pay_with("a", 9).await, "422 key-reused");
    assert_eq!(shop.provider.calls("charge"), 2);
}

pub(crate) async fn a_step_that_is_in_doubt_from_day_six_never_runs_twice(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call("reserve").await?;
        pay_for_cart(attempt).await
    });
    replica.fail_at("charge", "a", Plan::RefuseConnection).await;
    advance(6 * DAY).await;
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    for wait in [Duration::from_hours(25), 365 * DAY] {
        advance(wait).await;
        assert_eq!(replica.pay("a").await, "409 outcome-unknown");
    }
    assert_eq!(shop.provider.all_effects(), "reserve 5, charge 5");
}

pub(crate) async fn a_crashed_charge_is_not_repeated_after_25_hours(shop: Shop) {
    shop.replica().crash_at("charge", "a").await;
    advance(Duration::from_hours(25)).await;
    let replica = shop.replica();
    assert_eq!(replica.pay("a").await, "409 outcome-unknown");
    assert_eq!(replica.steps().await, "charge: in doubt");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn a_call_that_panics_runs_again_with_the_same_key(shop: Shop) {
    let replica = shop.replica();
    replica.fail_at("charge", "a", Plan::Panic).await;
    assert_eq!(replica.steps().await, "charge: in doubt");
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

pub(crate) async fn the_key_lifetime_can_end_while_a_retry_is_running(shop: Shop) {
    shop.replica().fail_at("charge", "a", Plan::LoseReply).await;
    // Retries end 90 s before the provider forgets the key.
    advance(DAY.saturating_sub(Duration::from_mins(2))).await;
    let replica = shop.replica_with(async |attempt| {
        advance(Duration::from_mins(1)).await;
        charge_and_ship(attempt).await
    });
    assert_eq!(replica.pay("a").await, "409 outcome-unknown");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn a_call_to_a_service_without_keys_is_never_repeated(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        attempt
            .call_with("charge", CallSafety::AtMostOnce)
            .await
            .unwrap_err();
        attempt.call_with("charge", CallSafety::AtMostOnce).await?;
        Ok(201)
    });
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(replica.pay("a").await, "409 outcome-unknown");
    assert_eq!(shop.replica().pay("a").await, "409 outcome-unknown");
    assert_eq!(shop.provider.calls("charge"), 1);
}

pub(crate) async fn a_long_key_lifetime_allows_a_retry_in_another_week(shop: Shop) {
    shop.provider.never_forget_keys();
    let replica = shop.replica_with(async |mut attempt| {
        attempt
            .call_with("charge", CallSafety::KeyValidFor(Duration::MAX))
            .await?;
        Ok(201)
    });
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    advance(30 * DAY).await;
    assert_eq!(replica.steps().await, "charge: in doubt");
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn a_refused_connection_does_not_remove_an_earlier_doubt(shop: Shop) {
    let replica = shop.replica_with(pay_for_cart);
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    replica.fail_at("charge", "a", Plan::RefuseConnection).await;
    advance(Duration::from_hours(25)).await;
    assert_eq!(replica.pay("a").await, "409 outcome-unknown");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

/// The provider counts the lifetime from the failed call.
pub(crate) async fn a_server_error_starts_the_key_lifetime(shop: Shop) {
    let replica = shop.replica_with(pay_for_cart);
    replica.fail_at("charge", "a", Plan::ServerError).await;
    advance(Duration::from_hours(13)).await;
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    advance(Duration::from_hours(13)).await;
    assert_eq!(replica.pay("a").await, "409 outcome-unknown");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn a_crashed_call_without_keys_waits_for_a_decision(shop: Shop) {
    let shop = shop.with_short_margin();
    let replica = || {
        shop.replica_with(async |mut attempt| {
            attempt.call_with("charge", CallSafety::AtMostOnce).await?;
            attempt.call("ship").await?;
            Ok(201)
        })
    };
    replica().crash_at("charge", "a").await;
    let replica = replica();
    assert_eq!(replica.pay("a").await, "409 outcome-unknown");
    assert_eq!(
        replica.only_status().await.parked,
        Some(ParkReason::NeedsDecision)
    );
    replica.decide("a", Decision::step_result(json!(5))).await;
    assert_eq!(replica.only_status().await.parked, None);
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.calls("charge"), 1);
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

pub(crate) async fn a_call_without_keys_runs_again_if_it_had_no_effect(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        let charge = attempt.call_with("charge", CallSafety::AtMostOnce);
        charge.no_effect_if(is_refused).await?;
        Ok(201)
    });
    replica.fail_at("charge", "a", Plan::RefuseConnection).await;
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn a_new_version_cannot_extend_the_key_lifetime_of_a_call_in_doubt(shop: Shop) {
    shop.replica().fail_at("charge", "a", Plan::LoseReply).await;
    advance(Duration::from_hours(25)).await;
    let replica = shop.replica_with(async |mut attempt| {
        attempt
            .call_with("charge", CallSafety::KeyValidFor(7 * DAY))
            .await?;
        Ok(201)
    });
    assert_eq!(replica.pay("a").await, "409 outcome-unknown");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn a_new_version_can_say_that_a_call_in_doubt_has_no_keys(shop: Shop) {
    shop.replica().fail_at("charge", "a", Plan::LoseReply).await;
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call_with("charge", CallSafety::AtMostOnce).await?;
        Ok(201)
    });
    assert_eq!(replica.pay("a").await, "409 outcome-unknown");
    assert_eq!(shop.provider.calls("charge"), 1);
}
