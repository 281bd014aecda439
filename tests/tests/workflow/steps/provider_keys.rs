//! Which calls get the same provider key.

use axum::{Router, routing::post};
use idempotent_runtime::{
    MemoryStore, idempotent,
    operator::KeyState,
    store::{SqlStore, Store as _},
    testing::LeasedStore,
};
use idempotent_tests::{
    http::{InMemory, keyed, send},
    provider::{DAY, Plan, Provider},
    redis::{RedisServer, assuming_durable},
    shop::Shop,
};
use sqlx::{Postgres, Sqlite};
use tokio::time::advance;

use super::{database::Database, scripts::pay_for_cart};

pub(crate) async fn steps_with_the_same_name_get_different_keys(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call("instalment").await?;
        attempt.call("instalment").await?;
        Ok(201)
    });
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "instalment 5, instalment 5");
}

#[tokio::test(start_paused = true)]
async fn a_provider_key_has_the_form_of_a_uuid_of_version_4() {
    #[idempotent(shared_scope)]
    async fn receiver() {}

    let shop = Shop::on(MemoryStore::new());
    assert_eq!(shop.replica().pay("a").await, "201");
    let key = shop.provider.keys("charge").remove(0);
    assert_eq!((key.len(), &key[14..15]), (36, "4"), "{key}");
    let app = InMemory::shared().on(Router::new().route("/", post(receiver)));
    send(&app, keyed("/", &key, "")).await.assert_fresh(200);
}

pub(crate) async fn each_caller_and_idempotency_key_gets_its_own_provider_keys(shop: Shop) {
    let replica = shop.replica();
    for (user, key) in [("ann", "a"), ("ann", "b"), ("bob", "a")] {
        assert_eq!(replica.pay_as(user, key).await, "201");
    }
    assert_eq!(
        shop.provider.all_effects(),
        ["charge 5, ship 5"; 3].join(", ")
    );
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn two_namespaces_get_different_keys() {
    let provider = Provider::default();
    let redis = RedisServer::start();
    let postgres = Database::<Postgres>::new().await;
    let sqlite = Database::<Sqlite>::new().await;
    for number in 0..2 {
        let name = |store| format!("{store}-{number}");
        for mut shop in [
            Shop::on(MemoryStore::with_namespace(&name("memory")).unwrap()),
            Shop::on(
                assuming_durable()
                    .connect(&redis.url(), &name("redis"))
                    .await
                    .unwrap(),
            ),
            Shop::on(
                SqlStore::new(postgres.pool.clone(), &name("postgres"))
                    .await
                    .unwrap(),
            ),
            Shop::on(
                SqlStore::new(sqlite.pool.clone(), &name("sqlite"))
                    .await
                    .unwrap(),
            ),
        ] {
            shop.provider = provider.clone();
            let replica = shop.replica();
            assert_eq!(replica.journals().await, []);
            replica.fail_at("charge", "a", Plan::LoseReply).await;
        }
    }
    assert_eq!(provider.all_effects(), ["charge 5"; 8].join(", "));
}

#[tokio::test(start_paused = true)]
async fn a_lost_journal_causes_no_second_charge_even_with_a_different_payload() {
    let store = LeasedStore::new();
    let shop = Shop::on(store.clone());
    shop.replica().fail_at("charge", "a", Plan::LoseReply).await;
    store.clear();
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(shop.replica().pay_with("a", 9).await, "502 workflow-failed");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn a_forgotten_request_runs_again_with_new_keys(shop: Shop) {
    let replica = shop.replica();
    for amount in [5, 5, 9] {
        assert_eq!(replica.pay_with("a", amount).await, "201");
        assert_eq!(replica.pay_with("a", amount).await, "201 replay");
        let forgotten = replica
            .runtime
            .operator()
            .forget(replica.id("a").await)
            .await
            .unwrap();
        assert!(matches!(forgotten, Some(KeyState::Finished { .. })));
        assert_eq!(replica.state("a").await, None);
        assert_eq!(replica.journals().await, []);
    }
    assert_eq!(
        shop.provider.all_effects(),
        "charge 5, ship 5, charge 5, ship 5, charge 9, ship 9"
    );
}

pub(crate) async fn an_attempt_without_an_effect_does_not_bring_the_old_keys_back(shop: Shop) {
    let replica = shop.replica_with(pay_for_cart);
    assert_eq!(replica.pay("a").await, "201");
    replica
        .runtime
        .operator()
        .forget(replica.id("a").await)
        .await
        .unwrap();
    let fails_at_once = shop.replica_with(async |_| Err("no database".into()));
    assert_eq!(fails_at_once.pay("a").await, "502 workflow-failed");
    *shop.cart.lock() = 7;
    replica.fail_at("charge", "a", Plan::RefuseConnection).await;
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(
        shop.provider.all_effects(),
        "charge 5, ship 5, charge 7, ship 7"
    );
}

pub(crate) async fn the_empty_journal_of_a_forgotten_request_expires_after_a_week(shop: Shop) {
    let replica = shop.replica();
    assert_eq!(replica.pay("a").await, "201");
    let id = replica.id("a").await;
    replica.runtime.operator().forget(id).await.unwrap();
    advance(6 * DAY).await;
    assert!(replica.link.get(&id).await.unwrap().is_some());
    advance(DAY).await;
    assert_eq!(replica.link.get(&id).await.unwrap(), None);
}
