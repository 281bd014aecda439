//! Where `Steps` works, and how a wrong set-up fails before any effect.

use std::time::Duration;

use axum::{Extension, Json, extract::Request, routing::post};
use idempotent_runtime::{
    IdempotencyLayer, OnLostRun, StepError, Steps, Tx, idempotent, testing::Fault,
};
use idempotent_tests::{
    http::{keyed, until},
    log::Log,
    redis::RedisServer,
};
use sqlx::Sqlite;
use tokio::time::sleep;

use crate::{
    database::Database,
    provider::{Plan, Provider},
    shop::{Replica, Shop, charge_and_ship, pay_for_cart, unguarded},
};

const SETUP_ERROR: &str = "500 misconfigured";
const KEY_MISSING: &str = "400 key-missing, retry: new-key";

fn below(layer: IdempotencyLayer, shop: Shop) -> Shop {
    shop.with_route(post(unguarded).layer(layer))
}

fn with_attribute_and_with_layer(shop: &Shop) -> [Replica; 2] {
    [
        shop.replica(),
        below(IdempotencyLayer::default(), shop.clone()).replica(),
    ]
}

async fn charge(provider: &Provider, steps: &mut Steps) -> Result<(), StepError> {
    steps
        .call("charge", &5, |key| provider.send("charge", key, 5))
        .await
        .map(drop)
}

pub(crate) async fn steps_can_be_the_last_argument(shop: Shop) {
    #[idempotent]
    async fn pay(provider: Extension<Provider>, mut steps: Steps) -> Result<(), StepError> {
        charge(&provider, &mut steps).await
    }

    let replica = shop.clone().with_route(post(pay)).replica();
    assert_eq!(replica.send(without_key()).await, KEY_MISSING);
    replica.fail_at("charge", Plan::LoseReply).await;
    assert_eq!(replica.pay().await, "200");
    assert_eq!(replica.pay().await, "200 replay");
    assert_eq!(shop.provider.effects(), "charge 5");
}

pub(crate) async fn steps_work_below_the_layer(shop: Shop) {
    let replica = below(IdempotencyLayer::default(), shop.clone()).replica();
    replica.fail_at("ship", Plan::LoseReply).await;
    assert_eq!(replica.pay_with("k", 9).await, "422 key-reused");
    assert_eq!(replica.pay().await, "201");
    assert_eq!(replica.pay().await, "201 replay");
    assert_eq!(shop.provider.effects(), "charge 5, ship 5");
}

pub(crate) async fn steps_work_with_a_key_from_an_argument(shop: Shop) {
    #[idempotent(key = event.0, subject = "webhooks")]
    async fn pay(
        provider: Extension<Provider>,
        mut steps: Steps,
        event: Json<Option<u32>>,
    ) -> Result<(), StepError> {
        charge(&provider, &mut steps).await
    }

    let replica = shop.clone().with_route(post(pay)).replica();
    assert_eq!(replica.send(keyed("/pay", "k", "null")).await, KEY_MISSING);
    shop.provider.next("charge", Plan::LoseReply);
    for expected in ["502 step-failed", "200", "200 replay"] {
        assert_eq!(replica.send(without_key()).await, expected);
    }
    assert_eq!(shop.provider.effects(), "charge 5");
}

fn without_key() -> Request {
    let mut request = keyed("/pay", "k", "5");
    request.headers_mut().remove("idempotency-key");
    request
}

pub(crate) async fn steps_need_a_key(shop: Shop) {
    for replica in with_attribute_and_with_layer(&shop) {
        assert_eq!(replica.send(without_key()).await, KEY_MISSING);
    }
    assert_eq!(shop.provider.effects(), "");
}

pub(crate) async fn steps_fail_closed(shop: Shop) {
    for replica in with_attribute_and_with_layer(&shop) {
        replica.link.down(Fault::Fail);
        assert_eq!(replica.pay().await, "503 store-unavailable");
    }
    assert_eq!(shop.provider.effects(), "");
}

pub(crate) async fn no_step_runs_if_the_attribute_is_forgotten(shop: Shop) {
    let (log, _guard) = Log::begin();
    let replica = shop.clone().with_route(post(unguarded)).replica();
    assert_eq!(replica.pay().await, SETUP_ERROR);
    assert_eq!(log.with("add `#[idempotent]`").len(), 1);
    assert_eq!(shop.provider.effects(), "");
}

pub(crate) async fn steps_cannot_be_extracted_twice(shop: Shop) {
    #[idempotent]
    async fn pay(
        provider: Extension<Provider>,
        mut steps: Steps,
        _second: Steps,
    ) -> Result<(), StepError> {
        charge(&provider, &mut steps).await
    }

    let replica = shop.clone().with_route(post(pay)).replica();
    assert_eq!(replica.pay().await, SETUP_ERROR);
    assert_eq!(shop.provider.effects(), "");
}

pub(crate) async fn no_step_starts_after_the_handler_has_returned(shop: Shop) {
    let (log, _guard) = Log::begin();
    let replica = shop.replica_with(|attempt| async move {
        tokio::spawn(async move {
            sleep(Duration::from_secs(1)).await;
            charge_and_ship(attempt).await
        });
        Ok(202)
    });
    assert_eq!(replica.pay().await, "202");
    until(|| !log.with("run all steps before it returns").is_empty()).await;
    assert_eq!(shop.provider.effects(), "");
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn no_step_runs_on_a_store_without_journals() {
    let (log, _guard) = Log::begin();
    let server = RedisServer::start();
    let shop = Shop::without_journals(&server).await;
    for replica in with_attribute_and_with_layer(&shop) {
        assert_eq!(replica.pay().await, SETUP_ERROR);
    }
    assert_eq!(log.with("the store has no journals").len(), 2);
    assert_eq!(shop.provider.effects(), "");
}

#[tokio::test]
async fn no_step_runs_beside_the_option_transaction() {
    /// The macro cannot see through this name.
    type Workflow = Steps;

    #[idempotent(transaction)]
    async fn pay(
        provider: Extension<Provider>,
        mut steps: Workflow,
        _tx: Tx<Sqlite>,
    ) -> Result<(), StepError> {
        charge(&provider, &mut steps).await
    }

    let (log, _guard) = Log::begin();
    let database = Database::<Sqlite>::new().await;
    let shop = database.shop().with_route(post(pay));
    assert_eq!(shop.replica().pay().await, SETUP_ERROR);
    assert_eq!(log.with("use `steps.transaction`").len(), 1);
    assert_eq!(shop.provider.effects(), "");
}

pub(crate) async fn on_lost_run_does_nothing_beside_steps(shop: Shop) {
    #[idempotent(on_lost_run = "unknown")]
    async fn pay(provider: Extension<Provider>, mut steps: Steps) -> Result<(), StepError> {
        charge(&provider, &mut steps).await
    }

    let shop = shop.with_route(post(pay));
    shop.replica().crash_during_charge().await;
    assert_eq!(shop.replica().pay().await, "200");
    assert_eq!(shop.provider.effects(), "charge 5");
}

pub(crate) async fn below_the_layer_the_first_step_replaces_the_whole_run(shop: Shop) {
    let shop = below(
        IdempotencyLayer::default().on_lost_run(OnLostRun::Unknown),
        shop,
    );
    shop.replica().crash_during_charge().await;
    let replica = shop.replica();
    assert_eq!(replica.steps().await, "charge: in doubt");
    shop.provider.next("ship", Plan::Panic);
    assert!(tokio::spawn(replica.pay()).await.unwrap_err().is_panic());
    assert_eq!(replica.pay().await, "201");
    assert_eq!(shop.provider.effects(), "charge 5, ship 5");
}

pub(crate) async fn below_the_layer_a_first_value_replaces_the_whole_run(shop: Shop) {
    let shop = below(
        IdempotencyLayer::default().on_lost_run(OnLostRun::Unknown),
        shop,
    );
    let crashed = shop.replica_with(|mut attempt| async move {
        attempt.read_cart().await?;
        attempt.shop.provider.gate.pass().await;
        Ok(201)
    });
    let _payment = crashed.pay_until_gate().await;
    crashed.link.down(Fault::Hang);
    let replica = shop.replica_with(pay_for_cart);
    assert_eq!(replica.journals().await, []);
    // There was no effect, so the retry reads the cart again.
    *shop.cart.lock() = 7;
    replica.fail_at("ship", Plan::LoseReply).await;
    assert_eq!(replica.steps().await, "cart: 7, charge: 7, ship: in doubt");
    assert_eq!(replica.pay().await, "201");
}
