//! The worker finishes a payment that its client has left, and never runs beside another attempt.

use std::time::Duration;

use axum::{
    Router,
    extract::Request,
    http::{StatusCode, header},
    middleware::{self, Next},
    response::IntoResponse,
};
use futures_util::future::join_all;
use idempotent_runtime::{
    Subject,
    operator::{JournalFilter, KeyState},
    store::{Entry, Store as _},
    testing::{Fault, LeasedStore, Operation},
};
use idempotent_tests::{
    http::send,
    provider::Plan,
    service::LEASE,
    shop::{
        CUSTOMER, INTERVAL, Shop,
        checkout::{CHARGED, CHARGED_AND_SHIPPED, NOT_PAID, SHIPPED},
        let_workers_run, payment, summary,
    },
};
use tokio::time::{Instant, sleep};

pub(crate) async fn a_failed_payment_finishes_without_its_client(shop: Shop) {
    let replica = shop.worker();
    replica.fail_at("charge", "a", Plan::LoseReply).await;

    assert_eq!(replica.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
    assert_eq!(shop.front().pay("a").await, "201 replay");
    assert_eq!(shop.handler_runs(), 1);
}

pub(crate) async fn a_decline_that_the_worker_gets_is_final(shop: Shop) {
    let front = shop.front();
    front.fail_at("charge", "a", Plan::ServerError).await;
    shop.provider.next("charge", Plan::Decline);
    let _worker = shop.worker();

    assert_eq!(front.finished("a").await, NOT_PAID);
    assert_eq!(front.pay("a").await, "402 replay");
    assert_eq!(shop.provider.effects("a"), "");
}

pub(crate) async fn a_paid_order_ships_wherever_its_replica_dies(shop: Shop) {
    let (front, _worker) = (shop.front(), shop.worker());
    // Each order is named after the place of its crash.
    let orders = ["charge", "paid", "ship"];
    for order in orders {
        shop.crash_at(order, order).await;
    }
    for order in orders {
        assert_eq!(front.finished(order).await, SHIPPED, "{order}");
        assert_eq!(shop.provider.effects(order), CHARGED_AND_SHIPPED);
        assert_eq!(front.pay(order).await, "201 replay");
    }
}

#[tokio::test(start_paused = true)]
async fn the_takeover_comes_soon_after_the_lease_and_not_before() {
    let shop = Shop::leased();
    let (front, _worker) = (shop.front(), shop.worker());
    shop.crash_at("charge", "a").await;
    assert_eq!(front.finished("a").await, SHIPPED);

    let [first, second] = shop.provider.call_times("charge").try_into().unwrap();
    let waited = second - first;
    assert!(
        (LEASE..=LEASE + 2 * INTERVAL).contains(&waited),
        "{waited:?}"
    );
}

pub(crate) async fn a_payment_continues_after_its_only_step_had_no_effect(shop: Shop) {
    let front = shop.front();
    front.fail_at("charge", "a", Plan::RefuseConnection).await;
    assert_eq!(front.journal("a").await.steps, []);

    let _worker = shop.worker();
    assert_eq!(front.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn a_payment_finishes_whichever_write_was_the_last_of_its_replica() {
    // The writes store the try of the charge, and remove it again.
    for earlier_writes in [0, 1] {
        let shop = Shop::leased();
        let dying = shop.front();
        for _ in 0..earlier_writes {
            dying.link.pass(Operation::Journal);
        }
        dying.link.next(Operation::Journal, Fault::LoseReply);
        for operation in [Operation::Journal, Operation::Renew, Operation::Release] {
            dying.link.always(operation, Fault::Fail);
        }
        shop.provider.always("charge", Plan::RefuseConnection);
        assert_eq!(dying.pay("a").await, "503 store-unavailable");
        assert_eq!(shop.provider.calls("charge"), earlier_writes);
        dying.kill();

        shop.provider.always("charge", Plan::Succeed);
        let worker = shop.worker();
        assert_eq!(worker.finished("a").await, SHIPPED);
        assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
    }
}

pub(crate) async fn nothing_continues_after_an_error_before_the_first_step(shop: Shop) {
    let replica = shop.worker();
    shop.provider.next("start", Plan::LoseReply);
    assert_eq!(replica.pay("a").await, "502 workflow-failed");
    let_workers_run().await;
    assert_eq!(replica.references(JournalFilter::new()).await, "");
    assert_eq!(shop.provider.calls("start"), 1);
}

pub(crate) async fn the_cart_that_was_paid_for_is_shipped(shop: Shop) {
    let front = shop.front();
    front.abandon("order-", 2).await;
    *shop.cart.lock() = 5005;

    assert_eq!(front.pay("order-0").await, "201");
    let _worker = shop.worker();
    assert_eq!(front.finished("order-1").await, SHIPPED);
    assert_eq!(shop.provider.effects("order-0"), CHARGED_AND_SHIPPED);
    assert_eq!(shop.provider.effects("order-1"), CHARGED_AND_SHIPPED);
}

pub(crate) async fn a_call_that_lasts_three_leases_is_not_taken_over(shop: Shop) {
    let first = shop.worker();
    shop.provider.next("ship resumed", Plan::RefuseConnection);
    shop.provider.next("ship resumed", Plan::WaitAtGate);
    assert_eq!(first.pay("resumed").await, "502 workflow-failed");
    shop.provider.wait_for_calls("ship resumed", 2).await;
    let live = first.pay_until("ship", "live", Plan::WaitAtGate).await;

    let _others = [shop.worker(), shop.worker()];
    sleep(3 * LEASE).await;
    shop.provider.open_gate();

    assert_eq!(live.await.unwrap(), "201");
    assert_eq!(first.finished("resumed").await, SHIPPED);
    assert_eq!(shop.provider.calls("start live"), 1);
    assert_eq!(shop.provider.calls("start resumed"), 2);
}

pub(crate) async fn only_the_winner_of_a_takeover_runs(shop: Shop) {
    // No lease ends because the machine is busy.
    let shop = shop.with_settings(|settings| settings.lease(Duration::from_mins(1)));
    let front = shop.front();
    let orders = front.abandon("order-", 20).await;
    let_workers_run().await;

    let _workers = [shop.worker(), shop.worker(), shop.worker()];
    shop.provider
        .wait_for_calls("start", orders.len() + 1)
        .await;
    for order in &orders {
        let response = front.pay(order).await;
        assert!(response.starts_with("201"), "{response}");
    }
    for order in &orders {
        assert_eq!(shop.provider.calls(&format!("start {order}")), 2, "{order}");
        assert_eq!(shop.provider.effects(order), CHARGED_AND_SHIPPED);
    }
}

#[tokio::test(start_paused = true)]
async fn eight_workers_and_a_client_continue_each_journal_once() {
    let shop = Shop::leased();
    let front = shop.front();
    let orders = front.abandon("order-", 200).await;
    let_workers_run().await;

    let workers: Vec<_> = (0..8).map(|_| shop.worker()).collect();
    for worker in &workers {
        // All workers read a journal before the first of them writes it.
        let delay = Fault::Delay(Duration::from_millis(5));
        worker.link.always(Operation::Journal, delay);
    }
    let retries = (0..).zip(&orders).map(async |(number, order)| {
        sleep(Duration::from_millis(2 * number)).await;
        front.pay(order).await
    });
    let mut responses = join_all(retries).await;
    responses.sort();
    responses.dedup();
    assert_eq!(responses, ["201", "201 replay"], "both sides win journals");
    for order in &orders {
        assert_eq!(shop.provider.calls(&format!("start {order}")), 2, "{order}");
        assert_eq!(shop.provider.effects(order), CHARGED_AND_SHIPPED);
    }
}

/// What happens to a journal while a worker waits for a reply of the store.
#[derive(Debug, Clone, Copy)]
enum Change {
    Closed,
    Forgotten,
    Expired,
    Paused,
    TakenOver,
}

#[tokio::test(start_paused = true)]
async fn a_worker_with_an_old_list_or_an_old_journal_runs_nothing() {
    use Change::{Closed, Expired, Forgotten, Paused, TakenOver};
    const DELAY: Duration = Duration::from_secs(10);

    for change in [Closed, Forgotten, Expired, Paused, TakenOver] {
        // The worker reads the list, and then the journal.
        for late_read in 1..=2 {
            let store = LeasedStore::new();
            let shop = Shop::on(store.clone()).with_settings(|settings| {
                settings
                    .store_timeout(2 * DELAY)
                    .workflows(|workflows| workflows.worker_interval(6 * DELAY))
            });
            let front = shop.front();
            let id = front.fail_at("charge", "a", Plan::RefuseConnection).await;
            let_workers_run().await;
            let worker = shop.worker();
            for _ in 1..late_read {
                worker.link.pass(Operation::Read);
            }
            worker.link.next(Operation::Read, Fault::DelayReply(DELAY));
            sleep(2 * INTERVAL).await;
            assert_eq!(worker.link.seen(Operation::Read), late_read);
            assert_eq!(shop.provider.calls("start"), 1);

            match change {
                Paused => front.runtime.operator().pause(id).await.unwrap(),
                TakenOver => drop(front.pay_until("charge", "a", Plan::Hang).await),
                Closed | Forgotten | Expired => assert_eq!(front.pay("a").await, "201"),
            }
            match change {
                Forgotten => drop(front.runtime.operator().forget(id).await.unwrap()),
                Expired => store.clear(),
                _ => {}
            }
            let attempts = shop.provider.calls("start");
            let state = front.runtime.operator().find(id).await.unwrap();
            sleep(2 * DELAY).await;

            let case = format!("{change:?} during read {late_read}");
            assert_eq!(shop.provider.calls("start"), attempts, "{case}");
            assert_eq!(
                front.runtime.operator().find(id).await.unwrap(),
                state,
                "{case}"
            );
            assert_eq!(worker.link.seen(Operation::Claim), 0, "{case}");
        }
    }
}

pub(crate) async fn a_retry_waits_for_the_attempt_of_the_worker(shop: Shop) {
    let front = shop.front();
    let id = front.fail_at("charge", "a", Plan::LoseReply).await;
    shop.provider.next("ship", Plan::WaitAtGate);
    let worker = shop.worker();
    shop.provider.wait_for_calls("ship", 1).await;
    let state = front.runtime.operator().find(id).await.unwrap();
    assert_eq!(state, Some(KeyState::Running));

    let retries = [front.pay("a"), worker.pay("a")].map(tokio::spawn);
    sleep(3 * INTERVAL).await;
    shop.provider.open_gate();
    for retry in retries {
        assert_eq!(retry.await.unwrap(), "201 replay");
    }
    assert_eq!(shop.provider.calls("start"), 2);
}

#[tokio::test(start_paused = true)]
async fn the_worker_continues_after_an_outage_of_the_store() {
    for fault in [Fault::Fail, Fault::Hang] {
        let shop = Shop::leased();
        let front = shop.front();
        front.fail_at("charge", "a", Plan::LoseReply).await;
        let worker = shop.worker();
        worker.link.down(fault);
        sleep(Duration::from_mins(1)).await;
        assert_eq!(shop.provider.effects("a"), CHARGED);

        worker.link.heal();
        assert_eq!(front.finished("a").await, SHIPPED, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_worker_finishes_a_payment_whichever_of_its_writes_fails() {
    let late = Fault::Late(Duration::from_millis(50));
    for fault in [Fault::Fail, Fault::LoseReply, Fault::Hang, late] {
        // The takeover, two writes for each of two calls, and the response.
        for failed_write in 0..6 {
            let shop = Shop::leased();
            let front = shop.front();
            front.fail_at("charge", "a", Plan::LoseReply).await;
            let worker = shop.worker();
            for _ in 0..failed_write {
                worker.link.pass(Operation::Journal);
            }
            let operation = match failed_write {
                5 => Operation::Complete,
                _ => Operation::Journal,
            };
            worker.link.next(operation, fault);

            let case = format!("{fault:?} in write {failed_write}");
            assert_eq!(front.finished("a").await, SHIPPED, "{case}");
            assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED, "{case}");
        }
    }
}

/// A token has the form `Bearer secret-N`, and is valid in minute `N` after the start.
fn with_tokens(app: Router, start: Instant) -> Router {
    let authenticate = move |mut request: Request, next: Next| async move {
        let valid = format!("Bearer secret-{}", start.elapsed().as_secs() / 60);
        if request.headers()[header::AUTHORIZATION] != valid {
            return StatusCode::UNAUTHORIZED.into_response();
        }
        request.extensions_mut().insert(Subject::new(CUSTOMER));
        next.run(request).await
    };
    app.layer(middleware::from_fn(authenticate))
}

#[tokio::test(start_paused = true)]
async fn a_payment_finishes_for_its_customer_after_the_token_has_expired() {
    let store = LeasedStore::new();
    let shop = Shop::on(store.clone());
    let front = shop.front();
    let app = with_tokens(front.app.clone(), Instant::now());
    let pay = async |token: &str| {
        let mut request = payment("a");
        let token = format!("Bearer {token}").parse().unwrap();
        request.headers_mut().insert(header::AUTHORIZATION, token);
        summary(&send(&app, request).await)
    };
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(pay("secret-0").await, "502 workflow-failed");
    let id = front.id("a").await;
    let Some(Entry::Journal(journal)) = store.get(&id).await.unwrap() else {
        panic!("the store has no journal");
    };
    let content = String::from_utf8_lossy(&journal.content);
    assert!(
        content.contains("amount") && !content.contains("secret"),
        "{content}"
    );

    sleep(Duration::from_mins(1)).await;
    assert_eq!(pay("secret-0").await, "401");
    let _worker = shop.worker();
    assert_eq!(front.finished("a").await, SHIPPED);
    let closed = front.closed_journal(id).await.unwrap();
    assert_eq!(closed.label.subject.as_deref(), Some(CUSTOMER));
    assert_eq!(pay("secret-1").await, "201 replay");
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
}
