//! A store that wraps `PostgresStore`.

use std::time::Duration;

use idempotent_runtime::{
    PostgresStore, async_trait,
    store::{self, Entry, Put, StorageKey, Store, Token},
};

use crate::shop::{Paused, Shop, pause_after_commit, runtime};

struct Wrapper(PostgresStore);

#[async_trait]
impl Store for Wrapper {
    async fn get(&self, key: &StorageKey) -> store::Result<Option<Entry>> {
        self.0.get(key).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> store::Result<Put> {
        self.0.put(key, entry, lifetime).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> store::Result<Option<Entry>> {
        self.0.remove(key, token).await
    }

    fn inner(&self) -> Option<&dyn Store> {
        Some(&self.0)
    }
}

#[tokio::test]
async fn the_record_commits_with_the_order_behind_a_wrapper() {
    let shop = Shop::new().await;
    let store = PostgresStore::new(shop.database.pool(4), "orders").await;
    let runtime = runtime(Wrapper(store.unwrap()), shop.settings.clone());
    let first = Paused::start_in(runtime, &shop, pause_after_commit).await;

    shop.good_replica().await.order().await.assert_replayed(201);
    first.finish().await.assert_fresh(201);
    assert_eq!(shop.order_ids().await, [1]);
}
