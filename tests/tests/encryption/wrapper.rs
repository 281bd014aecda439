//! Encryption lies outside of a store that wraps another one.

use std::{future::ready, sync::Arc, time::Duration};

use idempotent_runtime::{
    Caller, IdempotencyRuntime, MemoryStore, async_trait,
    store::{Encryption, Entry, Put, Result, StorageKey, Store, Token},
};
use idempotent_tests::postgres::PostgresDatabase;
use parking_lot::Mutex;

use super::{
    replica::{Replica, old_key},
    stores::{self, AnyStore},
};

/// Keeps a copy of each entry that it reads or writes.
struct RecordingStore {
    inner: AnyStore,
    has_inner: bool,
    seen: Arc<Mutex<Vec<Entry>>>,
}

#[async_trait]
impl Store for RecordingStore {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>> {
        let entry = self.inner.get(key).await?;
        self.seen.lock().extend(entry.clone());
        Ok(entry)
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Result<Put> {
        self.seen.lock().push(entry.clone());
        self.inner.put(key, entry, lifetime).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>> {
        self.inner.remove(key, token).await
    }

    fn inner(&self) -> Option<&dyn Store> {
        self.has_inner.then_some(&self.inner)
    }
}

#[tokio::test]
async fn a_wrapper_sees_only_ciphertext_which_a_replica_without_it_can_read() {
    for encryption in [None, Some(Encryption::new(old_key()))] {
        let database = PostgresDatabase::new().await;
        let inner: AnyStore = Arc::new(stores::postgres(database.pool(4)).await);
        let direct = Replica::new(&inner, encryption.clone()).with_pool(database.pool(1));
        let seen = Arc::default();
        let recording: AnyStore = Arc::new(RecordingStore {
            inner,
            has_inner: true,
            seen: Arc::clone(&seen),
        });
        let wrapped = Replica::new(&recording, encryption.clone()).with_pool(database.pool(1));
        for path in ["/plain", "/order", "/postgres", "/own"] {
            wrapped.complete(path, "secret-postgres").await;
            direct
                .send(path, "secret-postgres")
                .await
                .assert_replayed(201);
            let bytes: Vec<_> = seen
                .lock()
                .drain(..)
                .flat_map(|entry| entry.to_bytes())
                .collect();
            let has_secret = String::from_utf8_lossy(&bytes).contains("secret-");
            assert_eq!(has_secret, encryption.is_none(), "{path}");
        }
    }
}

#[tokio::test]
async fn a_wrapper_can_be_added_with_or_without_inner() {
    let store: AnyStore = Arc::new(MemoryStore::with_namespace("orders").unwrap());
    let once = async |store: AnyStore, result: u8| {
        let builder = IdempotencyRuntime::builder(Caller::shared()).store(store);
        let runtime = builder.encryption(Encryption::new(old_key())).build();
        let work = move || ready(Ok::<_, ()>(result));
        runtime.unwrap().once("job", Duration::MAX, work).await
    };
    assert_eq!(once(Arc::clone(&store), 1).await, Ok(1));
    for has_inner in [false, true] {
        let wrapper: AnyStore = Arc::new(RecordingStore {
            inner: Arc::clone(&store),
            has_inner,
            seen: Arc::default(),
        });
        assert_eq!(once(wrapper, 2).await, Ok(1));
    }
}
