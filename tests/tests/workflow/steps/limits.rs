//! The limits of one journal, of the open journals of a caller, and of the memory store.

use std::{io, time::Duration};

use axum::{Extension, Router, routing::post};
use idempotent_runtime::{
    Caller, MemoryStore, idempotent,
    operator::{KeyState, ParkReason, StepOutcome},
    store::WhenFull,
};
use idempotent_tests::{
    http::send,
    log::Log,
    provider::{DAY, KEYS, Plan},
    shop::{
        Shop, from_user, payment,
        script::{Attempt, Outcome},
        summary,
    },
};
use tokio::time::{advance, sleep};

use super::{
    scripts::{charge_then_error, pay_for_cart},
    unknown_outcomes::charge_with_unknown_outcome,
};

fn with_limit_of_two(shop: &Shop) -> Shop {
    shop.with_settings(|settings| {
        settings.workflows(|workflows| workflows.max_open_journals_per_caller(2))
    })
}

pub(crate) async fn the_limit_stops_only_new_journals_of_the_same_caller(shop: Shop) {
    let shop = with_limit_of_two(&shop);
    let replica = shop.replica();
    let pay = |user, key| replica.pay_as(user, key);
    for key in ["a", "b"] {
        shop.provider.next("charge", Plan::ServerError);
        assert_eq!(pay("ann", key).await, "502 workflow-failed");
    }
    assert_eq!(pay("ann", "c").await, "429 too-many-unfinished");
    assert_eq!(shop.provider.calls("charge"), 2);
    assert_eq!(pay("bob", "c").await, "201");
    for key in ["a", "c", "d", "e"] {
        assert_eq!(pay("ann", key).await, "201");
        assert_eq!(pay("ann", key).await, "201 replay");
    }
}

pub(crate) async fn the_limit_does_not_apply_to_a_shared_scope(shop: Shop) {
    let replica = with_limit_of_two(&shop)
        .with_caller(Caller::shared())
        .replica_with(charge_then_error);
    for key in ["a", "b", "c", "d"] {
        let reply = send(&replica.app, payment(key)).await;
        assert_eq!(summary(&reply), "502 workflow-failed");
    }
}

pub(crate) async fn the_limit_counts_running_workflows_and_stops_no_plain_request(shop: Shop) {
    let shop = with_limit_of_two(&shop);
    let replica = shop.replica_with(async |mut attempt| {
        attempt.provider.wait_at_gate().await;
        attempt.call("charge").await?;
        Err("the warehouse is down".into())
    });
    let runs = ["a", "b"].map(|key| tokio::spawn(replica.pay_as("ann", key)));
    shop.provider.wait_for_arrivals(2).await;
    let third = || replica.pay_as("ann", "c");
    assert_eq!(third().await, "429 too-many-unfinished");
    shop.provider.open_gate();
    for run in runs {
        assert_eq!(run.await.unwrap(), "502 workflow-failed");
    }
    assert_eq!(third().await, "429 too-many-unfinished");

    let plain = Router::new().route("/checkout", post(charge_with_unknown_outcome));
    let plain = plain.layer(Extension(shop.provider.clone()));
    let plain = plain.layer(Extension(replica.runtime.clone()));
    send(&plain, from_user("ann", "c")).await.assert_fresh(201);
}

async fn in_300_instalments(mut attempt: Attempt<'_>) -> Outcome {
    for _ in 0..300 {
        attempt.call("instalment").await?;
    }
    Ok(201)
}

pub(crate) async fn a_long_loop_is_parked_until_the_limit_of_steps_is_raised(shop: Shop) {
    let replica = shop.replica_with(in_300_instalments);
    let calls = || shop.provider.calls("instalment");
    assert_eq!(replica.pay("a").await, "409 workflow-parked");
    let journal = replica.only_journal().await;
    assert_eq!((journal.steps.len(), calls()), (64, 64));
    assert_eq!(journal.step_in_doubt(), None);
    let workflow = journal.workflow.unwrap();
    assert_eq!(workflow.parked, Some(ParkReason::JournalFull));
    let error = workflow.last_error.unwrap();
    assert!(error.contains("`max_journal_steps`"), "{error}");

    replica.runtime.operator().resume(journal.id).await.unwrap();
    assert_eq!(replica.pay("a").await, "409 workflow-parked");
    let raised = shop
        .with_settings(|settings| settings.workflows(|workflows| workflows.max_journal_steps(300)));
    let raised = raised.replica_with(in_300_instalments);
    assert_eq!(raised.pay("a").await, "409 workflow-parked");
    assert_eq!(calls(), 64);
    raised.runtime.operator().resume(journal.id).await.unwrap();
    assert_eq!(raised.pay("a").await, "201");
    assert_eq!(calls(), 300);
}

async fn with_large_receipt(mut attempt: Attempt<'_>) -> Outcome {
    let provider = attempt.provider;
    let charge = |key| async move {
        provider.charge(Some(key)).await?;
        io::Result::Ok("x".repeat(10_000))
    };
    attempt.steps.call("charge", &5, KEYS, charge).await?;
    attempt.call("ship").await?;
    Ok(201)
}

pub(crate) async fn the_limit_of_bytes_stops_the_next_step_and_never_a_result(shop: Shop) {
    let small = shop.with_settings(|settings| {
        settings.workflows(|workflows| workflows.max_journal_bytes(8192))
    });
    let small = small.replica_with(with_large_receipt);
    assert_eq!(small.pay("a").await, "409 workflow-parked");
    let id = small.only_journal().await.id;
    let journal = small.runtime.operator().journal(id).await.unwrap().unwrap();
    let [charge] = journal.steps.try_into().unwrap();
    assert_eq!(
        charge.outcome,
        StepOutcome::Result(format!("\"{}\"", "x".repeat(10_000)))
    );
    let workflow = journal.workflow.unwrap();
    assert_eq!(workflow.parked, Some(ParkReason::JournalFull));
    let error = workflow.last_error.unwrap();
    assert!(error.contains("`max_journal_bytes`"), "{error}");
    assert_eq!(shop.provider.all_effects(), "charge 5");

    let raised = shop.replica_with(with_large_receipt);
    raised.runtime.operator().resume(journal.id).await.unwrap();
    assert_eq!(raised.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

pub(crate) async fn a_journal_that_is_full_before_its_first_effect_frees_the_key(shop: Shop) {
    let small = shop
        .with_settings(|settings| settings.workflows(|workflows| workflows.max_journal_steps(1)));
    let (log, _guard) = Log::begin();
    assert_eq!(
        small.replica_with(pay_for_cart).pay("a").await,
        "500 misconfigured"
    );
    assert_eq!(log.with("raise `max_journal_steps`").len(), 1);
    assert_eq!(shop.replica().pay_with("a", 9).await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 9, ship 9");
}

pub(crate) async fn a_lower_limit_does_not_stop_the_steps_that_are_recorded(shop: Shop) {
    shop.replica().fail_at("ship", "a", Plan::LoseReply).await;
    let shop = shop
        .with_settings(|settings| settings.workflows(|workflows| workflows.max_journal_steps(1)));
    assert_eq!(shop.replica().pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

pub(crate) async fn huge_subjects_references_and_errors_do_not_break_the_list(shop: Shop) {
    // These characters grow in JSON, or must not be cut in the middle.
    fn huge() -> String {
        "\0é\"🦀".repeat(100_000)
    }

    let replica = shop.replica_with(async |mut attempt| {
        attempt.steps.set_reference(huge());
        attempt.call("charge").await?;
        Err(huge().into())
    });
    // Just below the limit for a subject.
    let subject: String = huge().chars().take(30_000).collect();
    assert_eq!(replica.pay_as(&subject, "a").await, "502 workflow-failed");
    let journal = replica.only_journal().await;
    let cut: String = huge().chars().take(255).chain(['…']).collect();
    assert_eq!(journal.label.subject.unwrap(), cut);
    assert_eq!(journal.label.reference.unwrap(), cut);
    assert!(journal.workflow.unwrap().last_error.unwrap().len() < 10_000);
    assert_eq!(shop.replica().pay_as(&subject, "a").await, "201");
}

#[tokio::test(start_paused = true)]
async fn large_responses_evict_neither_journals_nor_their_records() {
    #[idempotent]
    async fn export() -> Vec<u8> {
        vec![0; 3000]
    }

    let store = MemoryStore::new().when_full(WhenFull::Evict);
    let shop = Shop::on(store.try_max_bytes(256 * 4096).unwrap());
    let replica = shop.replica();
    assert_eq!(replica.pay("closed").await, "201");
    replica.fail_at("charge", "a", Plan::LoseReply).await;

    let exports = shop.with_route(post(export)).replica();
    // The first export runs again at the end, because its record was evicted.
    for number in (0..360).chain([0]) {
        advance(Duration::from_secs(1)).await;
        assert_eq!(exports.pay(&number.to_string()).await, "200");
    }
    assert_eq!(replica.pay("closed").await, "201 replay");
    assert_eq!(replica.state("a").await, Some(KeyState::Unfinished));
}

#[tokio::test(start_paused = true)]
async fn a_full_memory_store_rejects_only_new_journals() {
    let shop = Shop::on(MemoryStore::new().try_max_bytes(32 << 10).unwrap());
    let replica = shop.replica();
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    let mut accepted = 0;
    while replica.pay(&accepted.to_string()).await == "201" {
        accepted += 1;
        assert!(accepted < 1000, "the store has no limit");
    }
    assert_eq!(replica.pay("new").await, "503 store-unavailable");
    assert_eq!(shop.provider.calls("charge"), accepted + 1);
    assert_eq!(replica.pay("0").await, "201 replay");

    let without_steps = shop.with_route(post(charge_with_unknown_outcome)).replica();
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(without_steps.pay("unknown").await, "504 unfinished");
    assert_eq!(without_steps.pay("unknown").await, "409 outcome-unknown");
    assert_eq!(replica.pay("a").await, "201");

    advance(7 * DAY).await;
    // The next purge removes the expired records.
    sleep(Duration::from_mins(2)).await;
    assert_eq!(replica.pay("new").await, "201");
}
