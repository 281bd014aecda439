//! The store contract on the server at `TEST_REDIS_URL`, or on a new server without this variable.

use std::env;

use idempotent_runtime::{
    store::{LockedStore, RedisCache, Store as _, Token},
    testing,
};
use idempotent_tests::redis::{RedisServer, assuming_durable};

use super::{journals::the_worker_finishes_payments, lock::locks_and_caches_work};

/// The server may have other data. So this test has a namespace of its own, and uses only the
/// commands of the store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_stores_keep_their_contract() {
    let server;
    let url = if let Ok(url) = env::var("TEST_REDIS_URL") {
        url
    } else {
        server = RedisServer::start();
        server.url()
    };
    let unique = u128::from_le_bytes(*Token::unique().as_bytes());
    let store = assuming_durable()
        .connect(&url, &format!("tests-{unique:x}"))
        .await
        .unwrap();
    store.probe().await.expect("the server can be reached");
    testing::contract(async || store.clone()).await;
    testing::contract(async || LockedStore::new(RedisCache::new(store.clone()))).await;
    locks_and_caches_work(&store).await;
    the_worker_finishes_payments(&store, async || ()).await;
}
