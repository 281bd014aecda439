//! Full refunds after a refusal of the warehouse, and partial refunds by customer service.

use std::time::Duration;

use idempotent_runtime::operator::Decision;
use idempotent_tests::wait::eventually;
use serde_json::Value;
use tokio::time::sleep;

use crate::{
    shop::{A_DAY_LATE, PATIENT, Shop, WEBHOOKS_ONLY},
    world::{
        Call::{FullRefund, ListRefunds, PartialRefund, Ship},
        Fault::{
            FailedRefund, Held, LostAnswer, PendingRefund, Rejected, Stored500WithEffect,
            Stored500WithoutEffect, Stored503WithEffect,
        },
        Method,
    },
};

#[tokio::test]
async fn an_order_that_the_warehouse_refuses_is_refunded_once_after_each_fault() {
    let shop = Shop::start(PATIENT).await;
    assert_eq!(shop.buy("vase", Method::Card).await.0, 410);
    assert_eq!(shop.world.faults.arrived(ListRefunds), 0);
    for faults in [
        &[(FullRefund, Stored500WithEffect)][..],
        &[(FullRefund, Stored500WithoutEffect); 2],
        &[
            (FullRefund, Stored500WithEffect),
            (ListRefunds, Rejected(429)),
        ],
        &[(FullRefund, Stored503WithEffect)],
        &[
            (FullRefund, LostAnswer),
            (ListRefunds, Rejected(503)),
            (FullRefund, Rejected(400)),
        ],
        &[(FullRefund, Rejected(400))],
    ] {
        shop.world.faults.plan(faults);
        let (_, order) = shop.buy("vase", Method::Card).await;
        shop.until(order, "refunded").await;
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn an_order_is_refunded_only_when_its_pending_refund_has_succeeded() {
    let shop = Shop::start(PATIENT).await;
    shop.world.faults.plan(&[(FullRefund, PendingRefund)]);
    let (status, order) = shop.buy("vase", Method::Card).await;
    assert_eq!(status, 202);
    assert_eq!(shop.order(order).await["state"], "paid");
    shop.world.end_pending_refund("succeeded");
    shop.until(order, "refunded").await;
    assert_eq!(shop.world.faults.arrived(FullRefund), 1);
}

#[tokio::test]
async fn a_pending_refund_that_fails_is_an_error_until_a_person_refunds() {
    let shop = Shop::start(PATIENT).await;
    shop.world.faults.plan(&[(FullRefund, PendingRefund)]);
    let (_, order) = shop.buy("vase", Method::Card).await;
    shop.world.end_pending_refund("failed");
    until_refund_has_failed(&shop).await;
    assert_eq!(shop.order(order).await["state"], "paid");

    let form = format!("payment_intent={}&amount=3000", shop.intent(order).await);
    shop.world.emulator.create("/v1/refunds", &form).await;
    shop.until(order, "refunded").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_refund_that_is_pending_for_too_long_is_an_error() {
    for call in [FullRefund, PartialRefund] {
        let shop = Shop::start(PATIENT).await;
        let faults = &shop.world.faults;
        faults.plan(&[(call, PendingRefund)]);
        if call == FullRefund {
            assert_eq!(shop.buy("vase", Method::Card).await.0, 202);
        } else {
            let (_, order) = shop.buy("tea", Method::Card).await;
            assert_eq!(shop.refund(order, 100, "k").await, 202);
        }
        let last_error = async || {
            let journal = shop.open_journals().await.remove(0);
            journal.workflow.unwrap().last_error
        };
        assert_eq!(last_error().await, None, "{call:?}");

        // A running check can overwrite the change, so each round repeats it.
        let is_overdue = async || {
            make_waits_late(&shop).await;
            (last_error().await).is_some_and(|error| error.contains("overdue"))
        };
        eventually("the last error names the overdue refund", is_overdue).await;
    }
}

/// A test cannot wait for three weeks, so this shortens the time that the journals have stored.
async fn make_waits_late(shop: &Shop) {
    let sql = r#"UPDATE idempotency_records SET journal = convert_to(
            regexp_replace(convert_from(journal, 'UTF8'), '"late_after_ms":\d+', '"late_after_ms":1', 'g'),
            'UTF8'
        ) WHERE journal_state = 'waiting'"#;
    sqlx::query(sql).execute(&shop.pool).await.unwrap();
}

async fn until_refund_has_failed(shop: &Shop) {
    let says_why = async || {
        let workflow = shop.open_journals().await.remove(0).workflow.unwrap();
        (workflow.last_error).is_some_and(|error| error.contains("the refund has failed"))
    };
    eventually("the last error names the failed refund", says_why).await;
}

#[tokio::test]
async fn a_failed_refund_that_a_person_must_make_is_not_sent_again_a_day_later() {
    let shop = Shop::start(A_DAY_LATE).await;
    let faults = &shop.world.faults;
    faults.plan(&[(FullRefund, FailedRefund)]);
    assert_eq!(shop.buy("vase", Method::Card).await.0, 202);
    eventually("another attempt", async || faults.arrived(ListRefunds) >= 2).await;
    let refunds = shop.world.emulator.list("/v1/refunds").await;
    assert!(refunds.is_empty(), "a second refund: {refunds:?}");
}

#[tokio::test]
async fn a_refund_that_fails_after_a_500_is_not_sent_again_and_the_operator_reads_why() {
    let shop = Shop::start(PATIENT).await;
    let faults = &shop.world.faults;
    faults.plan(&[
        (FullRefund, Stored500WithoutEffect),
        (FullRefund, FailedRefund),
    ]);
    assert_eq!(shop.buy("vase", Method::Card).await.0, 202);
    eventually("two more attempts", async || {
        faults.arrived(ListRefunds) >= 3
    })
    .await;
    until_refund_has_failed(&shop).await;
    let refunds = shop.world.emulator.list("/v1/refunds").await;
    assert!(refunds.is_empty(), "a second refund: {refunds:?}");
}

#[tokio::test]
async fn a_refund_that_outlives_its_replica_happens_once() {
    let shop = Shop::start(PATIENT).await;
    let world = &shop.world;
    world.faults.plan(&[(FullRefund, Held)]);
    let form = shop.form("vase", Method::Card).await;
    let checkout = tokio::spawn(shop.post("ada", "/orders", "k").json(&form).send());
    eventually("a refund", async || world.faults.planned().is_empty()).await;
    shop.kill_replica(0).await;
    checkout.await.unwrap().unwrap_err();

    shop.start_replica().await;
    eventually("a 409 for the repeat", async || world.conflicts() > 0).await;
    assert_eq!(shop.order(1).await["state"], "paid");
    world.faults.unblock();
    shop.until(1, "refunded").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn an_order_that_the_warehouse_rejects_as_invalid_is_refunded() {
    let shop = Shop::start(PATIENT).await;
    shop.world.faults.plan(&[(Ship, Rejected(400))]);
    assert_eq!(shop.buy("tea", Method::Card).await.0, 410);
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn an_error_of_the_warehouse_refunds_nothing() {
    let shop = Shop::start(PATIENT).await;
    (shop.world.faults).plan(&[(Ship, Rejected(503)), (Ship, LostAnswer)]);
    let (status, order) = shop.buy("tea", Method::Card).await;
    assert_eq!(status, 502);
    shop.until(order, "shipped").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn partial_refunds_happen_once_and_stay_within_the_price_of_a_shipped_order() {
    let shop = Shop::start(PATIENT).await;
    let (_, order) = shop.buy("tea", Method::Card).await;
    let (_, unpaid) = shop.buy("tea", Method::DeclinedCard).await;
    for (order, cents, key, status) in [
        (order, 200, "first", 201),
        (order, 200, "first", 201),
        (order, 301, "too-much", 422),
        (order, 0, "nothing", 422),
        (order, -1, "negative", 422),
        (unpaid, 100, "unpaid", 422),
    ] {
        assert_eq!(shop.refund(order, cents, key).await, status, "{key}");
    }
    let both = tokio::join!(shop.refund(order, 250, "a"), shop.refund(order, 250, "b"));
    assert!(matches!(both, (201, 422) | (422, 201)), "{both:?}");
    assert_eq!(shop.order(order).await["refunded_cents"], 450);
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_partial_refund_that_had_its_effect_ends_without_an_operator() {
    let shop = Shop::start(PATIENT).await;
    let (_, order) = shop.buy("tea", Method::Card).await;
    let mut refunded = 0;
    for faults in [
        &[(PartialRefund, Stored500WithEffect)][..],
        &[
            (PartialRefund, Stored500WithEffect),
            (ListRefunds, Rejected(429)),
        ],
        &[
            (PartialRefund, LostAnswer),
            (ListRefunds, Rejected(401)),
            (PartialRefund, Rejected(400)),
        ],
        &[401, 409, 429, 500, 503].map(|status| (PartialRefund, Rejected(status))),
    ] {
        shop.world.faults.plan(faults);
        refunded += 100;
        shop.refund(order, 100, &refunded.to_string()).await;
        let has_ended = async || shop.order(order).await["refunded_cents"] == refunded;
        eventually("the refund ends", has_ended).await;
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn pending_partial_refunds_are_recorded_when_they_succeed_and_do_not_block_their_agent() {
    let shop = Shop::start(PATIENT).await;
    let mut order = 0;
    // One more than the limit of open workflows for a caller.
    for key in ["a", "b", "c", "d", "e", "f"] {
        (_, order) = shop.buy("tea", Method::Card).await;
        shop.world.faults.plan(&[(PartialRefund, PendingRefund)]);
        assert_eq!(shop.refund(order, 100, key).await, 202);
    }
    assert_eq!(shop.order(order).await["refunded_cents"], 0);
    shop.world.end_pending_refund("succeeded");
    let has_ended = async || shop.order(order).await["refunded_cents"] == 100;
    eventually("the refund ends", has_ended).await;
    assert_eq!(shop.world.faults.arrived(PartialRefund), 6);
}

#[tokio::test]
async fn a_pending_partial_refund_that_fails_is_an_error_until_an_operator_ends_its_wait() {
    let shop = Shop::start(PATIENT).await;
    let operator = shop.runtime.operator();
    let (_, order) = shop.buy("tea", Method::Card).await;
    // The wait must not take this refund for its own.
    assert_eq!(shop.refund(order, 100, "earlier").await, 201);
    shop.world.faults.plan(&[(PartialRefund, PendingRefund)]);
    assert_eq!(shop.refund(order, 100, "k").await, 202);
    shop.world.end_pending_refund("failed");
    until_refund_has_failed(&shop).await;
    assert_eq!(shop.order(order).await["refunded_cents"], 100);

    let id = shop.open_journals().await.remove(0).id;
    operator.pause(id).await.unwrap();
    let form = format!("payment_intent={}&amount=100", shop.intent(order).await);
    shop.world.emulator.create("/v1/refunds", &form).await;
    // A check that was running at the pause can still change the version.
    let is_decided = async || {
        let version = operator.journal(id).await.unwrap().unwrap().version;
        let Some(version) = version else { return false };
        operator
            .decide(id, version, Decision::step_result(Value::Null))
            .await
            .is_ok()
    };
    eventually("the operator ends the wait", is_decided).await;
    operator.resume(id).await.unwrap();
    let has_ended = async || shop.order(order).await["refunded_cents"] == 200;
    eventually("the refund ends", has_ended).await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_partial_refund_that_cannot_be_found_after_a_500_stays_in_doubt() {
    let shop = Shop::start(WEBHOOKS_ONLY).await;
    let (_, order) = shop.buy("tea", Method::Card).await;
    // The search must not take this refund for the next one.
    assert_eq!(shop.refund(order, 100, "earlier").await, 201);
    let faults = &shop.world.faults;
    faults.plan(&[
        (PartialRefund, Stored500WithoutEffect),
        (ListRefunds, Rejected(429)),
    ]);
    for search in ["fails", "finds nothing"] {
        assert_eq!(shop.refund(order, 100, "k").await, 502, "{search}");
        let journal = shop.open_journals().await.remove(0);
        assert!(journal.step_in_doubt().is_some(), "{search}");
        let error = journal.workflow.unwrap().last_error.unwrap();
        assert!(error.contains("Stripe answered 500"), "{search}: {error}");
    }
    assert_eq!(shop.refund(order, 301, "too-much").await, 422);
    assert_eq!(shop.order(order).await["refunded_cents"], 100);
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn an_operator_ends_a_partial_refund_in_doubt_as_the_readme_says() {
    let shop = Shop::start(PATIENT).await;
    let operator = shop.runtime.operator();
    let (_, order) = shop.buy("tea", Method::Card).await;
    let mut journals = Vec::new();
    for (cents, key) in [(100, "lost"), (20, "booked")] {
        (shop.world.faults).plan(&[(PartialRefund, Stored500WithoutEffect)]);
        assert_eq!(shop.refund(order, cents, key).await, 502);
        let mut open = shop.open_journals().await.into_iter().map(|open| open.id);
        let id = open.find(|id| !journals.contains(id)).unwrap();
        operator.pause(id).await.unwrap();
        journals.push(id);
    }
    let form = format!("payment_intent={}&amount=20", shop.intent(order).await);
    shop.world.emulator.create("/v1/refunds", &form).await;

    let decisions = [Decision::NoEffect, Decision::step_result(Value::Null)];
    for (id, decision) in journals.into_iter().zip(decisions) {
        // A journal has a version once its last call can no longer take effect.
        let version = async || operator.journal(id).await.unwrap().unwrap().version;
        let is_quiet = async || {
            sleep(Duration::from_millis(200)).await;
            version().await.is_some()
        };
        eventually("the call can be decided", is_quiet).await;
        let version = version().await.unwrap();
        operator.decide(id, version, decision).await.unwrap();
        operator.resume(id).await.unwrap();
    }
    let has_ended = async || shop.order(order).await["refunded_cents"] == 120;
    eventually("both refunds end", has_ended).await;
    shop.assert_books_balance().await;
}
