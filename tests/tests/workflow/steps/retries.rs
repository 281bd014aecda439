//! A retry continues the journal, if it has the same payload and meets the same steps.

use std::{collections::HashMap, io};

use axum::{Json, routing::post};
use futures_util::future::join_all;
use idempotent_runtime::{
    BoxError, idempotent,
    operator::KeyState,
    store::Store as _,
    workflow::{Steps, Workflow},
};
use idempotent_tests::{
    http::keyed,
    provider::{DAY, KEYS, Plan, Provider, is_refused, order},
    shop::{Replica, Shop, checkout::Checkout},
};
use serde::{Deserialize, Serialize};
use tokio::time::advance;

use super::scripts::{pay_for_cart, ship_if_reachable};

pub(crate) async fn a_retry_continues_after_the_last_stored_result(shop: Shop) {
    shop.replica().fail_at("ship", "a", Plan::LoseReply).await;
    let replica = shop.replica();
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.replica().pay("a").await, "201 replay");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
    assert_eq!(shop.provider.calls("charge"), 1);
    assert_eq!(replica.journals().await, []);
}

pub(crate) async fn concurrent_retries_continue_a_journal_once(shop: Shop) {
    let replicas = [shop.replica(), shop.replica(), shop.replica()];
    replicas[0]
        .fail_at("ship", "a", Plan::RefuseConnection)
        .await;
    let retries = replicas.iter().cycle().take(9).map(|it| it.pay("a"));
    let mut replies = join_all(retries).await;
    replies.retain(|reply| reply != "201 replay");
    assert_eq!(replies, ["201"]);
    assert_eq!(shop.provider.calls("ship"), 2);
}

pub(crate) async fn a_different_payload_never_takes_over_a_journal(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        // The input of this step does not show the payload, so only the fingerprint differs.
        let (provider, order) = (attempt.provider, attempt.order);
        attempt
            .steps
            .call("charge", &(), KEYS, |key| {
                provider.send("charge", Some(key), order)
            })
            .await?;
        attempt.call("ship").no_effect_if(is_refused).await?;
        Ok(201)
    });
    replica.fail_at("ship", "a", Plan::RefuseConnection).await;
    let before = replica.decidable("a").await;
    assert_eq!(replica.pay_with("a", 5000).await, "422 key-reused");
    assert_eq!(replica.only_journal().await.version, before.version);
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

pub(crate) async fn a_payment_in_doubt_cannot_change_its_method_or_its_field_order(shop: Shop) {
    #[derive(Serialize, Deserialize)]
    struct PayBy {
        method: String,
    }

    impl Workflow for PayBy {
        const NAME: &str = "pay-by";
        type State = Provider;
        type Response = ();

        async fn run(self, provider: &Provider, steps: &mut Steps) -> Result<(), BoxError> {
            let order = order("a");
            let charge = |key| provider.send(&self.method, Some(key), &order);
            steps.call(&self.method, &5, KEYS, charge).await?;
            Ok(())
        }
    }

    #[idempotent(workflow)]
    async fn pay(Json(payment): Json<PayBy>) -> PayBy {
        payment
    }

    let shop = shop.with_route(post(pay)).with_workflow::<PayBy>();
    let replica = shop.replica();
    shop.provider.next("card", Plan::LoseReply);
    for (body, expected) in [
        (r#"{"method":"card","cart":1}"#, "502 workflow-failed"),
        (r#"{"method":"wallet","cart":1}"#, "422 key-reused"),
        (r#"{"cart":1,"method":"card"}"#, "422 key-reused"),
        (r#"{"method":"card","cart":1}"#, "200"),
    ] {
        assert_eq!(
            replica.send(keyed("/checkout", "a", body)).await,
            expected,
            "{body}"
        );
    }
    assert_eq!(shop.provider.all_effects(), "card 5");
}

pub(crate) async fn an_open_journal_does_not_expire(shop: Shop) {
    let replica = shop.replica_with(ship_if_reachable);
    replica.fail_at("ship", "a", Plan::RefuseConnection).await;
    advance(1000 * DAY).await;
    replica.link.purge().await.unwrap();
    assert_eq!(replica.state("a").await, Some(KeyState::Unfinished));
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

pub(crate) async fn a_retry_with_a_different_input_runs_no_step(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        attempt.amount = *attempt.cart.lock();
        ship_if_reachable(attempt).await
    });
    replica.fail_at("ship", "a", Plan::RefuseConnection).await;
    *shop.cart.lock() = 5000;
    assert_eq!(replica.pay("a").await, "409 steps-diverged");
    assert_eq!(shop.provider.all_effects(), "charge 5");
    *shop.cart.lock() = 5;
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

pub(crate) async fn a_retry_with_steps_in_a_different_order_runs_no_step(shop: Shop) {
    shop.replica().fail_at("ship", "a", Plan::ServerError).await;
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call("ship").await?;
        attempt.call("charge").await?;
        Ok(201)
    });
    assert_eq!(replica.pay("a").await, "409 steps-diverged");
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn the_order_of_object_keys_in_an_input_does_not_matter(shop: Shop) {
    let replica = shop.replica_with(async |attempt| {
        // Each `HashMap` has its own random order.
        let input: HashMap<_, _> = ('a'..='z').zip(0..).collect();
        let provider = attempt.provider;
        attempt
            .steps
            .call("charge", &[input], KEYS, |key| provider.charge(Some(key)))
            .await?;
        Ok(201)
    });
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

/// The spelling of a number depends on the version and the features of `serde_json`.
pub(crate) async fn a_number_in_an_input_counts_by_its_exact_value(shop: Shop) {
    fn replica_sending(
        shop: &Shop,
        amount: impl Serialize + Copy + Send + Sync + 'static,
    ) -> Replica {
        shop.replica_with(async move |attempt| {
            let provider = attempt.provider;
            let charge = |key| provider.charge(Some(key));
            attempt.steps.call("charge", &amount, KEYS, charge).await?;
            Ok(201)
        })
    }
    let amount = 25_000_000_000_000_000_000_u128;
    replica_sending(&shop, amount)
        .fail_at("charge", "a", Plan::LoseReply)
        .await;
    let other = replica_sending(&shop, amount + 1);
    assert_eq!(other.pay("a").await, "409 steps-diverged");
    assert_eq!(replica_sending(&shop, 2.5e19).pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn a_journal_continues_with_steps_that_it_does_not_have_yet(shop: Shop) {
    shop.replica().fail_at("ship", "a", Plan::LoseReply).await;
    let replica = shop.replica_with(async |mut attempt| {
        for step in ["charge", "ship", "receipt"] {
            attempt.call(step).await?;
        }
        Ok(201)
    });
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5, receipt 5");
}

pub(crate) async fn a_retry_ships_the_cart_that_was_charged(shop: Shop) {
    let replica = shop.replica_with(pay_for_cart);
    replica.fail_at("ship", "a", Plan::RefuseConnection).await;
    *shop.cart.lock() = 5000;
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

pub(crate) async fn a_value_after_an_effect_is_stored_at_once(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call("charge").await?;
        attempt.read_cart().await?;
        Err("the invoice cannot be rendered".into())
    });
    assert_eq!(replica.pay("a").await, "502 workflow-failed");
    assert_eq!(replica.steps().await, "charge: 5, cart: 5");
}

pub(crate) async fn a_value_is_never_in_doubt(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call("charge").await?;
        Ok(attempt
            .steps
            .value("cart", &(), async || Err("no database"))
            .await?)
    });
    assert_eq!(replica.pay("a").await, "502 workflow-failed");
    assert_eq!(replica.steps().await, "charge: 5");
}

pub(crate) async fn a_value_stays_if_the_first_call_had_no_effect(shop: Shop) {
    let replica = shop.replica_with(pay_for_cart);
    replica.fail_at("charge", "a", Plan::RefuseConnection).await;
    assert_eq!(replica.steps().await, "cart: 5");
    *shop.cart.lock() = 7;
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

/// With the option `key`, the body is not part of the fingerprint.
pub(crate) async fn a_retry_cannot_use_the_price_of_another_item(shop: Shop) {
    #[idempotent(workflow, key = order, subject = "ada")]
    async fn pay(Json((order, item)): Json<(u32, u32)>) -> Checkout {
        assert_eq!(order, 1);
        Checkout::of(item)
    }

    let shop = shop.with_route(post(pay));
    let replica = shop.replica_with(async |mut attempt| {
        let item = attempt.amount;
        let price = async || io::Result::Ok(item * 10);
        attempt.amount = attempt.steps.value("price", &(), price).await?;
        attempt.call("charge").await?;
        attempt.amount = item;
        attempt.call("ship").await?;
        Ok(200)
    });
    let buy = |item: u32| replica.send(keyed("/checkout", "a", format!("[1, {item}]")));
    shop.provider.next("charge", Plan::ServerError);
    assert_eq!(buy(5).await, "502 workflow-failed");
    assert_eq!(buy(5000).await, "200");
    assert_eq!(shop.provider.all_effects(), "charge 50, ship 5");
}
