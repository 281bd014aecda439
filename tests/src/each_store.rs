//! Runs a test on one store. Up to three replicas connect to the store, each by connections of its
//! own. The test takes a [`Service`], or a fixture that is made from one.

use futures_util::future::{LocalBoxFuture, try_join_all};
#[cfg(feature = "much-time")]
use idempotent_runtime::PostgresStore;
use idempotent_runtime::{Error, MemoryStore, SqliteStore, store::Store};
use tokio::runtime::Builder;

#[cfg(feature = "much-time")]
use crate::{
    postgres::PostgresDatabase,
    redis::{RedisCluster, RedisSentinel, RedisServer, assuming_durable},
};
use crate::{service::Service, sqlite::SqliteFile};

/// The number of replicas that have connections of their own.
pub const REPLICAS: usize = 3;

/// Makes a test of each promise for each store. Its name is `promise::store`. The test binary needs
/// a module `each_store` at its root, with a function for each store.
///
/// With the feature `servers`, `[memory, leased] encrypted [leased]` also makes the test
/// `promise::encrypted::leased`, whose replicas have an encryption key.
#[macro_export]
#[expect(
    clippy::crate_in_macro_def,
    reason = "a test binary can add stores of its own"
)]
macro_rules! stores {
    ($([$($store:ident),*] $(encrypted [$($encrypted:ident),+])? => $promises:tt)+) => {
        $( $crate::stores!(@group [$($store)*] [$($($encrypted)+)?] $promises); )+
    };
    (@group $stores:tt $encrypted:tt { $($file:ident::$promise:ident,)+ }) => {
        $( $crate::stores!(@promise $stores $encrypted $file $promise); )+
    };
    (@promise [$($store:ident)*] [$($encrypted:ident)*] $file:ident $promise:ident) => {
        mod $promise {
            const TEST: $crate::each_store::Test<'_> =
                &|service| Box::pin(super::$file::$promise(service.into()));

            $( $crate::stores!(@store $store TEST); )*

            #[cfg(feature = "servers")]
            mod encrypted {
                $( $crate::stores!(@test $encrypted &|service| {
                    super::TEST(service.with_form($crate::stored_form::StoredForm::Ciphertext))
                }); )*
            }
        }
    };
    (@store memory $($rest:tt)+) => { $crate::stores!(@test memory $($rest)+); };
    (@store leased $($rest:tt)+) => { $crate::stores!(@test leased $($rest)+); };
    (@store cache_and_lock $($rest:tt)+) => { $crate::stores!(@test cache_and_lock $($rest)+); };
    (@store sqlite $($rest:tt)+) => { $crate::stores!(@test sqlite $($rest)+); };
    (@store $($rest:tt)+) => {
        $crate::stores!(@test
            #[cfg(feature = "much-time")]
            #[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
            $($rest)+
        );
    };
    (@test $(#[$attribute:meta])* $store:ident $test:expr) => {
        #[test]
        $(#[$attribute])*
        fn $store() {
            crate::each_store::$store($test);
        }
    };
}

/// A test. It is not generic, so that the set-up of each store is compiled only once.
pub type Test<'a> = &'a dyn Fn(Service) -> LocalBoxFuture<'static, ()>;

/// Runs the test on a `MemoryStore`, with a paused clock.
pub fn memory(test: Test<'_>) {
    without_server(|| Service::on([MemoryStore::new()]), test);
}

/// Runs the test on a `LeasedStore`, with a paused clock.
pub fn leased(test: Test<'_>) {
    without_server(Service::default, test);
}

/// Uses a paused clock, so the test does not wait.
///
/// # Panics
///
/// Tokio does not start.
pub fn without_server(service: impl FnOnce() -> Service, test: Test<'_>) {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build();
    let test = async {
        let mut service = service();
        service.has_paused_clock = true;
        test(service).await;
    };
    runtime.expect("a runtime").block_on(test);
}

/// Runs the test on a single Redis server.
#[cfg(feature = "much-time")]
pub fn redis(test: Test<'_>) {
    let server = RedisServer::start();
    let store = async || assuming_durable().connect(&server.url(), "tests").await;
    on_server(on_stores(store, test));
}

/// Runs the test on a Redis master that is found through Sentinel.
#[cfg(feature = "much-time")]
pub fn sentinel(test: Test<'_>) {
    let servers = RedisSentinel::start();
    let store = || assuming_durable().connect_sentinel(servers.urls(), servers.name(), "tests");
    on_server(on_stores(store, test));
}

/// Runs the test on a Redis Cluster.
#[cfg(feature = "much-time")]
pub fn cluster(test: Test<'_>) {
    let servers = RedisCluster::start();
    let store = || assuming_durable().connect_cluster(servers.urls(), "tests");
    on_server(on_stores(store, test));
}

/// Runs the test on PostgreSQL.
#[cfg(feature = "much-time")]
pub fn postgres(test: Test<'_>) {
    on_server(async {
        let database = PostgresDatabase::new().await;
        PostgresStore::migrate(&database.pool(1)).await?;
        on_stores(|| PostgresStore::new(database.pool(3), "tests"), test).await
    });
}

/// Runs the test on SQLite.
pub fn sqlite(test: Test<'_>) {
    on_server(async {
        let file = SqliteFile::new();
        SqliteStore::migrate(&file.pool()).await?;
        on_stores(|| SqliteStore::new(file.pool(), "tests"), test).await
    });
}

fn on_server(test: impl Future<Output = Result<(), Error>>) {
    let runtime = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    let result = runtime.expect("a runtime").block_on(test);
    result.expect("the store can be used");
}

async fn on_stores<S: Store>(
    connect: impl AsyncFn() -> Result<S, Error>,
    test: Test<'_>,
) -> Result<(), Error> {
    let service = Service::on(try_join_all((0..REPLICAS).map(|_| connect())).await?);
    test(service).await;
    Ok(())
}
