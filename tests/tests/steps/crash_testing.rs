//! `testing::crash_test` passes a correct handler, and explains what is wrong with other handlers.

use std::{mem, panic::AssertUnwindSafe};

use axum::{extract::Request, routing::post};
use futures_util::FutureExt as _;
use idempotent_runtime::{IdempotencyLayer, MemoryStore, testing::crash_test};
use idempotent_tests::http::keyed;
use sqlx::Sqlite;

use crate::{
    database::Database,
    shop::{
        Attempt, Outcome, Replica, Shop, charge_and_ship, charge_then_404, pay_for_cart, unguarded,
    },
};

fn request() -> Request {
    keyed("/pay", "k", "5")
}

/// Returns the number of crashes, or the message of the failure.
async fn run(replica: fn(&Shop) -> Replica) -> Result<usize, String> {
    let set_up = async || {
        let shop = Shop::on(MemoryStore::new());
        (replica(&shop).app, shop)
    };
    let test = crash_test(set_up, request, async |shop: Shop, response| {
        assert_eq!(response.status(), 201);
        assert_eq!(shop.provider.effects(), "charge 5, ship 5");
    });
    let result = AssertUnwindSafe(test).catch_unwind().await;
    result.map_err(|panic| *panic.downcast().unwrap())
}

#[tokio::test]
async fn a_correct_handler_survives_three_crashes_for_each_call() {
    assert_eq!(run(Shop::replica).await, Ok(6));
    assert_eq!(run(|shop| shop.replica_with(pay_for_cart)).await, Ok(6));
    let below_layer = |shop: &Shop| {
        shop.clone()
            .with_route(post(unguarded).layer(IdempotencyLayer::default()))
            .replica()
    };
    assert_eq!(run(below_layer).await, Ok(6));
}

#[tokio::test]
async fn a_handler_that_forgets_the_provider_key_fails() {
    async fn handler(mut attempt: Attempt) -> Outcome {
        let provider = &attempt.shop.provider;
        let charge = |_key| provider.send("charge", provider.unused_key(), 5);
        attempt.steps.call("charge", &5, charge).await?;
        attempt.call("ship").await?;
        Ok(201)
    }

    let message = run(|shop| shop.replica_with(handler)).await.unwrap_err();
    assert_eq!(message.matches("then a retry").count(), 1, "{message}");
    assert!(
        message.contains("after the step `charge` ran, but before its result was stored"),
        "{message}"
    );
    assert!(message.contains("charge 5, charge 5, ship 5"), "{message}");
}

#[tokio::test]
async fn a_retry_with_a_different_input_is_reported() {
    async fn handler(mut attempt: Attempt) -> Outcome {
        attempt.amount = mem::take(&mut attempt.shop.cart.lock());
        charge_and_ship(attempt).await
    }

    let message = run(|shop| shop.replica_with(handler)).await.unwrap_err();
    assert!(
        message.contains("`charge` did not run, because this retry has diverged"),
        "{message}"
    );
    assert!(message.contains("`steps.value`"), "{message}");
}

#[tokio::test]
async fn a_retry_that_returns_early_is_reported_even_if_the_check_passes() {
    async fn handler(attempt: Attempt) -> Outcome {
        if attempt.shop.provider.effects().contains("ship") {
            return Ok(201);
        }
        charge_and_ship(attempt).await
    }

    let message = run(|shop| shop.replica_with(handler)).await.unwrap_err();
    assert!(
        message.contains("returned before it reached the step `charge`"),
        "{message}"
    );
}

#[tokio::test]
async fn a_forgotten_finish_is_reported_even_if_the_check_passes() {
    async fn finishes(mut attempt: Attempt) -> Outcome {
        attempt.call("charge").await?;
        attempt.steps.finish();
        Ok(404)
    }

    let run = async |replica: fn(&Shop) -> Replica| {
        let set_up = async || (replica(&Shop::on(MemoryStore::new())).app, ());
        let test = crash_test(set_up, request, async |(), response| {
            assert_eq!(response.status(), 404);
        });
        AssertUnwindSafe(test).catch_unwind().await
    };
    assert_eq!(run(|shop| shop.replica_with(finishes)).await.unwrap(), 3);
    let forgotten = run(|shop| shop.replica_with(charge_then_404)).await;
    let message = forgotten.unwrap_err().downcast::<String>().unwrap();
    assert!(message.contains("`charge` is not final"), "{message}");
    assert!(message.contains("`steps.finish()`"), "{message}");
}

#[tokio::test]
async fn a_request_that_reaches_no_step_fails() {
    let message = run(|shop| shop.replica_with(|_| async { Ok(404) }))
        .await
        .unwrap_err();
    assert!(
        message.contains("404 Not Found and ran no step"),
        "{message}"
    );
}

#[tokio::test]
async fn a_handler_with_transactions_survives_every_crash() {
    let set_up = async || {
        let database = Database::<Sqlite>::new().await;
        let shop = database.shop();
        let route = crate::typical_handler::route(shop.provider.clone());
        (
            shop.clone().with_route(route).replica().app,
            (shop, database),
        )
    };
    let crashes = crash_test(set_up, request, async |(shop, database), response| {
        assert_eq!(response.status(), 201);
        assert_eq!(
            database.events().await,
            "ordered cart 5, paid order 1 with ch_5"
        );
        assert_eq!(shop.provider.effects(), "charge 5");
    });
    assert_eq!(crashes.await, 9);
}
