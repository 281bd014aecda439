//! A server that answers commands with errors of every kind, or with nonsense.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::{Extension, Router, extract::State, routing::post};
use futures_util::future::join_all;
use idempotent_runtime::{Caller, IdempotencyRuntime, idempotent};
use idempotent_tests::{
    http::{Runs, keyed, send},
    service::failing_open,
    wait::eventually,
};
use tokio::time::Instant;

use super::{client::store_at, fake_server::Fake};

#[idempotent]
async fn open(State(runs): State<Runs>) -> String {
    runs.add().to_string()
}

#[idempotent(on_store_failure = "closed")]
async fn closed(State(runs): State<Runs>) -> String {
    runs.add().to_string()
}

const ANSWERS: [&str; 20] = [
    "-LOADING Redis is loading the dataset in memory\r\n",
    "-BUSY Redis is busy running a script\r\n",
    "-READONLY You can't write against a read only replica.\r\n",
    "-MASTERDOWN Link with MASTER is down\r\n",
    "-MOVED 1 127.0.0.1:1\r\n",
    "-ASK 1 127.0.0.1:1\r\n",
    "-TRYAGAIN Multiple keys request during rehashing of slot\r\n",
    "-CLUSTERDOWN The cluster is down\r\n",
    "-NOREPLICAS Not enough good replicas to write.\r\n",
    "-MISCONF Redis is configured to save RDB snapshots\r\n",
    "-OOM command not allowed when used memory > 'maxmemory'.\r\n",
    "-NOAUTH Authentication required.\r\n",
    "-NOPERM this user has no permissions\r\n",
    "-EXECABORT Transaction discarded\r\n",
    "-\r\n",
    "+OK\r\n",
    ":-7\r\n",
    "$3\r\nabc\r\n",
    "*2\r\n:1\r\n$-1\r\n",
    "!!\r\n",
];

fn is_command_of_the_store(command: &[String]) -> bool {
    let name = command.first().map(|name| name.to_uppercase());
    matches!(
        name.as_deref(),
        Some("SET" | "GET" | "GETRANGE" | "EVAL" | "EVALSHA")
    )
}

/// Requests are rejected, and use the store again when the server works.
#[tokio::test]
async fn a_service_survives_every_answer_of_its_server() {
    join_all(ANSWERS.map(check_service)).await;
}

async fn check_service(wrong: &str) {
    let is_wrong = Arc::new(AtomicBool::new(false));
    let server = Fake::start({
        let (is_wrong, wrong) = (Arc::clone(&is_wrong), wrong.to_owned());
        move |command| {
            let right = match &*command[0] {
                "SET" => "+OK\r\n",
                "GETRANGE" => "$0\r\n\r\n",
                _ => "*2\r\n$-1\r\n:-2\r\n",
            };
            let answer = if is_wrong.load(Ordering::SeqCst) {
                &wrong
            } else {
                right
            };
            is_command_of_the_store(command).then(|| answer.to_owned())
        }
    });
    let runtime = IdempotencyRuntime::builder(Caller::shared()).settings(failing_open());
    let runtime = runtime
        .store(store_at(&server.url()).await)
        .build()
        .unwrap();
    is_wrong.store(true, Ordering::SeqCst);
    let runs = Runs::default();
    let app = Router::new()
        .route("/open", post(open))
        .route("/closed", post(closed))
        .with_state(runs.clone())
        .layer(Extension(runtime.clone()));
    for n in 0..12 {
        let start = Instant::now();
        let reply = send(&app, keyed("/closed", &format!("k{n}"), "x")).await;
        assert_eq!(reply.status, 503, "{wrong}");
        assert_eq!(runs.count(), 0, "{wrong}");
        assert!(start.elapsed() < Duration::from_secs(5), "{wrong}");
    }
    assert!(!runtime.health().await.is_guarded(), "{wrong}");
    for n in 0..12 {
        let reply = send(&app, keyed("/open", &format!("k{n}"), "x")).await;
        assert_eq!(reply.status, 503, "{wrong}");
    }
    is_wrong.store(false, Ordering::SeqCst);
    eventually("the store is used again", async || {
        runtime.health().await.is_guarded()
    })
    .await;
    runtime.drain(Duration::from_mins(1)).await.unwrap();
    let reply = send(&app, keyed("/closed", "new", "x")).await;
    assert_eq!(reply.status, 200, "{wrong}");
}
