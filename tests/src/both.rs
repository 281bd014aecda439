//! The same tests on PostgreSQL and on SQLite.

/// Makes a test of each function for each database. The test binary needs a type `Fixture` at its
/// root, with the functions `postgres` and `sqlite`. Each test gets such a value. An attribute
/// before the name of a test applies to its run on SQLite.
#[macro_export]
#[expect(
    clippy::crate_in_macro_def,
    reason = "each test binary has a type with this name"
)]
macro_rules! on_both {
    ($($(#[$on_sqlite:meta])* $test:ident)*) => {
        #[cfg(feature = "much-time")]
        mod postgres {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                #[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
                async fn $test() {
                    super::$test(crate::Fixture::postgres().await).await;
                }
            )*
        }
        mod sqlite {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                $(#[$on_sqlite])*
                async fn $test() {
                    super::$test(crate::Fixture::sqlite().await).await;
                }
            )*
        }
    };
}
