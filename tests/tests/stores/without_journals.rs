//! What a store without journals cannot do, and how the library says so.

use idempotent_runtime::{ErrorKind, lock::InProcessLock, store::LockedStore};
use idempotent_tests::service::Service;

use crate::faulty_cache::MapCache;

fn service() -> Service {
    Service::on([LockedStore::new(MapCache::default()).lock(InProcessLock::new())])
}

#[tokio::test(start_paused = true)]
async fn forget_says_that_it_needs_journals_and_keeps_the_record() {
    let replica = service().replica();
    replica.send("/", "tea").await.assert_fresh(201);
    let error = replica
        .runtime
        .forget(None, "POST /", "k")
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Store);
    assert!(
        error.to_string().contains("has no journals: use"),
        "{error}"
    );
    replica.send("/", "tea").await.assert_replayed(201);
}
