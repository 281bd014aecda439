//! An operator pauses, resumes and cancels a workflow that waits.

use std::time::Duration;

use idempotent_runtime::{ErrorKind, operator::Decision};
use idempotent_tests::{
    provider::Plan,
    service::LEASE,
    shop::{
        Shop,
        checkout::{REFUNDED, SHIPPED},
        pending::{PAID_AND_REFUNDED, PAID_AND_SHIPPED},
        waiting::{HOUR, MINUTE, SECOND, key_of},
    },
};
use tokio::time::{advance, sleep};

pub(crate) async fn a_paused_wait_ignores_wake_ups_until_the_resume(shop: Shop) {
    let shop = shop.waiting();
    let front = shop.front();
    let id = front.begin("a").await;
    front.runtime.operator().pause(key_of(&id)).await.unwrap();
    let worker = shop.worker();
    shop.provider.customer("pay", "a").await;
    worker.wake(&id).await;
    assert_eq!(worker.pay("a").await, "409 workflow-parked");
    assert!(front.status("a").await.is_paused);
    assert_eq!(shop.checks(), 1);

    front.runtime.operator().resume(key_of(&id)).await.unwrap();
    assert_eq!(front.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.history("a"), PAID_AND_SHIPPED);
}

pub(crate) async fn an_operator_enters_the_result_of_a_paused_wait(shop: Shop) {
    let shop = shop.waiting();
    let front = shop.front();
    let id = key_of(&front.begin("a").await);
    front.runtime.operator().pause(id).await.unwrap();
    front.decide("a", Decision::step_result("Paid")).await;
    front.runtime.operator().resume(id).await.unwrap();
    assert_eq!(shop.worker().finished("a").await, SHIPPED);
    assert_eq!(shop.checks(), 1);
}

pub(crate) async fn a_cancel_and_a_wake_up_during_one_check_both_count(shop: Shop) {
    let shop = shop.waiting().without_polling();
    let (front, other) = (shop.front(), shop.front());
    for (order, is_paid) in [("not-yet", false), ("paid", true)] {
        let id = front.begin(order).await;
        if is_paid {
            shop.provider.customer("pay", order).await;
        }
        other.wake(&id).await;
        let request = front.pay_until("check", order, Plan::WaitAtGate).await;
        other.wake(&id).await;
        other.runtime.operator().cancel(key_of(&id)).await.unwrap();
        shop.provider.open_gate();

        if is_paid {
            assert_eq!(request.await.unwrap(), "200");
            assert_eq!(shop.provider.history(order), PAID_AND_REFUNDED);
        } else {
            assert_eq!(request.await.unwrap(), "202 unfinished");
            other.idle(order).await;
            assert!(other.status(order).await.is_cancelled);
            assert_eq!(other.due_in(order).await, Duration::ZERO);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancel_does_not_end_a_wait_and_a_later_payment_is_refunded() {
    let shop = Shop::paused();
    let replica = shop.worker();
    let id = replica.begin("a").await;
    let operator = replica.runtime.operator();
    operator.cancel(key_of(&id)).await.unwrap();
    sleep(10 * MINUTE).await;
    assert_eq!(replica.pay("a").await, "202 unfinished");
    assert_eq!(shop.provider.calls("late"), 0);

    shop.provider.customer("pay", "a").await;
    replica.wake(&id).await;
    assert_eq!(replica.finished("a").await, REFUNDED);
    assert_eq!(shop.provider.history("a"), PAID_AND_REFUNDED);
}

#[tokio::test(start_paused = true)]
async fn a_cancel_does_not_shorten_the_backoff_of_a_check_that_crashes() {
    let shop = Shop::paused();
    let front = shop.front();
    for _ in 0..3 {
        shop.crash_at("check", "a").await;
        sleep(LEASE).await;
    }
    sleep(5 * SECOND).await;
    let backoff = front.due_in("a").await;
    let id = front.id("a").await;
    front.runtime.operator().cancel(id).await.unwrap();
    assert_eq!(front.due_in("a").await, backoff);
}

#[tokio::test(start_paused = true)]
async fn a_pause_during_a_check_discards_its_answer() {
    let shop = Shop::paused();
    let (replica, operator) = (shop.worker(), shop.front());
    shop.provider.customer("pay", "paid").await;
    for order in ["not-yet", "paid"] {
        let request = replica.pay_until("check", order, Plan::WaitAtGate).await;
        let id = operator.workflow_id(order).await;
        operator.wake(&id).await;
        let steering = operator.runtime.operator();
        steering.pause(key_of(&id)).await.unwrap();
        shop.provider.open_gate();
        request.await.unwrap();
    }
    sleep(HOUR).await;
    assert_eq!((shop.checks(), shop.provider.calls("paid")), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn a_resume_makes_a_wait_check_now() {
    let front = Shop::paused().front();
    front.begin("a").await;
    advance(10 * MINUTE).await;
    let id = key_of(&front.begin("a").await);
    front.runtime.operator().resume(id).await.unwrap();
    assert_eq!(front.due_in("a").await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_wait_is_not_in_doubt_so_no_operator_can_remove_it() {
    let front = Shop::paused().front();
    let id = key_of(&front.begin("a").await);
    let operator = front.runtime.operator();
    operator.pause(id).await.unwrap();
    let version = front.decidable("a").await.version.unwrap();
    let decided = operator.decide(id, version, Decision::NoEffect).await;
    assert_eq!(decided.unwrap_err().kind(), ErrorKind::InvalidArgument);
}
