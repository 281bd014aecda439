//! A handler with a large future does not overflow the stack of a Tokio worker.

use std::hint::black_box;

use axum::{BoxError, Extension, Router, body::Body, extract::Request, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, SqliteStore, Tx, idempotent,
    workflow::{Steps, Workflow},
};
use idempotent_tests::{
    http::{keyed, send},
    process::run_alone,
    sqlite::SqliteFile,
};
use serde::{Deserialize, Serialize};
use sqlx::Sqlite;

/// Keeps 256 KiB across an `.await`, in the future of the handler itself.
macro_rules! hold_buffer {
    () => {
        #[expect(clippy::large_stack_arrays, reason = "the test wants it")]
        let buffer = [1_u8; 256 * 1024];
        tokio::task::yield_now().await;
        black_box(&buffer);
    };
}

#[idempotent]
async fn plain() {
    hold_buffer!();
}

#[idempotent(transaction)]
async fn in_transaction(_tx: Tx<Sqlite>) {
    hold_buffer!();
}

#[idempotent(workflow)]
async fn with_workflow() -> NoSteps {
    hold_buffer!();
    NoSteps
}

#[derive(Serialize, Deserialize)]
struct NoSteps;

impl Workflow for NoSteps {
    const NAME: &str = "no-steps";
    type State = ();
    type Response = ();

    async fn run(self, (): &(), _: &mut Steps) -> Result<(), BoxError> {
        Ok(())
    }
}

#[test]
fn a_future_of_256_kib_fits_the_stack_of_a_worker() {
    drop(run_alone("large_futures::run_on_a_worker", &[]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "another test runs it in a process of its own, because an overflow aborts the process"]
async fn run_on_a_worker() {
    let file = SqliteFile::new();
    SqliteStore::migrate(&file.pool()).await.unwrap();
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .store(SqliteStore::new(file.pool(), "shop").await.unwrap())
        .workflow::<NoSteps>(());
    let app = Router::new()
        .route("/plain", post(plain))
        .route("/transaction", post(in_transaction))
        .route("/workflow", post(with_workflow))
        .layer(Extension(runtime.build().unwrap()));
    let on_worker = tokio::spawn(async move {
        for path in ["/plain", "/transaction", "/workflow"] {
            send(&app, keyed(path, "k", "")).await.assert_fresh(200);
            send(&app, keyed(path, "k", "")).await.assert_replayed(200);
        }
        for path in ["/plain", "/transaction"] {
            let without_key = Request::post(path).body(Body::empty()).unwrap();
            send(&app, without_key).await.assert_fresh(200);
        }
    });
    on_worker.await.unwrap();
}
