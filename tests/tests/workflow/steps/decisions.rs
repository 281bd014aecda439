//! Operators decide a journal by its id and its version.

use std::time::Duration;

use idempotent_runtime::{
    ErrorKind,
    operator::{Decision, KeyState},
    store::Store as _,
    testing::{Fault, Operation},
};
use idempotent_tests::{
    http::send,
    provider::{DAY, Plan},
    shop::{CUSTOMER, Shop, checkout::charge_and_ship, close, from_user},
};
use serde_json::json;
use tokio::time::{advance, sleep};

use super::scripts::charge_then_error;

pub(crate) async fn a_crashed_payment_is_listed_and_decided_without_a_retry(shop: Shop) {
    shop.with_short_margin()
        .replica()
        .crash_at("charge", "a")
        .await;
    let replica = shop.replica();
    replica.decidable("a").await;
    let journal = replica.only_journal().await;
    assert!(!journal.is_running);
    assert_eq!(
        journal.step_in_doubt().unwrap().provider_key,
        shop.provider.keys("charge").pop()
    );
    let version = journal.version.unwrap().to_string().parse().unwrap();
    replica
        .runtime
        .operator()
        .decide(journal.id, version, Decision::step_result(json!(5)))
        .await
        .unwrap();
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
    assert_eq!(shop.provider.calls("charge"), 1);
}

pub(crate) async fn after_the_decision_no_effect_the_same_payload_runs_with_a_new_key(shop: Shop) {
    shop.with_short_margin()
        .replica()
        .fail_at("charge", "a", Plan::ServerError)
        .await;
    let replica = shop.replica();
    replica.decide("a", Decision::NoEffect).await;
    assert_eq!(replica.steps().await, "");
    assert_eq!(replica.state("a").await, Some(KeyState::Unfinished));
    assert_eq!(replica.pay_with("a", 9).await, "422 key-reused");
    assert_eq!(replica.pay("a").await, "201");
    let keys = shop.provider.keys("charge");
    assert_ne!(keys[0], keys[1]);
}

pub(crate) async fn the_decision_no_effect_keeps_earlier_steps_and_their_keys(shop: Shop) {
    let replica = shop.replica();
    replica.fail_at("ship", "a", Plan::ServerError).await;
    advance(DAY).await;
    let before = replica.only_journal().await;
    replica.decide("a", Decision::NoEffect).await;
    let after = replica.only_journal().await;
    assert_eq!(after.steps, before.steps[..1]);
    assert_eq!(
        replica.try_decide(&after, Decision::NoEffect).await,
        Err(ErrorKind::InvalidArgument)
    );
    assert_eq!(replica.pay_with("a", 9).await, "422 key-reused");
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
    assert_ne!(
        shop.provider.keys("ship").pop(),
        before.steps[1].provider_key
    );
}

pub(crate) async fn of_two_opposite_decisions_exactly_one_counts(shop: Shop) {
    let shop = shop.with_short_margin();
    let (one, two) = (shop.replica(), shop.replica());
    one.fail_at("charge", "a", Plan::LoseReply).await;
    let journal = one.decidable("a").await;
    // Both operators read the journal before either of them writes.
    for replica in [&one, &two] {
        replica
            .link
            .next(Operation::Journal, Fault::Delay(Duration::from_millis(50)));
    }
    match tokio::join!(
        one.try_decide(&journal, Decision::step_result(json!(5))),
        two.try_decide(&journal, Decision::NoEffect),
    ) {
        (Ok(()), Err(ErrorKind::Conflict)) => assert_eq!(one.steps().await, "charge: 5"),
        (Err(ErrorKind::Conflict), Ok(())) => assert_eq!(one.steps().await, ""),
        results => panic!("{results:?}"),
    }
}

pub(crate) async fn a_decision_fails_if_a_retry_ran_after_the_journal_was_read(shop: Shop) {
    let replica = shop.with_short_margin().replica();
    replica.fail_at("charge", "a", Plan::ServerError).await;
    let stale = replica.decidable("a").await;
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    replica.decidable("a").await;
    assert_eq!(
        replica.try_decide(&stale, Decision::NoEffect).await,
        Err(ErrorKind::Conflict)
    );
    assert_eq!(replica.steps().await, "charge: in doubt");
}

pub(crate) async fn a_version_does_not_fit_the_next_journal_of_its_key(shop: Shop) {
    let replica = shop.with_short_margin().replica();
    replica.fail_at("charge", "a", Plan::ServerError).await;
    let stale = replica.decidable("a").await;
    assert_eq!(replica.pay("a").await, "201");
    advance(8 * DAY).await;
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    replica.decidable("a").await;
    assert_eq!(
        replica.try_decide(&stale, Decision::NoEffect).await,
        Err(ErrorKind::Conflict)
    );
}

pub(crate) async fn a_journal_cannot_be_decided_while_its_last_try_can_still_arrive(shop: Shop) {
    let replica = shop.replica();
    for _try in 0..2 {
        replica.fail_at("charge", "a", Plan::ServerError).await;
        advance(Duration::from_secs(80)).await;
        let mut journal = replica.only_journal().await;
        assert_eq!((journal.version, journal.is_running), (None, false));

        // The version is rejected even if an operator copies it from the store.
        let entry = replica.link.get(&journal.id).await.unwrap().unwrap();
        let version = u128::from_be_bytes(*entry.token().as_bytes());
        journal.version = Some(format!("{version:032x}").parse().unwrap());
        assert_eq!(
            replica.try_decide(&journal, Decision::NoEffect).await,
            Err(ErrorKind::Conflict)
        );
        advance(Duration::from_secs(20)).await;
        assert_eq!(replica.only_journal().await.version, journal.version);
    }
}

pub(crate) async fn a_journal_cannot_be_decided_while_a_retry_is_running(shop: Shop) {
    let shop = shop.with_settings(|settings| {
        settings.workflows(|workflows| workflows.call_grace_period(Duration::from_secs(1)))
    });
    shop.replica_with(charge_then_error).pay("a").await;
    let replica = shop.replica_with(async |attempt| {
        attempt.provider.wait_at_gate().await;
        charge_and_ship(attempt).await
    });
    let stale = replica.only_journal().await;
    let payment = replica.pay_until_gate("a").await;
    sleep(Duration::from_mins(1)).await;
    let journal = replica.only_journal().await;
    assert_eq!((journal.version, journal.is_running), (None, true));
    assert_eq!(replica.state("a").await, Some(KeyState::Running));
    assert_eq!(
        replica.try_decide(&stale, close()).await,
        Err(ErrorKind::Conflict)
    );
    shop.provider.open_gate();
    assert_eq!(payment.await.unwrap(), "201");
}

pub(crate) async fn a_journal_can_only_be_closed_without_a_step_in_doubt(shop: Shop) {
    let replica = shop.replica();
    replica.fail_at("ship", "a", Plan::ServerError).await;
    advance(DAY).await;
    let journal = replica.only_journal().await;
    assert_eq!(
        replica.try_decide(&journal, close()).await,
        Err(ErrorKind::InvalidArgument)
    );
    replica.decide("a", Decision::NoEffect).await;
    replica.decide("a", close()).await;
    advance(6 * DAY).await;
    assert_eq!(replica.pay("a").await, "410 replay");
}

pub(crate) async fn no_retry_ships_after_an_operator_has_closed_the_journal(shop: Shop) {
    shop.replica_with(charge_then_error).pay("a").await;
    let replica = shop.replica();
    replica.decide("a", close()).await;
    let reply = send(&replica.app, from_user(CUSTOMER, "a")).await;
    reply.assert_replayed(410);
    assert_eq!(reply.text(), r#""cancelled""#);
    assert_eq!(reply.headers["content-type"], "application/json");
    assert_eq!(replica.journals().await, []);
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn a_decision_whose_reply_was_lost_has_succeeded(shop: Shop) {
    let replica = shop.with_short_margin().replica();
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    replica.link.next(Operation::Journal, Fault::LoseReply);
    replica.decide("a", Decision::step_result(json!(5))).await;
    replica.link.next(Operation::Complete, Fault::LoseReply);
    replica.decide("a", close()).await;
    assert_eq!(replica.pay("a").await, "410 replay");
}
