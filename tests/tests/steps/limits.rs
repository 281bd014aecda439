//! The limit of open journals for each caller, and a full memory store.

use std::time::Duration;

use axum::routing::post;
use idempotent_runtime::{Caller, MemoryStore, idempotent, operator::KeyState};
use tokio::time::{advance, sleep};

use crate::{
    provider::{DAY, Plan},
    shop::{Shop, charge_then_404, from_user},
    whole_runs::withholding,
};

fn with_limit_of_two(shop: Shop) -> Shop {
    shop.with_settings(|settings| settings.max_open_journals_per_caller(2))
}

pub(crate) async fn the_limit_stops_only_new_journals_of_the_same_caller(shop: Shop) {
    let shop = with_limit_of_two(shop).with_caller(Caller::subject());
    let replica = shop.replica();
    let pay = |user, key| replica.send(from_user(user, key));
    for key in ["a", "b"] {
        shop.provider.next("charge", Plan::ServerError);
        assert_eq!(pay("ann", key).await, "502 step-failed");
    }
    assert_eq!(pay("ann", "c").await, "429 too-many-unfinished");
    assert_eq!(shop.provider.keys("charge").len(), 2);
    assert_eq!(pay("bob", "c").await, "201");
    for key in ["a", "c", "d", "e"] {
        assert_eq!(pay("ann", key).await, "201");
        assert_eq!(pay("ann", key).await, "201 replay");
    }
}

pub(crate) async fn the_limit_does_not_apply_to_a_shared_scope(shop: Shop) {
    let replica = with_limit_of_two(shop).replica_with(charge_then_404);
    for key in ["a", "b", "c", "d"] {
        assert_eq!(replica.pay_with(key, 5).await, "404 unfinished");
    }
}

pub(crate) async fn the_limit_does_not_stop_the_writing_of_an_unknown_outcome(shop: Shop) {
    let shop = with_limit_of_two(shop).with_caller(Caller::subject());
    let replica = shop.clone().with_route(post(withholding)).replica();
    for key in ["a", "b", "c", "d"] {
        shop.provider.next("charge", Plan::LoseReply);
        assert_eq!(replica.send(from_user("ann", key)).await, "504 unfinished");
    }
    assert_eq!(replica.journals().await.len(), 4);
}

#[tokio::test(start_paused = true)]
async fn large_responses_evict_neither_journals_nor_their_records() {
    #[idempotent]
    async fn export() -> Vec<u8> {
        vec![0; 3000]
    }

    let shop = Shop::on(MemoryStore::new().max_bytes(256 * 4096));
    let replica = shop.replica();
    assert_eq!(replica.pay_with("closed", 5).await, "201");
    replica.fail_at("charge", Plan::LoseReply).await;
    let without_steps = shop.clone().with_route(post(withholding)).replica();
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(without_steps.pay_with("unknown", 5).await, "504 unfinished");

    let exports = shop.with_route(post(export)).replica();
    // The first export runs again at the end, because its record was evicted.
    for number in (0..360).chain([0]) {
        advance(Duration::from_secs(1)).await;
        assert_eq!(exports.pay_with(&number.to_string(), 5).await, "200");
    }
    assert_eq!(replica.pay_with("closed", 5).await, "201 replay");
    assert_eq!(replica.state().await, Some(KeyState::Unfinished));
    assert_eq!(
        without_steps.pay_with("unknown", 5).await,
        "409 outcome-unknown"
    );
}

#[tokio::test(start_paused = true)]
async fn a_full_memory_store_rejects_only_new_journals() {
    let shop = Shop::on(MemoryStore::new().max_bytes(32 << 10));
    let replica = shop.replica();
    replica.fail_at("charge", Plan::LoseReply).await;
    let mut accepted = 0;
    while replica.pay_with(&accepted.to_string(), 5).await == "201" {
        accepted += 1;
        assert!(accepted < 1000, "the store has no limit");
    }
    assert_eq!(replica.pay_with("new", 5).await, "503 store-unavailable");
    assert_eq!(shop.provider.keys("charge").len(), accepted + 1);
    assert_eq!(replica.pay_with("0", 5).await, "201 replay");

    let without_steps = shop.clone().with_route(post(withholding)).replica();
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(without_steps.pay_with("unknown", 5).await, "504 unfinished");
    assert_eq!(
        without_steps.pay_with("unknown", 5).await,
        "409 outcome-unknown"
    );
    assert_eq!(replica.pay().await, "201");

    advance(7 * DAY).await;
    // The next purge removes the expired records.
    sleep(Duration::from_mins(2)).await;
    assert_eq!(replica.pay_with("new", 5).await, "201");
}
