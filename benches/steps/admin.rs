//! The time to render admin pages, with few and with many open journals.

use std::time::Instant;

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::Request,
};
use idempotent_runtime::admin::{Admin, Operator};
use tower::ServiceExt as _;

use super::{
    backend::{Backend, STORES},
    service::Service,
    stats,
};

const FEW: usize = 1_000;
const MANY: usize = 100_000;
const ROUNDS: usize = 101;

pub(crate) async fn report() {
    for store in STORES {
        let (few, many) = (Backend::start(store).await, Backend::start(store).await);
        compare(store, [fill(&few, FEW).await, fill(&many, MANY).await]).await;
    }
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
                assert!(String::from_utf8_lossy(&html.expect("a page")).contains("POST /calls"));
            }
        }
        stats::print_comparison(&format!("{store}_admin_{page}"), &["1k", "100k"], &times);
    }
}

/// Opens the journals, and returns the admin router.
async fn fill(backend: &Backend, journals: usize) -> Router {
    let service = Service::new(backend.store());
    service.open_journals(journals).await;
    backend.vacuum().await;
    Admin::new(service.runtime, async |_| {
        Ok::<_, ()>(Operator::reader("bench"))
    })
    .into_router()
}
