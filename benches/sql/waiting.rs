//! The latency of an unrelated query while many duplicates wait.

use std::time::{Duration, Instant};

use super::{
    service::{self, PostgresService, fresh_key, request, send},
    stats::percentile,
};

const DUPLICATES: usize = 50;

pub(crate) async fn report(url: &str) {
    let PostgresService { app, pool, .. } = service::postgres(url).await;
    let key = fresh_key();
    let duplicates: Vec<_> = (0..DUPLICATES)
        .map(|_| {
            let app = app.clone();
            tokio::task::spawn(async move { send(&app, request("/slow/3000", key)).await })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(200)).await;
    let mut times = Vec::new();
    while !duplicates.iter().any(tokio::task::JoinHandle::is_finished) {
        let start = Instant::now();
        let count: i64 =
            sqlx::query_scalar("SELECT count(*) FROM pg_class WHERE relname = 'orders'")
                .fetch_one(&pool)
                .await
                .expect("the database answers");
        times.push(start.elapsed().as_secs_f64() * 1e3);
        assert_eq!(count, 1);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    for duplicate in duplicates {
        duplicate.await.expect("answered");
    }
    println!("MS unrelated_request_p99 {:.1}", percentile(&times, 99));
}
