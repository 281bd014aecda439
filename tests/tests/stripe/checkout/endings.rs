//! Each way in which a session ends: an expiry, a debit, and a cancel.

use std::time::Duration;

use idempotent_tests::wait::eventually;

use super::shop::{POLLING, Shop, WEBHOOKS_ONLY};
use crate::world::{Call, Fault, Method};

#[tokio::test]
async fn a_buyer_who_returns_after_the_expiry_gets_a_new_link_and_pays() {
    let shop = Shop::start(WEBHOOKS_ONLY).await;
    let order = shop.order("tea").await;
    let expired = shop.link(order).await;
    assert!(shop.world.expire_session(&expired).await);
    let link = shop.next_link(order, &expired).await;
    shop.pay(&link, Method::Card).await;
    shop.until(order, "shipped").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn an_order_keeps_its_link_until_the_payment_can_never_arrive() {
    let shop = Shop::start(POLLING).await;
    let order = shop.order("tea").await;
    let first = shop.link(order).await;
    for method in [Method::DeclinedCard, Method::Debit] {
        shop.pay(&first, method).await;
        shop.until_checked(&first).await;
        assert_eq!(shop.link(order).await, first);
    }

    shop.world.settle_session(&first, false).await;
    let second = shop.next_link(order, &first).await;
    shop.pay(&second, Method::Debit).await;
    let sessions = &shop.world.sessions;
    sessions.make_older(&second, Duration::from_hours(22 * 24));
    shop.until_stuck(&second, "the payment is overdue").await;
    assert_eq!(shop.state(order).await, "unpaid");

    shop.world.settle_session(&second, true).await;
    shop.until(order, "shipped").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_cancel_expires_the_link_or_refunds_and_the_order_is_never_payable_again() {
    let shop = Shop::start(POLLING).await;
    for is_operator in [true, false] {
        let cancel = async |order: i64, link: &str| {
            if is_operator {
                shop.cancel_as_operator(link).await;
            } else {
                assert_eq!(shop.cancel_as_customer(order).await, 204);
            }
        };

        let open = shop.order("tea").await;
        let link = shop.link(open).await;
        cancel(open, &link).await;
        let has_ended = async || shop.journal(&link).await.is_none();
        eventually("the workflow ends", has_ended).await;
        assert!(!shop.world.pay_session(&link, Method::Card).await);
        assert_eq!(shop.state(open).await, "cancelled");
        assert_eq!(shop.click(open).await, Err(409));
        assert_eq!(shop.cancel_as_customer(open).await, 204, "a repeat");

        for (is_paid, state) in [(true, "refunded"), (false, "cancelled")] {
            let debit = shop.order("tea").await;
            let link = shop.link(debit).await;
            shop.pay(&link, Method::Debit).await;
            cancel(debit, &link).await;
            shop.until_checked(&link).await;
            shop.world.settle_session(&link, is_paid).await;
            shop.until(debit, state).await;
            assert_eq!(shop.click(debit).await, Err(409));
            assert_eq!(shop.cancel_as_customer(debit).await, 204, "a repeat");
        }

        // The expire call always gets a 403, and so the customer can still pay.
        let faults = &shop.world.faults;
        faults.plan(&vec![(Call::Cancel, Fault::Rejected(403)); 1000]);
        let late = shop.order("tea").await;
        let link = shop.link(late).await;
        cancel(late, &link).await;
        shop.until_stuck(&link, "403").await;
        shop.pay(&link, Method::Card).await;
        shop.until(late, "refunded").await;
        assert_eq!(shop.click(late).await, Err(409));
        faults.clear_plan();
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_payment_that_overtakes_the_expire_call_of_a_cancel_is_refunded() {
    let shop = Shop::start(POLLING).await;
    let faults = &shop.world.faults;
    faults.plan(&[(Call::Cancel, Fault::Held)]);
    let order = shop.order("tea").await;
    let link = shop.link(order).await;
    shop.cancel_as_operator(&link).await;
    let has_arrived = async || faults.planned().is_empty();
    eventually("the expire call is on its way", has_arrived).await;
    shop.pay(&link, Method::Card).await;
    faults.unblock();
    shop.until(order, "refunded").await;
    shop.assert_books_balance().await;
}
