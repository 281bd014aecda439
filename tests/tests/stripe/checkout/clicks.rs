//! Which link a click gets, and who may click or send a webhook.

use std::time::Duration;

use futures_util::future::join_all;
use idempotent_runtime::{
    BoxError,
    workflow::{Steps, Workflow},
};
use idempotent_tests::wait::eventually;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::shop::{POLLING, Shop, WEBHOOKS_ONLY, runtime_without_worker, session_id, status};
use crate::world::{Call, Delivery, Fault, Method, WEBHOOK_SECRET, signature};

#[tokio::test]
async fn two_tabs_on_two_replicas_get_one_link_and_pay_once() {
    let shop = Shop::start(POLLING).await;
    let order = shop.order("tea").await;
    // All four clicks find no session, and create one.
    shop.world.faults.plan(&[(Call::Create, Fault::Held); 4]);
    let unblock = async {
        let have_arrived = async || shop.world.faults.planned().is_empty();
        eventually("all clicks reach Stripe", have_arrived).await;
        shop.world.faults.unblock();
    };
    let (links, ()) = tokio::join!(join_all((0..4).map(|_| shop.link(order))), unblock);
    let link = shop.link(order).await;
    assert_eq!(links, [link.as_str(); 4]);
    assert_eq!(shop.world.sessions.of_order(order).len(), 4);

    shop.pay(&link, Method::Card).await;
    shop.until(order, "shipped").await;
    assert_eq!(shop.click(order).await, Err(409));
    assert_eq!(shop.cancel_as_customer(order).await, 409);
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn the_next_click_starts_the_workflow_that_a_crash_has_lost() {
    let shop = Shop::start(POLLING).await;
    for is_a_day_later in [false, true] {
        let order = shop.order("tea").await;
        let stored = crash_before_start(&shop, order).await;
        assert!(shop.journal(&stored).await.is_none());
        if is_a_day_later {
            assert!(shop.world.expire_session(&stored).await);
        }

        let mut link = shop.link(order).await;
        assert_eq!(link, stored);
        if is_a_day_later {
            link = shop.next_link(order, &stored).await;
        }
        assert!(shop.journal(&link).await.is_some());
        shop.pay(&link, Method::Card).await;
        shop.until(order, "shipped").await;
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_click_does_not_start_a_workflow_again_whose_id_has_expired() {
    let shop = Shop::start(WEBHOOKS_ONLY).await;
    let order = shop.order("tea").await;
    let link = shop.link(order).await;
    until_first_check_ends(&shop, &link).await;
    // This is the state a week after an operator has closed the workflow, and has refunded by hand.
    let expire = sqlx::query("DELETE FROM idempotency_records");
    expire.execute(&shop.pool).await.unwrap();

    assert_eq!(shop.link(order).await, link);
    assert!(shop.journal(&link).await.is_none());
}

async fn until_first_check_ends(shop: &Shop, link: &str) {
    eventually("the first check ends", async || {
        let journal = shop.journal(link).await.unwrap();
        journal.waiting_step().is_some() && !journal.is_running
    })
    .await;
}

/// Kills the replicas while the insert of a click waits for a lock. The insert then commits.
/// Returns the stored link.
async fn crash_before_start(shop: &Shop, order: i64) -> String {
    let mut blocker = shop.pool.begin().await.unwrap();
    let insert = sqlx::query("INSERT INTO sessions VALUES ('blocker', $1, '')").bind(order);
    insert.execute(&mut *blocker).await.unwrap();
    let kill = async {
        let sql = "SELECT count(*) > 0 FROM pg_stat_activity WHERE datname = current_database()
            AND wait_event_type = 'Lock' AND query LIKE 'INSERT INTO sessions%'";
        let is_waiting = async || sqlx::query_scalar(sql).fetch_one(&shop.pool).await.unwrap();
        eventually("the insert waits", is_waiting).await;
        shop.replace_replica().await;
        shop.replace_replica().await;
    };
    assert_eq!(tokio::join!(shop.click(order), kill).0, Err(0));
    blocker.rollback().await.unwrap();
    let mut link = None;
    eventually("the insert commits", async || {
        let select = sqlx::query_scalar("SELECT url FROM sessions WHERE order_id = $1");
        link = select.bind(order).fetch_optional(&shop.pool).await.unwrap();
        link.is_some()
    })
    .await;
    link.unwrap()
}

#[derive(Serialize, Deserialize)]
struct OlderCheckout;

impl Workflow for OlderCheckout {
    const NAME: &str = "checkout-v0";
    type State = ();
    type Response = ();

    async fn run(self, (): &(), _: &mut Steps) -> Result<(), BoxError> {
        Ok(())
    }
}

#[tokio::test]
async fn a_version_with_a_new_name_hands_out_the_link_of_the_older_workflow() {
    let shop = Shop::start(POLLING).await;
    let order = shop.order("tea").await;
    let link = crash_before_start(&shop, order).await;
    let builder = runtime_without_worker(&shop.pool).await;
    let runtime = builder.workflow::<OlderCheckout>(()).build().unwrap();
    runtime
        .start(session_id(&link), OlderCheckout)
        .await
        .unwrap();

    assert_eq!(shop.link(order).await, link);
    let workflow = shop.journal(&link).await.unwrap().workflow.unwrap();
    assert_eq!(workflow.name, OlderCheckout::NAME);
    assert_eq!(shop.world.sessions.of_order(order).len(), 1);
}

#[tokio::test]
async fn clicks_cause_a_bounded_number_of_requests_at_stripe() {
    let shop = Shop::start(WEBHOOKS_ONLY).await;
    let faults = &shop.world.faults;
    let order = shop.order("tea").await;
    let link = shop.link(order).await;
    until_first_check_ends(&shop, &link).await;
    // These faults only count the reads. The worker may add a regular check.
    faults.plan(&[(Call::Read, Fault::Held); 50]);
    faults.unblock();
    for _ in 0..50 {
        assert_eq!(shop.link(order).await, link);
    }
    assert_eq!(faults.requests(), 1);
    assert!(faults.planned().len() >= 45);

    // While Stripe fails, each click would try to create a session. A new minute may begin.
    let unlucky = shop.order("tea").await;
    faults.plan(&[(Call::Create, Fault::Rejected(429)); 50]);
    let answers = join_all((0..50).map(|_| shop.click(unlucky))).await;
    assert!(answers.iter().all(|it| matches!(it, Err(429 | 503))));
    assert!((10..=20).contains(&(faults.requests() - 1)));

    faults.clear_plan();
    shop.link(shop.order("tea").await).await;
    let next_minute = "UPDATE customers SET quota_minute = quota_minute - interval '1 minute'";
    sqlx::query(next_minute).execute(&shop.pool).await.unwrap();
    shop.link(unlucky).await;
}

#[tokio::test]
async fn only_the_owner_pays_or_cancels_and_no_webhook_ships_an_unpaid_order() {
    let shop = Shop::start(POLLING).await;
    let (order, stranger) = (shop.order("tea").await, shop.order("tea").await);
    for action in ["pay", "cancel"] {
        let request = || shop.post(&format!("/orders/{order}/{action}"));
        assert_eq!(status(request()).await, 401);
        assert_eq!(status(request().bearer_auth("guess")).await, 401);
        assert_eq!(status(request().bearer_auth(stranger)).await, 404);
    }

    let link = shop.link(order).await;
    let send = async |session: &str, secret: &str, age_in_minutes: u64| {
        let object = json!({ "id": session, "status": "complete", "payment_status": "paid" });
        let body = json!({ "type": "checkout.session.completed", "data": { "object": object } });
        let body = body.to_string();
        let signature = signature(secret, &body, Duration::from_mins(age_in_minutes));
        let request = shop.post("/stripe/webhook").body(body);
        status(request.header("Stripe-Signature", signature)).await
    };
    let session = session_id(&link);
    assert_eq!(status(shop.post("/stripe/webhook").body("{}")).await, 401);
    assert_eq!(send(session, "whsec_forged", 0).await, 401);
    assert_eq!(send(session, WEBHOOK_SECRET, 6).await, 401);
    assert_eq!(send("cs_of_another_shop", WEBHOOK_SECRET, 0).await, 200);
    assert_eq!(send(session, WEBHOOK_SECRET, 0).await, 200);
    shop.until_checked(&link).await;
    assert_eq!(shop.state(order).await, "unpaid");

    shop.world.webhooks.deliver(&[Delivery::Lost]);
    shop.pay(&link, Method::Card).await;
    shop.until(order, "shipped").await;
    shop.assert_books_balance().await;
}
