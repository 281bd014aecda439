//! The time to render admin pages, with few and with many open journals.

use std::{path::Path, time::Instant};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::Request,
};
use futures_util::{StreamExt as _, stream};
use idempotent_runtime::{
    MemoryStore,
    admin::{Admin, Operator},
};
use sqlx::PgPool;
use tower::ServiceExt as _;

use super::{
    postgres_server, redis_server,
    service::{Service, sqlite_pool},
    stats,
};

const FEW: usize = 1_000;
const MANY: usize = 100_000;
const ROUNDS: usize = 101;
const CONCURRENT_REQUESTS: usize = 8;

pub(crate) async fn report() {
    compare("memory", [in_memory(FEW).await, in_memory(MANY).await]).await;

    let directory = tempfile::tempdir().expect("a directory");
    let few = on_sqlite(&directory.path().join("few.db"), FEW).await;
    let many = on_sqlite(&directory.path().join("many.db"), MANY).await;
    compare("sqlite", [few, many]).await;

    let servers = [(); 2].map(|()| redis_server::Server::start());
    let few = fill(Service::on_redis(&servers[0].url()).await, FEW).await;
    let many = fill(Service::on_redis(&servers[1].url()).await, MANY).await;
    compare("redis", [few, many]).await;
    drop(servers);

    let servers = [(); 2].map(|()| postgres_server::Server::start());
    let few = on_postgres(&servers[0].url(), FEW).await;
    let many = on_postgres(&servers[1].url(), MANY).await;
    compare("postgres", [few, many]).await;
}

async fn compare(store: &str, routers: [Router; 2]) {
    for page in ["journals", "overview"] {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            for (router, times) in routers.iter().zip(&mut times) {
                let request = Request::get(format!("/{page}")).body(Body::empty());
                let start = Instant::now();
                let Ok(response) = router.clone().oneshot(request.expect("a request")).await;
                let html = to_bytes(response.into_body(), usize::MAX).await;
                times.push(start.elapsed().as_secs_f64());
                assert!(String::from_utf8_lossy(&html.expect("a page")).contains("POST /failing"));
            }
        }
        stats::print_comparison(&format!("{store}_admin_{page}"), &["1k", "100k"], &times);
    }
}

async fn in_memory(journals: usize) -> Router {
    fill(
        Service::new(MemoryStore::new().max_bytes(8 << 30)),
        journals,
    )
    .await
}

async fn on_sqlite(path: &Path, journals: usize) -> Router {
    fill(Service::on_sqlite(sqlite_pool(path).await).await, journals).await
}

async fn on_postgres(url: &str, journals: usize) -> Router {
    let pool = PgPool::connect(url).await.expect("the server answers");
    let router = fill(Service::on_postgres(pool.clone()).await, journals).await;
    let vacuum = sqlx::raw_sql("VACUUM ANALYZE idempotency_records");
    vacuum.execute(&pool).await.expect("statistics");
    router
}

/// Opens the journals, and returns the admin router. Each journal has its own caller, because the
/// open journals of one caller are limited.
async fn fill(service: Service, journals: usize) -> Router {
    stream::iter(0..journals)
        .for_each_concurrent(CONCURRENT_REQUESTS, async |customer| {
            assert_eq!(service.send_as(customer, "/failing", 0).await.status(), 502);
        })
        .await;
    Admin::new(service.runtime, async |_| {
        Ok::<_, ()>(Operator::reader("bench"))
    })
    .into_router()
}
