//! A journal meets a replica with another version of the service.

use std::{convert::Infallible, time::Duration};

use idempotent_runtime::{
    store::{Entry, Store as _},
    testing::LeasedStore,
};
use idempotent_tests::{
    log::Log,
    provider::Plan,
    shop::{
        Shop, ShopVersion,
        checkout::{CHARGED, CHARGED_AND_SHIPPED, COUPON, NOT_PAID, SHIPPED, ship_or_refund},
        let_workers_run,
        pending::wait_and_ship,
        script::{Attempt, Outcome},
        waiting::{HOUR, SECOND, WORKER_INTERVAL},
    },
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep};

async fn with_fraud_check(mut attempt: Attempt<'_>) -> Outcome {
    attempt.call("check-fraud").await?;
    ship_or_refund(attempt).await
}

#[tokio::test(start_paused = true)]
async fn a_new_version_with_a_further_step_and_field_finishes_the_payment() {
    let shop = Shop::leased();
    shop.crash_at("charge", "a").await;

    let new = shop
        .with_version(ShopVersion::Coupons)
        .with_script(async |mut attempt| {
            let steps = &mut *attempt.steps;
            let status = ship_or_refund(Attempt { steps, ..attempt }).await?;
            attempt.call("send-receipt").await?;
            Ok(status)
        });
    assert_eq!(new.worker().finished("a").await, SHIPPED);
    assert_eq!(
        shop.provider.effects("a"),
        "charge 5, ship 5, send-receipt 5"
    );
}

#[tokio::test(start_paused = true)]
async fn a_version_that_inserts_a_step_has_no_effect_until_the_rollback() {
    let shop = Shop::leased();
    shop.crash_at("charge", "a").await;

    let new = shop.with_script(with_fraud_check).worker();
    let error = new.failed_with("a", "check-fraud").await;
    assert!(error.contains("charge"), "{error}");
    assert_eq!(new.pay("a").await, "409 steps-diverged");
    sleep(Duration::from_mins(1)).await;
    assert_eq!(shop.provider.effects("a"), CHARGED);
    drop(new);

    assert_eq!(shop.worker().finished("a").await, SHIPPED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn a_version_that_declines_before_a_recorded_charge_gives_no_final_response() {
    let shop = Shop::leased();
    shop.front().fail_at("ship", "a", Plan::ServerError).await;

    let old = shop.with_script(async |_| Ok(NOT_PAID));
    let old = old.worker();
    let_workers_run().await;
    assert_eq!(old.pay("a").await, "409 steps-diverged");
    drop(old);

    assert_eq!(shop.worker().finished("a").await, SHIPPED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
}

pub(crate) async fn a_replica_that_does_not_know_the_workflow_writes_nothing(shop: Shop) {
    let front = shop.front();
    let id = front.fail_at("ship", "a", Plan::RefuseConnection).await;
    let stored = async || match front.link.get(&id).await.unwrap() {
        Some(Entry::Journal(journal)) => (journal.version, journal.written_at),
        other => panic!("{other:?} is no journal"),
    };
    let before = stored().await;

    let others = [ShopVersion::OnlyTopUps, ShopVersion::NoWorkflows];
    let others = others.map(|version| shop.with_version(version).worker());
    let_workers_run().await;
    for other in &others {
        assert_eq!(other.pay("a").await, "503 workflow-unavailable");
    }
    assert_eq!(stored().await, before);
    assert_eq!(shop.handler_runs(), 1);

    let _worker = shop.worker();
    assert_eq!(front.finished("a").await, SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_input_waits_for_a_version_that_can_read_it() {
    let (log, _guard) = Log::begin();
    let old = Shop::leased();
    let new = old.with_version(ShopVersion::Coupons);
    new.front().fail_at("ship", "a", Plan::ServerError).await;

    let replica = old.worker();
    sleep(Duration::from_mins(1)).await;
    assert_eq!(replica.pay("a").await, "503 workflow-unavailable");
    assert_eq!(replica.status("a").await.parked, None);
    assert_eq!(old.provider.calls("start"), 1);
    assert_eq!(replica.journal_writes(), 0);
    assert_ne!(log.with("cannot read its input"), [""; 0]);
    assert_eq!(log.with(COUPON), [""; 0]);
    drop(replica);

    assert_eq!(new.worker().finished("a").await, SHIPPED);
    assert_eq!(old.provider.effects("a"), CHARGED_AND_SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn an_old_replica_that_gets_the_webhook_neither_ends_nor_delays_a_workflow_with_a_new_name() {
    let old = Shop::paused().with_script(wait_and_ship);
    let new = old
        .with_version(ShopVersion::OnlyTopUps)
        .with_script(async |mut attempt| {
            let steps = &mut *attempt.steps;
            let status = wait_and_ship(Attempt { steps, ..attempt }).await?;
            attempt.call("send-receipt").await?;
            Ok(status)
        });
    let (old_replica, new_replica) = (old.worker(), new.worker());
    let id = new_replica.begin("a").await;
    sleep(HOUR).await;
    old.provider.customer("pay", "a").await;
    old_replica.wake(&id).await;
    sleep(WORKER_INTERVAL + SECOND).await;
    assert_eq!(old.provider.history("a"), "pay, ship, send-receipt");
}

#[tokio::test(start_paused = true)]
async fn a_result_with_an_unknown_field_has_a_backoff_after_a_rollback() {
    #[derive(Serialize, Deserialize)]
    struct Rate {
        percent: u32,
    }

    let (log, _guard) = Log::begin();
    let new = Shop::paused().with_script(async |attempt| {
        let read = async || Ok::<_, Infallible>(json!({"percent": 19, "country": "DE"}));
        attempt.steps.value("rate", &(), read).await?;
        wait_and_ship(attempt).await
    });
    let old = new.with_script(async |attempt| {
        let read = async || Ok::<_, Infallible>(Rate { percent: 19 });
        attempt.steps.value("rate", &(), read).await?;
        wait_and_ship(attempt).await
    });
    new.front().begin("a").await;
    let replica = old.worker();
    sleep(HOUR).await;
    // Nine attempts until the backoff is five minutes, and then at most two in that time.
    let attempts = log
        .with("a field that this version of the service does not know")
        .len();
    assert!((12..=33).contains(&attempts), "{attempts}");
    assert_eq!(replica.journal_writes(), 2 * attempts);
    drop(replica);

    new.provider.customer("pay", "a").await;
    let replica = new.worker();
    replica.webhook("a").await;
    assert_eq!(replica.finished("a").await, SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn a_result_of_another_type_is_not_quoted_in_the_log_or_in_the_last_error() {
    let (log, _guard) = Log::begin();
    let old = Shop::paused().with_script(async |attempt| {
        let read = async || Ok::<_, Infallible>("ch_4242".to_owned());
        attempt.steps.value("charge-id", &(), read).await?;
        wait_and_ship(attempt).await
    });
    let new = old.with_script(async |attempt| {
        let read = async || Ok::<_, Infallible>(4242_u64);
        attempt.steps.value("charge-id", &(), read).await?;
        wait_and_ship(attempt).await
    });
    old.front().begin("a").await;

    let replica = new.worker();
    sleep(HOUR).await;
    let last_error = replica.failed_with("a", "cannot be read back").await;
    assert!(!last_error.contains("ch_4242"), "{last_error}");
    assert_ne!(log.with("cannot be read back"), [""; 0]);
    assert_eq!(log.with("ch_4242"), [""; 0]);
}

/// The worker lists 1,000 due journals at a time.
const MORE_THAN_A_PAGE: usize = 1010;

/// Abandons one more payment, which a new worker must finish within one interval.
async fn assert_nothing_is_held_up(shop: &Shop) {
    let interval = Duration::from_secs(5);
    let front = shop.front();
    let_workers_run().await;
    front.fail_at("ship", "healthy", Plan::LoseReply).await;
    let_workers_run().await;

    let started = Instant::now();
    let _worker = shop
        .with_settings(|settings| {
            settings.workflows(|workflows| workflows.worker_interval(interval))
        })
        .worker();
    assert_eq!(front.finished("healthy").await, SHIPPED);
    assert!(started.elapsed() < 2 * interval, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn unreadable_inputs_and_unknown_workflows_hold_up_no_other_journal() {
    for version in [ShopVersion::Coupons, ShopVersion::OnlyTopUps] {
        let shop = Shop::leased();
        shop.with_version(version)
            .front()
            .abandon("new-", MORE_THAN_A_PAGE)
            .await;
        assert_nothing_is_held_up(&shop).await;
    }
}

#[tokio::test(start_paused = true)]
async fn journals_in_an_unknown_format_hold_up_no_other_journal() {
    let store = LeasedStore::new();
    let shop = Shop::on(store.clone());
    let front = shop.front();
    for order in front.abandon("new-", MORE_THAN_A_PAGE).await {
        let id = front.id(&order).await;
        let mut entry = store.get(&id).await.unwrap().unwrap();
        let Entry::Journal(journal) = &mut entry else {
            panic!("{entry:?} is no journal");
        };
        journal.content = "a format of the future".into();
        let journals = store.journals().unwrap();
        let swap = journals.swap(&id, entry.version(), Some(entry), Duration::MAX);
        swap.await.unwrap();
    }
    assert_nothing_is_held_up(&shop).await;
    assert_eq!(shop.provider.calls("ship"), MORE_THAN_A_PAGE + 2);
}

/// The runbook's way out of a divergence.
#[tokio::test(start_paused = true)]
async fn one_replica_of_each_version_finishes_the_journals_of_both() {
    let old = Shop::leased();
    let new = old.with_script(async |attempt| {
        ship_or_refund(Attempt {
            amount: 6,
            ..attempt
        })
        .await
    });
    let old_orders = old.front().abandon("old-", 5).await;
    let new_orders = new.front().abandon("new-", 5).await;

    let rolled_back = old.worker();
    rolled_back.failed_with("new-0", "run both versions").await;
    sleep(Duration::from_millis(50)).await;
    let _kept = new.worker();
    for (orders, effects) in [
        (old_orders, CHARGED_AND_SHIPPED),
        (new_orders, "charge 6, ship 6"),
    ] {
        for order in orders {
            assert_eq!(rolled_back.finished(&order).await, SHIPPED);
            assert_eq!(old.provider.effects(&order), effects);
        }
    }
}
