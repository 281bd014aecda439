//! `testing::crash_test` passes a correct workflow, and explains what is wrong with others.

use std::{mem, panic::AssertUnwindSafe};

use futures_util::FutureExt as _;
use idempotent_runtime::{
    MemoryStore,
    testing::{CrashTest, crash_test},
    workflow::{CallSafety, Workflow},
};
use idempotent_tests::{
    provider::{KEYS, Provider, order},
    shop::{
        Shop,
        checkout::{Checkout, charge_and_ship},
        script::Script,
    },
};
use sqlx::Sqlite;

use super::{
    database::Database,
    scripts::{charge_then_error, pay_for_cart},
    typical_workflow::{Purchase, Services},
};

/// Returns the number of crash points, or the message of the failure.
pub(crate) async fn outcome<W: Workflow>(test: CrashTest<'_, W>) -> Result<usize, String> {
    let result = AssertUnwindSafe(test.into_future()).catch_unwind().await;
    result.map_err(|panic| *panic.downcast().unwrap())
}

async fn run(script: impl Script) -> Result<usize, String> {
    run_on(&|| Shop::on(MemoryStore::new()).with_script(script.clone())).await
}

async fn run_on(new_shop: &dyn Fn() -> Shop) -> Result<usize, String> {
    let set_up = async || (MemoryStore::new(), new_shop(), Checkout::of(5));
    let test = crash_test(set_up, async |shop: &Shop, response| {
        let effects = shop.provider.all_effects();
        match response {
            Some(response) => {
                assert_eq!(response.status(), 201);
                assert_eq!(effects, "charge 5, ship 5");
            }
            None => assert_eq!(effects, "", "an effect without a journal"),
        }
    });
    outcome(test).await
}

#[tokio::test]
async fn a_correct_workflow_survives_a_crash_at_both_ends_and_three_in_each_call() {
    assert_eq!(run(charge_and_ship).await, Ok(8));
    assert_eq!(run(pay_for_cart).await, Ok(8));
}

#[tokio::test]
async fn a_call_without_its_provider_key_fails_after_a_retry_and_after_the_worker() {
    let message = run(async |mut attempt| {
        let provider = attempt.provider;
        let charge = |_key| provider.charge(None);
        attempt.steps.call("charge", &5, KEYS, charge).await?;
        attempt.call("ship").await?;
        Ok(201)
    });
    let message = message.await.unwrap_err();
    let point = "after the step `charge` ran, but before its result was stored";
    assert_eq!(message.matches("\n- ").count(), 2, "{message}");
    for finisher in ["a retry", "the worker"] {
        assert!(
            message.contains(&format!("{point}, then {finisher}")),
            "{message}"
        );
    }
    assert!(message.contains("charge 5, charge 5, ship 5"), "{message}");
}

#[tokio::test]
async fn an_effect_before_the_first_stored_step_is_reported() {
    let message = run(async |mut attempt| {
        attempt.provider.charge(Some("order-1".into())).await?;
        attempt.call("ship").await?;
        Ok(201)
    });
    let message = message.await.unwrap_err();
    assert_eq!(message.matches("\n- ").count(), 1, "{message}");
    assert!(message.contains("an effect without a journal"), "{message}");
}

#[tokio::test]
async fn an_effect_after_the_last_step_is_reported() {
    let message = run(async |mut attempt| {
        attempt.call("charge").await?;
        attempt.provider.send("ship", None, &order("a")).await?;
        Ok(201)
    });
    let message = message.await.unwrap_err();
    assert!(
        message.contains("follows the last step `charge`"),
        "{message}"
    );
    assert!(message.contains("charge 5, ship 5, ship 5"), "{message}");
}

#[tokio::test]
async fn an_effect_in_a_value_after_a_stored_step_is_reported() {
    let message = run(async |mut attempt| {
        attempt.call("charge").await?;
        let ship = async || attempt.provider.send("ship", None, &order("a")).await;
        attempt.steps.value("parcel", &(), ship).await?;
        Ok(201)
    });
    let message = message.await.unwrap_err();
    assert!(message.contains("the value `parcel` was read"), "{message}");
    assert!(message.contains("charge 5, ship 5, ship 5"), "{message}");
}

#[tokio::test]
async fn a_retry_with_a_different_input_is_reported() {
    let message = run(async |mut attempt| {
        attempt.amount = mem::take(&mut attempt.cart.lock());
        charge_and_ship(attempt).await
    });
    let message = message.await.unwrap_err();
    assert!(
        message.contains("`charge` did not run, because"),
        "{message}"
    );
    assert!(
        message.contains("diverged") && message.contains("`steps.value`"),
        "{message}"
    );
}

#[tokio::test]
async fn a_retry_that_returns_early_is_reported() {
    let message = run(async |attempt| {
        if attempt.provider.all_effects().contains("ship") {
            return Ok(201);
        }
        charge_and_ship(attempt).await
    });
    let message = message.await.unwrap_err();
    assert!(
        message.contains("before the recorded step `charge`"),
        "{message}"
    );
}

#[tokio::test]
async fn a_workflow_that_never_finishes_is_reported_with_its_error() {
    let message = run(charge_then_error).await.unwrap_err();
    assert!(
        message.contains("the invoice cannot be rendered"),
        "{message}"
    );
}

#[tokio::test]
async fn a_call_without_keys_is_decided_and_never_sent_twice() {
    let points = run(async |mut attempt| {
        let provider = attempt.provider;
        let charge = |_key| provider.charge(None);
        attempt
            .steps
            .call("charge", &5, CallSafety::AtMostOnce, charge)
            .await?;
        attempt.call("ship").await?;
        Ok(201)
    });
    assert_eq!(points.await, Ok(8));
}

#[tokio::test]
async fn a_workflow_that_reaches_no_step_fails() {
    let set_up = async || {
        let shop = Shop::on(MemoryStore::new()).with_script(async |_| Ok(404));
        (MemoryStore::new(), shop, Checkout::of(5))
    };
    let test = AssertUnwindSafe(crash_test(set_up, async |_, _| {}).into_future());
    let message: Box<&str> = test.catch_unwind().await.unwrap_err().downcast().unwrap();
    assert!(message.contains("no step"), "{message}");
}

#[tokio::test]
async fn a_workflow_with_transactions_survives_every_crash() {
    let mut databases = Vec::new();
    let set_up = async || {
        let database = Database::<Sqlite>::new().await;
        let store = database.store.clone();
        let services = Services {
            provider: Provider::default(),
            pool: database.pool.clone(),
        };
        databases.push(database);
        (store, services, Purchase { cart: 5 })
    };
    let mut without_journal = 0;
    let crashes = crash_test(set_up, async |services: &Services, response| {
        let events = sqlx::query_scalar("SELECT name FROM events ORDER BY name");
        let events: Vec<String> = events.fetch_all(&services.pool).await.unwrap();
        let happened = (events.join(", "), services.provider.all_effects());
        let Some(response) = response else {
            without_journal += 1;
            return assert_eq!(happened, Default::default());
        };
        assert_eq!(response.status(), 201);
        assert_eq!(happened.0, "ordered cart 5, paid order 1 with ch_5");
        assert_eq!(happened.1, "charge 5");
    });
    assert_eq!(crashes.await, 10);
    // The crashes before the first transaction, and before its commit.
    assert_eq!(without_journal, 2);
}
