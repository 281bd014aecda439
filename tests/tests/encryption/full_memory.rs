//! What a full `MemoryStore` does with encrypted records.

use std::{sync::Arc, time::Duration};

use idempotent_runtime::{
    MemoryStore,
    store::{Encryption, WhenFull},
};
use tokio::time::advance;

use super::{
    replica::{Replica, large, old_key},
    stores::AnyStore,
};

fn small_store() -> AnyStore {
    let store = MemoryStore::new().when_full(WhenFull::Evict);
    Arc::new(store.try_max_bytes(16 << 10).unwrap())
}

#[tokio::test(start_paused = true)]
async fn the_retry_of_a_dropped_response_gets_a_503_instead_of_a_409() {
    for (encryption, status) in [(None, 409), (Some(Encryption::new(old_key())), 503)] {
        let replica = Replica::new(&small_store(), encryption);
        let body = large("tea");
        replica.send("/plain", &body).await.assert_fresh(201);
        assert_eq!(replica.send("/plain", &body).await.status, status);
        assert_eq!(replica.effect_count(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn the_record_of_a_workflow_is_not_evicted() {
    let replica = Replica::encrypting(&small_store());
    replica.complete("/order", "tea").await;
    for number in 0..100 {
        advance(Duration::from_millis(1)).await;
        replica.complete("/plain", &number.to_string()).await;
    }
    // The store has evicted a younger record.
    replica.send("/plain", "0").await.assert_fresh(201);
    replica.send("/order", "tea").await.assert_replayed(201);
}
