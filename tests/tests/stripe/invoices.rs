//! Billing, with its real tables. The `simulation` has the large runs and the long faults.

use idempotent_tests::wait::eventually;
use serde_json::json;

use crate::{
    shop::{PATIENT, Shop, WEBHOOKS_ONLY, reply},
    world::{
        Call::{Cancel, Confirm, Create, Read},
        Fault::{
            Declined, Held, Rejected, Stored500WithEffect, Stored500WithoutEffect,
            Stored503WithEffect,
        },
        Method,
    },
};

#[tokio::test]
async fn the_jobs_of_all_replicas_charge_a_subscription_once_a_month() {
    let shop = subscribed(&[Method::Card, Method::DeclinedCard]).await;
    tokio::join!(shop.start_replica(), shop.start_replica());
    until_collections(&shop, &["paid", "declined"]).await;
    shop.assert_books_balance().await;

    // After a week, the library has forgotten the ids.
    execute(&shop, "DELETE FROM idempotency_records").await;
    // The third subscription shows that the job of another replica has run.
    shop.subscribe(1, Method::Card).await;
    shop.start_replica().await;
    until_collections(&shop, &["paid", "declined", "paid"]).await;

    // Three days pass. Not even a wrong due date charges a paid invoice again.
    let sql = "UPDATE invoices SET next_collection_at = coalesce(next_collection_at - '72h'::interval, now())";
    execute(&shop, sql).await;
    until_collections(&shop, &["paid", "declined", "declined", "paid"]).await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_new_card_is_charged_once_although_the_customer_and_two_jobs_try_at_the_same_time() {
    let shop = subscribed(&[Method::DeclinedCard]).await;
    tokio::join!(shop.start_replica(), shop.start_replica());
    until_collections(&shop, &["declined"]).await;
    let (_, invoices) = reply(shop.get("ada", "/invoices")).await;
    assert_eq!(invoices[0]["state"], "declined");
    let path = format!("/invoices/{}/pay", invoices[0]["id"]);
    let pay = async |account| {
        reply(shop.post(account, &path, "k").json(&json!({})))
            .await
            .0
    };
    shop.add_account("ben", "customer").await;
    assert_eq!(pay("ben").await, 404);
    assert_eq!(reply(shop.get("ben", "/invoices")).await.1, json!([]));
    assert_eq!(reply(shop.post("ada", &path, "k")).await.0, 415);
    // The retry of the job is an hour away.
    assert_eq!(pay("ada").await, 202);
    until_collections(&shop, &["declined", "declined"]).await;

    use_new_card(&shop, Method::Card).await;
    shop.world.faults.plan(&[(Confirm, Held)]);
    let make_due = || execute(&shop, "UPDATE invoices SET next_collection_at = now()");
    tokio::join!(make_due(), pay("ada"), pay("ada"), pay("ada"));
    until_collections(&shop, &["declined", "declined", "open"]).await;
    make_due().await;
    assert_eq!(pay("ada").await, 409);
    shop.world.faults.unblock();
    until_collections(&shop, &["declined", "declined", "paid"]).await;
    assert_eq!(pay("ada").await, 409);
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_collection_whose_replica_died_before_the_start_is_charged() {
    let shop = subscribed(&[Method::Card]).await;
    let sql = "WITH invoice AS (
            INSERT INTO invoices (subscription, month, cents, next_collection_at)
            VALUES (1, to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM'), 500, NULL) RETURNING id
        )
        INSERT INTO collections (invoice, stripe_customer, stripe_card)
        SELECT invoice.id, stripe_customer, stripe_card FROM invoice, subscriptions";
    execute(&shop, sql).await;
    shop.start_replica().await;
    until_collections(&shop, &["paid"]).await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn no_fault_of_stripe_ends_a_collection() {
    let shop = subscribed(&[
        Method::Card,
        Method::Card,
        Method::Card,
        Method::DeclinedCard,
    ])
    .await;
    for call in [Create, Confirm, Read, Cancel] {
        let rejections = [401, 409, 429, 500, 503].map(|status| (call, Rejected(status)));
        shop.world.faults.plan(&rejections);
    }
    shop.world.faults.plan(&[
        (Create, Stored500WithEffect),
        (Confirm, Stored500WithoutEffect),
        (Cancel, Stored503WithEffect),
    ]);
    shop.start_replica().await;
    until_collections(&shop, &["paid", "paid", "paid", "declined"]).await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_hundred_collections_that_wait_do_not_hold_up_the_next_invoice() {
    let shop = Shop::start(WEBHOOKS_ONLY).await;
    shop.world.faults.plan(&[(Confirm, Rejected(400)); 100]);
    shop.subscribe(1, Method::Card).await;
    let issue_invoices = async |first_year: i64, last_year: i64| {
        let sql = "INSERT INTO invoices (subscription, month, cents)
            SELECT 1, year || '-01', 500 FROM generate_series($1, $2) AS year";
        let insert = sqlx::query(sql).bind(first_year).bind(last_year);
        insert.execute(&shop.pool).await.unwrap();
    };
    // With all invoices at once, some requests would time out in the rate limiter. This shop has no
    // worker that would repeat them.
    for earlier in (0..100).step_by(10) {
        issue_invoices(1900 + earlier, 1909 + earlier).await;
        eventually("ten more collections wait", async || {
            let sql = "SELECT count(*) FROM collections WHERE is_waiting";
            let waiting = sqlx::query_scalar::<_, i64>(sql).fetch_one(&shop.pool);
            waiting.await.unwrap() >= earlier + 10
        })
        .await;
    }
    issue_invoices(2000, 2000).await;
    let is_one_paid = async || {
        let sql = "SELECT EXISTS (SELECT FROM collections WHERE state = 'paid')";
        let query = sqlx::query_scalar(sql).fetch_one(&shop.pool);
        query.await.unwrap()
    };
    eventually("an invoice is paid", is_one_paid).await;
}

#[tokio::test]
async fn try_again_later_waits_an_hour_and_then_three_days_and_the_fifth_gives_up() {
    let shop = subscribed(&[Method::Card]).await;
    shop.world
        .faults
        .plan(&[(Confirm, Declined("try_again_later")); 5]);
    shop.start_replica().await;
    for (declines, hours) in (1..).zip([1, 72, 72, 72]) {
        until_declines(&shop, declines).await;
        let sql =
            "SELECT (extract(epoch FROM next_collection_at - now()) / 3600)::int FROM invoices";
        let delay = sqlx::query_scalar::<_, i32>(sql).fetch_one(&shop.pool);
        assert_eq!(delay.await.unwrap(), hours);
        assert!(!is_given_up(&shop).await);
        skip_to_next_collection(&shop).await;
    }
    until_declines(&shop, 5).await;
    assert!(is_given_up(&shop).await);
}

#[tokio::test]
async fn after_do_not_try_again_only_a_new_card_is_charged_also_if_its_click_meets_a_fault() {
    let shop = subscribed(&[Method::Card]).await;
    shop.world
        .faults
        .plan(&[(Confirm, Declined("do_not_try_again"))]);
    shop.start_replica().await;
    until_declines(&shop, 1).await;
    assert!(is_given_up(&shop).await);
    assert_eq!(click(&shop).await, 402);

    use_new_card(&shop, Method::Card).await;
    shop.world.faults.plan(&[(Create, Rejected(400))]);
    assert_eq!(click(&shop).await, 202);
    until_collections(&shop, &["declined", "failed"]).await;
    assert_eq!(schedule(&shop).await, None);
    let sql = "UPDATE invoices SET next_click_at = next_click_at - '15m'::interval";
    execute(&shop, sql).await;
    until_collections(&shop, &["declined", "failed", "paid"]).await;
    assert!(!is_given_up(&shop).await);
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn three_clicks_leave_the_schedule_alone_and_do_not_try_again_ends_it() {
    let shop = subscribed(&[Method::DeclinedCard]).await;
    shop.start_replica().await;
    until_declines(&shop, 1).await;
    let planned = schedule(&shop).await;
    for declines in 2..=4 {
        assert_eq!(click(&shop).await, 202);
        until_declines(&shop, declines).await;
        assert_eq!(schedule(&shop).await, planned);
    }
    shop.world
        .faults
        .plan(&[(Confirm, Declined("do_not_try_again"))]);
    assert_eq!(click(&shop).await, 202);
    until_declines(&shop, 5).await;
    assert!(is_given_up(&shop).await);
    assert_eq!(click(&shop).await, 402);
}

#[tokio::test]
async fn a_card_gets_15_errors_in_30_days_despite_a_crash_concurrent_clicks_and_another_card() {
    let shop = subscribed(&[Method::DeclinedCard]).await;
    let faults = &shop.world.faults;
    // The crash loses the first 402.
    faults.plan(&[(Confirm, Held)]);
    shop.start_replica().await;
    eventually("a confirmation", async || faults.arrived(Confirm) > 0).await;
    shop.kill_replica(0).await;
    faults.unblock();
    tokio::join!(shop.start_replica(), shop.start_replica());
    until_declines(&shop, 1).await;
    let planned = schedule(&shop).await;
    for clicks in 1..=10 {
        eventually("another click is declined", async || {
            tokio::join!(click(&shop), click(&shop), click(&shop));
            let sql = "SELECT count(*) FROM collections WHERE state = 'declined'";
            let declines = sqlx::query_scalar::<_, i64>(sql).fetch_one(&shop.pool);
            declines.await.unwrap() > clicks
        })
        .await;
    }
    until_no_click_waits(&shop).await;
    assert_eq!(click(&shop).await, 402);
    until_declines(&shop, 11).await;

    use_new_card(&shop, Method::ThreeDSecure).await;
    assert_eq!(click(&shop).await, 202);
    until_declines(&shop, 12).await;
    // Ada clicks again, and returns to the first card before the job can take the invoice.
    let sql = "WITH click AS (UPDATE invoices SET next_click_at = '-infinity')
        UPDATE subscriptions SET stripe_card = (SELECT stripe_card FROM collections WHERE id = 1)";
    execute(&shop, sql).await;
    until_no_click_waits(&shop).await;
    until_declines(&shop, 12).await;
    assert_eq!(schedule(&shop).await, planned);

    // One of these 16 declines belongs to the other card.
    for declines in 13..=16 {
        skip_to_next_collection(&shop).await;
        until_declines(&shop, declines).await;
    }
    assert!(is_given_up(&shop).await);
    for (days, status) in [(29, 402), (30, 202)] {
        let sql = "UPDATE collections SET closed_at = now() - make_interval(days => $1)";
        let update = sqlx::query(sql).bind(days);
        update.execute(&shop.pool).await.unwrap();
        assert_eq!(click(&shop).await, status);
    }
    until_declines(&shop, 17).await;
    assert!(is_given_up(&shop).await);
    shop.assert_books_balance().await;
}

async fn click(shop: &Shop) -> u16 {
    let request = shop.post("ada", "/invoices/1/pay", "k");
    reply(request.json(&json!({}))).await.0
}

async fn use_new_card(shop: &Shop, method: Method) {
    let card = shop.world.emulator.payment_method(method).await;
    let update = sqlx::query("UPDATE subscriptions SET stripe_card = $1").bind(card);
    update.execute(&shop.pool).await.unwrap();
}

async fn is_given_up(shop: &Shop) -> bool {
    reply(shop.get("ada", "/invoices")).await.1[0]["is_given_up"] == true
}

async fn schedule(shop: &Shop) -> Option<String> {
    let select = sqlx::query_scalar("SELECT next_collection_at::text FROM invoices");
    select.fetch_one(&shop.pool).await.unwrap()
}

async fn skip_to_next_collection(shop: &Shop) {
    assert!(schedule(shop).await.is_some());
    execute(shop, "UPDATE invoices SET next_collection_at = now()").await;
}

async fn until_no_click_waits(shop: &Shop) {
    eventually("no click waits", async || {
        let select = sqlx::query_scalar("SELECT next_click_at IS NULL FROM invoices");
        select.fetch_one(&shop.pool).await.unwrap()
    })
    .await;
}

async fn until_declines(shop: &Shop, count: usize) {
    until_collections(shop, &vec!["declined"; count]).await;
}

/// Ada has a subscription with each card. No replica is running.
async fn subscribed(cards: &[Method]) -> Shop {
    let shop = Shop::start(PATIENT).await;
    shop.kill_replica(0).await;
    for &card in cards {
        shop.subscribe(1, card).await;
    }
    shop
}

async fn execute(shop: &Shop, sql: &'static str) {
    sqlx::query(sql).execute(&shop.pool).await.unwrap();
}

/// `expected` has the states of all collections, in the order of their subscriptions.
async fn until_collections(shop: &Shop, expected: &[&str]) {
    let sql = "SELECT state FROM collections collection JOIN invoices ON invoices.id = invoice
        ORDER BY subscription, collection.id";
    let has_states = async || {
        let states = sqlx::query_scalar::<_, String>(sql).fetch_all(&shop.pool);
        states.await.unwrap() == expected
    };
    eventually(&format!("the collections are {expected:?}"), has_states).await;
}
