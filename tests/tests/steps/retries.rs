//! A retry continues the journal, if it has the same payload and meets the same steps.

use std::{collections::HashMap, io};

use axum::{Extension, Json, routing::post};
use futures_util::future::join_all;
use idempotent_runtime::{StepError, Steps, idempotent, operator::KeyState, store::Store as _};
use idempotent_tests::{http::keyed, wait::eventually};
use serde_json::Value;
use tokio::time::advance;

use crate::{
    provider::{DAY, Plan, Provider, is_refused},
    shop::{ROUTE, Replica, Shop, pay_for_cart, ship_if_reachable},
};

pub(crate) async fn a_retry_continues_after_the_last_stored_result(shop: Shop) {
    shop.replica().fail_at("ship", Plan::LoseReply).await;
    let replica = shop.replica();
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
    assert_eq!(replica.pay().await, "201");
    assert_eq!(shop.replica().pay().await, "201 replay");
    assert_eq!(shop.provider.effects(), "charge 5, ship 5");
    assert_eq!(shop.provider.keys("charge").len(), 1);
    assert_eq!(replica.journals().await, []);
}

pub(crate) async fn concurrent_retries_continue_a_journal_once(shop: Shop) {
    let replicas = [shop.replica(), shop.replica(), shop.replica()];
    replicas[0].fail_at("ship", Plan::RefuseConnection).await;
    let retries = replicas.iter().cycle().take(9).map(Replica::pay);
    let mut replies = join_all(retries).await;
    replies.retain(|reply| reply != "201 replay");
    assert_eq!(replies, ["201"]);
    assert_eq!(shop.provider.keys("ship").len(), 2);
}

pub(crate) async fn a_different_payload_never_takes_over_a_journal(shop: Shop) {
    let replica = shop.replica_with(|mut attempt| async move {
        // The input of this step does not show the payload, so only the fingerprint differs.
        let (provider, amount) = (&attempt.shop.provider, attempt.amount);
        attempt
            .steps
            .call("charge", &(), |key| provider.send("charge", key, amount))
            .await?;
        attempt.call("ship").no_effect_if(is_refused).await?;
        Ok(201)
    });
    replica.fail_at("ship", Plan::RefuseConnection).await;
    let before = replica.decidable_journal().await;
    assert_eq!(replica.pay_with("k", 5000).await, "422 key-reused");
    assert_eq!(replica.journal().await.version, before.version);
    assert_eq!(replica.pay().await, "201");
    assert_eq!(shop.provider.effects(), "charge 5, ship 5");
}

pub(crate) async fn a_payment_in_doubt_cannot_change_its_method_or_its_field_order(shop: Shop) {
    async fn charge(provider: &Provider, steps: &mut Steps, method: &str) -> Result<(), StepError> {
        steps
            .call(method, &5, |key| provider.send(method, key, 5))
            .await
            .map(drop)
    }

    #[idempotent]
    async fn pay(
        provider: Extension<Provider>,
        mut steps: Steps,
        body: Json<Value>,
    ) -> Result<(), StepError> {
        charge(&provider, &mut steps, body["method"].as_str().unwrap()).await
    }

    let replica = shop.clone().with_route(post(pay)).replica();
    shop.provider.next("card", Plan::LoseReply);
    for (body, expected) in [
        (r#"{"method":"card","cart":1}"#, "502 step-failed"),
        (r#"{"method":"wallet","cart":1}"#, "422 key-reused"),
        (r#"{"cart":1,"method":"card"}"#, "422 key-reused"),
        (r#"{"method":"card","cart":1}"#, "200"),
    ] {
        assert_eq!(
            replica.send(keyed("/pay", "k", body)).await,
            expected,
            "{body}"
        );
    }
    assert_eq!(shop.provider.effects(), "card 5");
}

pub(crate) async fn an_open_journal_does_not_expire(shop: Shop) {
    let replica = shop.replica_with(ship_if_reachable);
    replica.fail_at("ship", Plan::RefuseConnection).await;
    advance(1000 * DAY).await;
    replica.link.purge().await.unwrap();
    assert_eq!(replica.state().await, Some(KeyState::Unfinished));
    assert_eq!(replica.pay().await, "201");
    assert_eq!(shop.provider.effects(), "charge 5, ship 5");
}

pub(crate) async fn a_retry_with_a_different_input_runs_no_step(shop: Shop) {
    let replica = shop.replica_with(|mut attempt| {
        attempt.amount = *attempt.shop.cart.lock();
        ship_if_reachable(attempt)
    });
    replica.fail_at("ship", Plan::RefuseConnection).await;
    *shop.cart.lock() = 5000;
    assert_eq!(replica.pay().await, "409 steps-diverged");
    assert_eq!(shop.provider.effects(), "charge 5");
    *shop.cart.lock() = 5;
    assert_eq!(replica.pay().await, "201");
    assert_eq!(shop.provider.effects(), "charge 5, ship 5");
}

pub(crate) async fn a_retry_with_steps_in_a_different_order_runs_no_step(shop: Shop) {
    shop.replica().fail_at("ship", Plan::ServerError).await;
    let replica = shop.replica_with(|mut attempt| async move {
        attempt.call("ship").await?;
        attempt.call("charge").await?;
        Ok(201)
    });
    assert_eq!(replica.pay().await, "409 steps-diverged");
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
    assert_eq!(shop.provider.effects(), "charge 5");
}

pub(crate) async fn the_order_of_object_keys_in_an_input_does_not_matter(shop: Shop) {
    let replica = shop.replica_with(|mut attempt| async move {
        // Each `HashMap` has its own random order.
        let input: HashMap<_, _> = ('a'..='z').zip(0..).collect();
        let provider = &attempt.shop.provider;
        attempt
            .steps
            .call("charge", &[input], |key| provider.send("charge", key, 5))
            .await?;
        Ok(201)
    });
    replica.fail_at("charge", Plan::LoseReply).await;
    assert_eq!(replica.pay().await, "201");
    assert_eq!(shop.provider.effects(), "charge 5");
}

pub(crate) async fn a_release_may_append_steps(shop: Shop) {
    shop.replica().fail_at("ship", Plan::LoseReply).await;
    let replica = shop.replica_with(|mut attempt| async move {
        for step in ["charge", "ship", "receipt"] {
            attempt.call(step).await?;
        }
        Ok(201)
    });
    assert_eq!(replica.pay().await, "201");
    assert_eq!(shop.provider.effects(), "charge 5, ship 5, receipt 5");
}

pub(crate) async fn a_retry_ships_the_cart_that_was_charged(shop: Shop) {
    let replica = shop.replica_with(pay_for_cart);
    replica.fail_at("ship", Plan::RefuseConnection).await;
    *shop.cart.lock() = 5000;
    assert_eq!(replica.pay().await, "201");
    assert_eq!(shop.provider.effects(), "charge 5, ship 5");
}

pub(crate) async fn a_value_after_an_effect_is_stored_at_once(shop: Shop) {
    let replica = shop.replica_with(|mut attempt| async move {
        attempt.call("charge").await?;
        attempt.read_cart().await?;
        Ok(500)
    });
    assert_eq!(replica.pay().await, "500 unfinished");
    assert_eq!(replica.steps().await, "charge: 5, cart: 5");
}

pub(crate) async fn a_value_is_never_in_doubt(shop: Shop) {
    let replica = shop.replica_with(|mut attempt| async move {
        attempt.call("charge").await?;
        attempt
            .steps
            .value("cart", &(), async || Err("no database"))
            .await
    });
    assert_eq!(replica.pay().await, "502 step-failed");
    assert_eq!(replica.steps().await, "charge: 5");
}

pub(crate) async fn a_journal_with_only_values_is_removed(shop: Shop) {
    let replica = shop.replica_with(pay_for_cart);
    replica.fail_at("charge", Plan::RefuseConnection).await;
    eventually("the entry is removed", async || {
        replica
            .runtime
            .id_of(None, ROUTE, "k")
            .await
            .unwrap()
            .is_none()
    })
    .await;
    assert_eq!(replica.journals().await, []);
    *shop.cart.lock() = 7;
    assert_eq!(replica.pay_with("k", 9).await, "201");
    assert_eq!(shop.provider.effects(), "charge 7, ship 7");
}

/// With the option `key`, the body is not part of the fingerprint.
pub(crate) async fn a_retry_cannot_use_the_price_of_another_item(shop: Shop) {
    #[idempotent(key = order, subject = "ada")]
    async fn pay(
        provider: Extension<Provider>,
        mut steps: Steps,
        Json((order, item)): Json<(u32, u32)>,
    ) -> Result<(), StepError> {
        steps.reference(order);
        let price = steps
            .value("price", &item, async || io::Result::Ok(item * 10))
            .await?;
        steps
            .call("charge", &price, |key| provider.send("charge", key, price))
            .await?;
        steps
            .call("ship", &item, |key| provider.send("ship", key, item))
            .await?;
        Ok(())
    }

    let replica = shop.clone().with_route(post(pay)).replica();
    let buy = |item: u32| replica.send(keyed("/pay", "k", format!("[1, {item}]")));
    shop.provider.next("charge", Plan::ServerError);
    assert_eq!(buy(5).await, "502 step-failed");
    assert_eq!(buy(5000).await, "409 steps-diverged");
    assert_eq!(buy(5).await, "200");
    assert_eq!(shop.provider.effects(), "charge 50, ship 5");
}
