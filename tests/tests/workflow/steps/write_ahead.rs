//! The store confirms each try before its call, and each result before the workflow sees it.

use std::time::Duration;

use idempotent_runtime::{
    testing::{Fault, Operation},
    workflow::StepErrorKind,
};
use idempotent_tests::{
    provider::{KEYS, Plan},
    service::LEASE,
    shop::Shop,
};
use tokio::time::{Instant, advance, sleep};

use super::scripts::ship_if_reachable;

pub(crate) async fn no_call_begins_without_a_confirmed_write(shop: Shop) {
    let replica = shop.replica();
    replica.link.always(Operation::Journal, Fault::Fail);
    assert_eq!(replica.pay("a").await, "503 store-unavailable");
    assert_eq!(shop.provider.calls("charge"), 0);
}

pub(crate) async fn a_second_try_also_needs_a_confirmed_write(shop: Shop) {
    let replica = shop.replica();
    replica.fail_at("charge", "a", Plan::ServerError).await;
    // The first write takes over the journal.
    replica.link.pass(Operation::Journal);
    replica.link.always(Operation::Journal, Fault::Fail);
    assert_eq!(replica.pay("a").await, "503 store-unavailable");
    assert_eq!(shop.provider.calls("charge"), 1);
}

pub(crate) async fn no_call_begins_if_its_write_took_the_whole_call_timeout(shop: Shop) {
    let shop = shop
        .with_short_margin()
        .with_settings(|settings| settings.store_timeout(Duration::from_secs(10)));
    let replica = shop.replica();
    replica.link.next(
        Operation::Journal,
        Fault::DelayReply(Duration::from_millis(2001)),
    );
    assert_eq!(replica.pay("a").await, "503 store-unavailable");
    assert_eq!(shop.provider.calls("charge"), 0);
}

pub(crate) async fn the_lease_is_renewed_while_the_first_write_is_not_confirmed(shop: Shop) {
    let shop =
        shop.with_settings(|settings| settings.store_timeout(4 * LEASE).wait(Duration::ZERO));
    let replica = shop.replica();
    replica
        .link
        .next(Operation::Journal, Fault::DelayReply(3 * LEASE));
    let payment = tokio::spawn(replica.pay("a"));
    sleep(2 * LEASE).await;
    assert_eq!(shop.replica().pay("a").await, "409 in-flight");
    assert_eq!(payment.await.unwrap(), "201");
    assert_eq!(shop.provider.calls("charge"), 1);
}

pub(crate) async fn a_call_is_not_polled_after_its_timeout(shop: Shop) {
    let replica = shop.replica_with(async |attempt| {
        let provider = attempt.provider;
        let charge = |key| async move {
            sleep(Duration::from_secs(10)).await;
            provider.charge(Some(key)).await
        };
        let error = attempt
            .steps
            .call("charge", &5, KEYS, charge)
            .await
            .unwrap_err();
        assert_eq!(error.kind(), StepErrorKind::Timeout);
        Err(error.into())
    });
    let payment = tokio::spawn(replica.pay("a"));
    sleep(Duration::from_secs(1)).await;
    // The process is suspended. When it wakes up, both the call and its timeout are ready.
    advance(Duration::from_secs(30)).await;
    assert_eq!(payment.await.unwrap(), "502 workflow-failed");
    assert_eq!(shop.provider.calls("charge"), 0);
}

pub(crate) async fn a_call_that_hangs_times_out_and_stays_in_doubt(shop: Shop) {
    let replica = shop.replica();
    let start = Instant::now();
    replica.fail_at("charge", "a", Plan::WaitAtGate).await;
    assert_eq!(start.elapsed().as_secs(), 30);
    assert_eq!(replica.steps().await, "charge: in doubt");
}

pub(crate) async fn the_workflow_never_sees_a_result_that_was_not_stored(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call("charge").await?;
        Ok(201)
    });
    replica.link.pass(Operation::Journal);
    replica.link.always(Operation::Journal, Fault::Fail);
    assert_eq!(replica.pay("a").await, "503 store-unavailable");
    assert_eq!(replica.steps().await, "charge: in doubt");
    assert_eq!(shop.replica().pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

pub(crate) async fn a_write_whose_reply_was_lost_has_succeeded(shop: Shop) {
    let replica = shop.replica();
    for _write in 0..4 {
        replica.link.next(Operation::Journal, Fault::LoseReply);
        replica.link.pass(Operation::Journal);
    }
    replica.link.next(Operation::Complete, Fault::LoseReply);
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(replica.pay("a").await, "201 replay");
    assert_eq!(shop.provider.calls("charge"), 1);
}

pub(crate) async fn a_write_that_arrives_late_changes_nothing(shop: Shop) {
    let replica = shop.replica_with(ship_if_reachable);
    replica
        .link
        .next(Operation::Journal, Fault::Late(Duration::from_secs(5)));
    replica.fail_at("ship", "a", Plan::RefuseConnection).await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(replica.steps().await, "charge: 5");
}
