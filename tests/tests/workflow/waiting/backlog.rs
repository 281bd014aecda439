//! A job has started many workflows, and their provider hangs.

use idempotent_runtime::MemoryStore;
use idempotent_tests::{
    provider::{Plan, order},
    shop::{
        Shop, ShopVersion,
        checkout::{TopUp, charge_and_ship},
        pending::wait_and_ship,
        waiting::{MINUTE, SECOND},
    },
};
use serde_json::json;
use tokio::time::{advance, sleep};

#[tokio::test(start_paused = true)]
async fn a_backlog_delays_no_other_workflow_and_a_woken_journal_by_one_call_timeout() {
    let call_timeout = 30 * SECOND;
    let shop = Shop::on(MemoryStore::new())
        .with_defaults()
        .with_settings(|settings| settings.workflows(|it| it.call_timeout(call_timeout)))
        .with_version(ShopVersion::CheckoutsAndTopUps)
        .with_script(async |attempt| {
            if attempt.order.number.starts_with("renewal") {
                charge_and_ship(attempt).await
            } else {
                wait_and_ship(attempt).await
            }
        });
    shop.provider.always("charge", Plan::HangBeforeEffect);
    let replica = shop.worker();
    let top_up: TopUp = serde_json::from_value(json!({"order": order("other")})).unwrap();
    replica.runtime.start("other", top_up).await.unwrap();
    replica.start("same").await;
    sleep(SECOND).await;
    advance(60 * MINUTE).await;
    sleep(10 * SECOND).await;

    for number in 0..2000 {
        replica.start(&format!("renewal-{number}")).await;
    }
    sleep(10 * SECOND).await;
    for id in ["other", "same"] {
        shop.provider.customer("pay", id).await;
        replica.wake(id).await;
    }
    sleep(SECOND).await;
    assert_eq!(shop.provider.history("other"), "pay, ship");
    assert_eq!(shop.provider.history("same"), "pay", "all slots are taken");
    sleep(call_timeout).await;
    assert_eq!(shop.provider.history("same"), "pay, ship");
}

#[tokio::test(start_paused = true)]
async fn the_attempts_of_the_worker_take_no_slots_from_requests() {
    let shop = Shop::on(MemoryStore::new())
        .with_defaults()
        .with_settings(|settings| settings.max_in_flight(4))
        .with_script(async |attempt| charge_and_ship(attempt).await);
    let replica = shop.worker();
    for number in 0..40 {
        let id = format!("renewal-{number}");
        shop.provider
            .next(&format!("charge {id}"), Plan::HangBeforeEffect);
        replica.start(&id).await;
    }
    sleep(SECOND).await;
    assert_eq!(shop.provider.calls("charge"), 40);
    assert_eq!(replica.pay("a").await, "201");
}
