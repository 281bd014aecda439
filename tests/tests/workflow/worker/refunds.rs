//! A payment that is too late or cancelled. Every charge ends in a shipment or in a refund.

use std::time::Duration;

use axum::http::StatusCode;
use idempotent_runtime::{
    ErrorKind,
    operator::{Decision, ParkReason},
    testing::{Fault, Operation},
};
use idempotent_tests::{
    provider::Plan,
    shop::{
        Shop,
        checkout::{
            CHARGE_WITHIN, CHARGED, CHARGED_AND_REFUNDED, CHARGED_AND_SHIPPED, NOT_PAID, REFUNDED,
            SHIP_WITHIN, SHIPPED,
        },
        jump, let_workers_run,
    },
};
use serde_json::json;
use tokio::time::{advance, sleep};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn no_first_charge_follows_a_long_outage() {
    let shop = Shop::leased();
    let replica = shop.worker();
    shop.provider.always("charge", Plan::RefuseConnection);
    assert_eq!(replica.pay("a").await, "502 workflow-failed");
    sleep(CHARGE_WITHIN + SECOND).await;
    shop.provider.always("charge", Plan::Succeed);

    assert_eq!(replica.finished("a").await, NOT_PAID);
    assert_eq!(shop.provider.effects("a"), "");
    let tries = shop.provider.call_times("charge");
    let tried_for = tries[tries.len() - 1] - tries[0];
    assert!(tried_for + 5 * SECOND > CHARGE_WITHIN, "{tried_for:?}");
}

#[tokio::test(start_paused = true)]
async fn after_an_outage_a_charge_is_shipped_in_time_or_refunded() {
    for (outage, status, effects) in [
        (
            SHIP_WITHIN.saturating_sub(10 * SECOND),
            SHIPPED,
            CHARGED_AND_SHIPPED,
        ),
        (SHIP_WITHIN + SECOND, REFUNDED, CHARGED_AND_REFUNDED),
    ] {
        let shop = Shop::leased();
        shop.crash_at("paid", "a").await;
        advance(outage).await;
        assert_eq!(shop.worker().finished("a").await, status);
        assert_eq!(shop.provider.effects("a"), effects);
    }
}

#[tokio::test(start_paused = true)]
async fn a_charge_in_doubt_is_never_skipped() {
    let shop = Shop::leased();
    let front = shop.front();
    front.fail_at("charge", "a", Plan::LoseReply).await;
    // These errors say nothing about the first try.
    shop.provider.always("charge", Plan::RefuseConnection);
    let _worker = shop.worker();
    jump(CHARGE_WITHIN).await;
    jump(SHIP_WITHIN).await;
    assert!(shop.provider.calls("charge") > 2);
    assert!(front.journal("a").await.step_in_doubt().is_some());

    shop.provider.always("charge", Plan::Succeed);
    assert_eq!(front.finished("a").await, REFUNDED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_REFUNDED);
}

#[tokio::test(start_paused = true)]
async fn a_late_charge_is_skipped_after_the_decision_no_effect() {
    let shop = Shop::leased();
    let front = shop.front();
    front.fail_at("charge", "a", Plan::ServerError).await;
    advance(CHARGE_WITHIN + SECOND).await;
    front.decide("a", Decision::NoEffect).await;

    assert_eq!(shop.worker().finished("a").await, NOT_PAID);
    assert_eq!(shop.provider.calls("charge"), 1);
}

pub(crate) async fn a_cancel_skips_a_charge_and_refunds_a_paid_order(shop: Shop) {
    let front = shop.front();
    for (order, step) in [("unpaid", "charge"), ("paid", "ship")] {
        let id = front.fail_at(step, order, Plan::RefuseConnection).await;
        front.runtime.operator().cancel(id).await.unwrap();
        assert!(front.status(order).await.is_cancelled);
    }

    let _worker = shop.worker();
    assert_eq!(front.finished("unpaid").await, NOT_PAID);
    assert_eq!(shop.provider.effects("unpaid"), "");
    assert_eq!(front.finished("paid").await, REFUNDED);
    assert_eq!(shop.provider.effects("paid"), CHARGED_AND_REFUNDED);
}

pub(crate) async fn a_cancel_during_the_charge_ends_in_a_refund(shop: Shop) {
    let (front, operator) = (shop.front(), shop.front());
    let payment = front.pay_until("charge", "a", Plan::WaitAtGate).await;
    operator
        .runtime
        .operator()
        .cancel(front.id("a").await)
        .await
        .unwrap();
    assert!(operator.journal("a").await.is_running);
    shop.provider.open_gate();

    assert_eq!(payment.await.unwrap(), "200");
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_REFUNDED);
    assert_eq!(shop.provider.calls("charge"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_cancel_survives_the_renewals_of_a_running_attempt() {
    for operation in ["charge", "paid"] {
        let shop = Shop::leased();
        let (front, _worker) = (shop.front(), shop.worker());
        let payment = front.pay_until(operation, "a", Plan::WaitAtGate).await;
        let id = front.id("a").await;
        shop.front().runtime.operator().cancel(id).await.unwrap();
        sleep(20 * SECOND).await;
        shop.provider.open_gate();

        assert_eq!(payment.await.unwrap(), "200", "{operation}");
        assert_eq!(shop.provider.effects("a"), CHARGED_AND_REFUNDED);
        assert_eq!(shop.provider.calls("start"), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancel_that_races_a_takeover_is_not_lost() {
    const WRITE_TIME: Duration = Duration::from_millis(20);
    let mut statuses = Vec::new();
    for delay in (0..130).step_by(3).map(Duration::from_millis) {
        let shop = Shop::leased();
        let operator = shop.front();
        let id = operator
            .fail_at("charge", "a", Plan::RefuseConnection)
            .await;
        let_workers_run().await;
        let worker = shop.worker();
        for (replica, time) in [(&worker, WRITE_TIME), (&operator, WRITE_TIME / 3)] {
            replica.link.always(Operation::Journal, Fault::Delay(time));
        }
        worker
            .link
            .always(Operation::Complete, Fault::Delay(SECOND / 2));
        sleep(delay).await;

        operator.runtime.operator().cancel(id).await.unwrap();
        let calls = || ["charge", "ship"].map(|name| shop.provider.calls(name));
        let calls_before = calls();
        let status = operator.finished("a").await;
        assert_eq!(calls(), calls_before, "{delay:?}");
        let effects = match status {
            NOT_PAID => "",
            REFUNDED => CHARGED_AND_REFUNDED,
            _ => CHARGED_AND_SHIPPED,
        };
        assert_eq!(shop.provider.effects("a"), effects, "{delay:?}");
        statuses.push(status);
    }
    statuses.dedup();
    assert_eq!(statuses, [NOT_PAID, REFUNDED, SHIPPED]);
}

pub(crate) async fn a_cancel_parks_a_charge_in_doubt_until_a_decision(shop: Shop) {
    let shop = shop.with_short_margin();
    let front = shop.front();
    let id = front.fail_at("charge", "a", Plan::LoseReply).await;
    front.runtime.operator().cancel(id).await.unwrap();

    let _worker = shop.worker();
    assert_eq!(front.parked("a").await, ParkReason::NeedsDecision);
    assert_eq!(front.pay("a").await, "409 outcome-unknown");
    assert_eq!(shop.provider.calls("charge"), 1);

    front.decide("a", Decision::step_result(json!(5))).await;
    assert_eq!(front.finished("a").await, REFUNDED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_REFUNDED);
}

#[tokio::test(start_paused = true)]
async fn a_cancel_stays_set_after_a_pause_and_a_resume() {
    let shop = Shop::leased();
    let front = shop.front();
    let id = front.fail_at("ship", "a", Plan::RefuseConnection).await;
    front.runtime.operator().pause(id).await.unwrap();
    front.runtime.operator().cancel(id).await.unwrap();
    front.runtime.operator().cancel(id).await.unwrap();
    let _worker = shop.worker();
    let_workers_run().await;
    assert_eq!(shop.provider.effects("a"), CHARGED);

    front.runtime.operator().resume(id).await.unwrap();
    assert_eq!(front.finished("a").await, REFUNDED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_REFUNDED);
}

#[tokio::test(start_paused = true)]
async fn an_order_that_ships_is_never_refunded() {
    let shop = Shop::leased().with_short_margin();
    let front = shop.front();
    let running = front.pay_until("ship", "running", Plan::WaitAtGate).await;
    front
        .runtime
        .operator()
        .cancel(front.id("running").await)
        .await
        .unwrap();
    shop.provider.open_gate();
    assert_eq!(running.await.unwrap(), "201");

    front.fail_at("ship", "late", Plan::LoseReply).await;
    let id = front.fail_at("ship", "cancelled", Plan::LoseReply).await;
    front.runtime.operator().cancel(id).await.unwrap();
    advance(2 * SHIP_WITHIN).await;
    let _worker = shop.worker();
    assert_eq!(front.parked("cancelled").await, ParkReason::NeedsDecision);
    front
        .decide("cancelled", Decision::step_result(json!(5)))
        .await;

    for order in ["running", "late", "cancelled"] {
        assert_eq!(front.finished(order).await, SHIPPED, "{order}");
        assert_eq!(shop.provider.effects(order), CHARGED_AND_SHIPPED);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refund_that_has_begun_is_paid_once_whatever_an_operator_tries() {
    for plan in [Plan::ServerError, Plan::LoseReply] {
        let shop = Shop::leased();
        let front = shop.front();
        shop.provider.next("ship", Plan::Decline);
        let id = front.fail_at("refund", "a", plan).await;
        advance(2 * SHIP_WITHIN).await;

        let version = front.journal("a").await.version.unwrap();
        for status in [StatusCode::OK, StatusCode::CONFLICT, StatusCode::GONE] {
            let close = Decision::close(status, json!("closed"));
            let error = front
                .runtime
                .operator()
                .decide(id, version, close)
                .await
                .unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidArgument);
        }
        front.runtime.operator().cancel(id).await.unwrap();

        assert_eq!(shop.worker().finished("a").await, REFUNDED);
        assert_eq!(shop.provider.effects("a"), CHARGED_AND_REFUNDED);
    }
}
