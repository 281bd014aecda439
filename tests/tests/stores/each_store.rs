//! The stores on which the promises are checked.

use idempotent_runtime::{lock::InProcessLock, store::LockedStore};
pub(crate) use idempotent_tests::each_store::{leased, memory, sqlite};
#[cfg(feature = "much-time")]
pub(crate) use idempotent_tests::each_store::{postgres, redis};
use idempotent_tests::{
    each_store::{REPLICAS, Test, without_server},
    service::Service,
};

use crate::faulty_cache::MapCache;

pub(crate) fn cache_and_lock(test: Test<'_>) {
    let (cache, lock) = (MapCache::default(), InProcessLock::new());
    let store = |_| LockedStore::new(cache.clone()).lock(lock.clone());
    without_server(|| Service::on((0..REPLICAS).map(store)), test);
}
