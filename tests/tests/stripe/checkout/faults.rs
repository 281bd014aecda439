//! Short faults of Stripe, refunds that fail, and `kill -9`.

use std::time::Duration;

use futures_util::future::join_all;
use idempotent_tests::{black_hole::BlackHole, random::Random, wait::eventually};
use tokio::time::sleep;

use super::shop::{POLLING, Shop};
use crate::world::{
    Call::{Cancel, Create, FullRefund, ListRefunds, Read, Ship},
    Delivery,
    Fault::{
        self, LostAnswer, Rejected, Stored500WithEffect, Stored500WithoutEffect,
        Stored503WithEffect,
    },
    Method,
};

const FAULTS: [Fault; 10] = [
    Rejected(401),
    Rejected(403),
    Rejected(409),
    Rejected(429),
    Rejected(500),
    Rejected(503),
    LostAnswer,
    Stored500WithEffect,
    Stored500WithoutEffect,
    Stored503WithEffect,
];

#[tokio::test]
async fn no_fault_of_any_request_changes_how_an_order_ends() {
    let shop = Shop::start(POLLING).await;
    let faults = &shop.world.faults;
    for fault in FAULTS {
        let shipped = shop.order("tea").await;
        faults.plan(&[(Create, fault), (Read, fault)]);
        assert_eq!(shop.click(shipped).await, Err(503), "{fault:?}");
        shop.pay(&shop.link(shipped).await, Method::Card).await;
        shop.until(shipped, "shipped").await;

        let (refunded, cancelled) = (shop.order("vase").await, shop.order("tea").await);
        faults.plan(&[(Cancel, fault), (ListRefunds, fault), (FullRefund, fault)]);
        shop.pay(&shop.link(refunded).await, Method::Card).await;
        let link = shop.link(cancelled).await;
        shop.cancel_as_operator(&link).await;
        shop.until(refunded, "refunded").await;
        shop.until(cancelled, "cancelled").await;
        assert_eq!(shop.world.sessions.status(&link), "expired");
        assert_eq!(faults.planned(), []);
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_400_of_the_warehouse_refunds_an_order_only_if_no_parcel_can_have_left() {
    let shop = Shop::start(POLLING).await;
    for (faults, state) in [
        (&[(Ship, Rejected(400))][..], "refunded"),
        (&[(Ship, LostAnswer), (Ship, Rejected(400))], "shipped"),
    ] {
        shop.world.faults.plan(faults);
        let order = shop.order("tea").await;
        shop.pay(&shop.link(order).await, Method::Card).await;
        shop.until(order, state).await;
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_warehouse_that_drops_packets_leaves_no_shipment_in_doubt() {
    let warehouse = BlackHole::start();
    let shop = Shop::with_warehouse(POLLING, Some(format!("http://{}", warehouse.address))).await;
    let order = shop.order("tea").await;
    let link = shop.link(order).await;
    shop.pay(&link, Method::Card).await;
    shop.until_stuck(&link, "error sending request").await;
    shop.cancel_as_operator(&link).await;
    shop.until(order, "refunded").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_refund_that_fails_is_not_sent_again_and_the_operator_reads_why() {
    let shop = Shop::start(POLLING).await;
    let sessions = &shop.world.sessions;
    sessions.delay_refunds();
    shop.world.faults.plan(&[(FullRefund, Stored500WithEffect)]);
    let order = shop.order("vase").await;
    let link = shop.link(order).await;
    shop.pay(&link, Method::Card).await;
    let is_pending = async || sessions.refunds(order) == ["pending"];
    eventually("the refund is pending", is_pending).await;

    sessions.set_last_refund_status(Some("failed"));
    shop.until_stuck(&link, "the refund has failed").await;
    assert_eq!(sessions.refunds(order), ["failed"]);

    sessions.refund_by_hand(&link);
    shop.until_checked(&link).await;
    assert_eq!(shop.state(order).await, "paid");
    sessions.set_last_refund_status(Some("succeeded"));
    shop.until(order, "refunded").await;
    assert_eq!(sessions.refunds(order), ["failed", "succeeded"]);
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn the_books_balance_after_random_faults_and_kills() {
    let shop = Shop::start(POLLING).await;
    let seed = std::env::var("CRASH_SEED").map_or(1, |seed| seed.parse().unwrap());
    shop.world.faults.randomize(Random::new(seed));
    let deliveries = [Delivery::Early, Delivery::Doubled, Delivery::Lost];
    shop.world.webhooks.deliver(&deliveries);
    let mut orders = Vec::new();
    for item in ["tea", "tea", "vase"].repeat(8) {
        orders.push((shop.order(item).await, item));
    }

    let buyers = orders.iter().map(async |&(order, item)| {
        sleep(Duration::from_millis(order.unsigned_abs() * 60)).await;
        // The buyer pays in both tabs. Every fourth buyer lets the first link expire.
        let tab = async || loop {
            match shop.click(order).await {
                Ok(link) if shop.world.pay_session(&link, Method::Card).await => return,
                Err(409) => return,
                _ => sleep(Duration::from_millis(200)).await,
            }
        };
        if order % 4 == 0
            && let Ok(link) = shop.click(order).await
        {
            assert!(shop.world.expire_session(&link).await);
        }
        tokio::join!(tab(), tab());
        let state = if item == "tea" { "shipped" } else { "refunded" };
        shop.until(order, state).await;
    });
    let kills = async {
        for _ in 0..5 {
            sleep(Duration::from_millis(300)).await;
            shop.replace_replica().await;
        }
    };
    let run = async { tokio::join!(join_all(buyers), kills) };
    let ended = tokio::time::timeout(Duration::from_mins(3), run).await;
    assert!(ended.is_ok(), "a buyer could not pay");
    shop.assert_books_balance().await;
}
