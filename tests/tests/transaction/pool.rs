//! The connection pool of the application.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use idempotent_tests::{http::send, postgres::PostgresDatabase};
use sqlx::postgres::PgPoolOptions;

use crate::order_service::{OrderService, order};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_duplicates_need_no_connection() {
    let service = OrderService::on(PostgresDatabase::new().await, 5).await;
    let duplicates = join_all((0..50).map(|_| {
        let app = service.app.clone();
        async move { send(&app, order("k", "tea", "succeed", 1_500)).await }
    }));
    let others = async {
        idempotent_tests::http::until(|| service.runs.count() == 1).await;
        let mut slowest = Duration::ZERO;
        for _ in 0..20 {
            let start = Instant::now();
            assert_eq!(service.rows("milk").await, 0);
            slowest = slowest.max(start.elapsed());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        slowest
    };
    let (replies, slowest) = tokio::join!(duplicates, others);
    assert_eq!(replies.iter().filter(|reply| reply.is_replay()).count(), 49);
    assert!(
        slowest < Duration::from_secs(1),
        "an unrelated query took {slowest:?}"
    );
}

/// For example, the hook sets the tenant for which the connection writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_hooks_of_the_pool_run_for_each_transaction() {
    let database = PostgresDatabase::new().await;
    let prepared = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&prepared);
    let options = PgPoolOptions::new()
        .max_connections(1)
        .before_acquire(move |_, _| {
            count.fetch_add(1, Relaxed);
            Box::pin(async { Ok(true) })
        });
    let pool = options.connect_lazy(database.url()).unwrap();
    let service = OrderService::with_pool(pool).await;
    let before = prepared.load(Relaxed);
    for number in 0..20 {
        let reply = service.order(&number.to_string(), "tea", "succeed").await;
        reply.assert_fresh(201);
    }
    assert_eq!(prepared.load(Relaxed) - before, 20);
}
