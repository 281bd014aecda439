//! What an attempt holds, and when it begins.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Json,
    extract::FromRequestParts,
    http::{StatusCode, request::Parts},
    routing::post,
};
use idempotent_runtime::{
    ErrorKind, idempotent,
    operator::{Decision, StepOutcome},
    testing::{Fault, Operation},
};
use idempotent_tests::{
    provider::{DAY, Plan},
    shop::{
        Shop,
        checkout::{CHARGED, CHARGED_AND_REFUNDED, Checkout, NOT_PAID, SHIPPED},
        jump,
    },
};
use serde_json::json;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::sleep,
};

use super::metrics::Metrics;

/// Stands for a connection of a pool.
struct Connection {
    _permit: OwnedSemaphorePermit,
}

impl<S: Sync> FromRequestParts<S> for Connection {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        let pool: &Arc<Semaphore> = parts.extensions.get().unwrap();
        let permit = Arc::clone(pool).acquire_owned().await.unwrap();
        Ok(Self { _permit: permit })
    }
}

#[idempotent(workflow, lease = "10m")]
async fn slow_checkout(Extension(shop): Extension<Shop>, number: Json<String>) -> Checkout {
    let order = shop.order(number.0);
    Checkout { order }
}

#[idempotent(workflow)]
async fn pooled_checkout(
    _: Connection,
    Extension(shop): Extension<Shop>,
    number: Json<String>,
) -> Checkout {
    let order = shop.order(number.0);
    Checkout { order }
}

#[tokio::test(start_paused = true)]
async fn a_retry_does_not_hold_the_arguments_of_its_handler() {
    let (shop, pool) = (Shop::leased(), Arc::new(Semaphore::new(1)));
    let route = post(pooled_checkout).layer(Extension(Arc::clone(&pool)));
    let replica = shop.with_route(route).front();
    replica.fail_at("ship", "a", Plan::RefuseConnection).await;

    let _retry = replica.pay_until("ship", "a", Plan::WaitAtGate).await;
    assert_eq!(pool.available_permits(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_worker_has_the_longer_lease_of_the_handler() {
    let shop = Shop::leased();
    let front = shop.with_route(post(slow_checkout)).front();
    front.fail_at("ship", "a", Plan::RefuseConnection).await;
    shop.provider.next("ship a", Plan::Hang);
    let worker = shop.worker();
    shop.provider.wait_for_calls("ship a", 2).await;
    worker.kill();

    sleep(Duration::from_mins(9)).await;
    assert!(front.journal("a").await.is_running);
}

#[tokio::test(start_paused = true)]
async fn a_backoff_ends_before_the_provider_forgets_the_key() {
    let shop = Shop::leased().with_settings(|settings| {
        settings.workflows(|workflows| {
            workflows
                .max_backoff(DAY)
                .worker_interval(Duration::from_secs(10))
        })
    });
    let front = shop.front();
    for _ in 0..10 {
        front.fail_at("charge", "a", Plan::LoseReply).await;
    }
    // The last failure comes after 23 hours. Its backoff alone would be more than four hours.
    for hours in [4, 4, 4, 4, 4, 3] {
        jump(Duration::from_hours(hours)).await;
        front.fail_at("charge", "a", Plan::LoseReply).await;
    }

    let _worker = shop.worker();
    sleep(Duration::from_hours(1)).await;
    // The charge is confirmed too late for the shipment.
    assert_eq!(front.pay("a").await, "200 replay");
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_REFUNDED);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_a_slow_store_has_kept_from_starting_is_not_in_doubt() {
    let call_timeout = Duration::from_millis(100);
    let shop = Shop::leased().with_settings(|settings| {
        settings.workflows(|workflows| workflows.call_timeout(call_timeout))
    });
    let front = shop.front();
    let slow = Fault::DelayReply(call_timeout * 2);
    front.link.next(Operation::Journal, slow);

    assert_eq!(front.pay("a").await, "503 store-unavailable");
    assert_eq!(shop.provider.calls("charge"), 0);
    assert!(front.journal("a").await.steps.is_empty());
    assert_eq!(front.pay("a").await, SHIPPED.to_string());
}

#[tokio::test(start_paused = true)]
async fn a_skipped_call_gets_no_result_by_a_decision() {
    let shop = Shop::leased();
    let front = shop.front();
    let id = front.fail_at("charge", "a", Plan::RefuseConnection).await;
    front.runtime.operator().cancel(id).await.unwrap();
    // The skip is stored, but the response is not.
    let dying = shop.front();
    dying.link.always(Operation::Complete, Fault::Hang);
    let payment = tokio::spawn(dying.pay("a"));
    sleep(Duration::from_millis(100)).await;
    dying.kill();
    payment.abort();

    let journal = front.decidable("a").await;
    assert_eq!(journal.steps[0].outcome, StepOutcome::Skipped);
    let paid = Decision::step_result(json!("charge-1"));
    let decided = front
        .runtime
        .operator()
        .decide(id, journal.version.unwrap(), paid);
    let error = decided.await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidArgument);
    assert_eq!(front.pay("a").await, NOT_PAID.to_string());
}

#[tokio::test(start_paused = true)]
async fn a_pause_during_a_call_is_not_reported_as_a_lost_lease() {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let lease = Duration::from_secs(3);
    let shop = Shop::leased().with_settings(|settings| settings.lease(lease));
    let front = shop.front();
    let payment = front.pay_until("charge", "a", Plan::WaitAtGate).await;
    front
        .runtime
        .operator()
        .pause(front.id("a").await)
        .await
        .unwrap();
    sleep(lease * 2).await;
    shop.provider.open_gate();

    assert_eq!(payment.await.unwrap(), "409 in-flight");
    assert_eq!(shop.provider.effects("a"), CHARGED);
    let lost = metrics.value(r#"lease_lost{route="/checkout"}"#);
    assert_eq!(lost.unwrap_or_default(), 0);
}
