//! A handler that blocks one worker of Tokio does not stop the renewals. These tests need the real
//! clock.

use std::{thread, time::Duration};

use axum::{Extension, Router, extract::State, routing::post};
use idempotent_runtime::idempotent;
use idempotent_tests::{
    http::{Runs, keyed, send, until},
    service::{LEASE, Service},
};
use tokio::{runtime::Builder, time::sleep};

use super::millis;

#[idempotent(wait = "0s")]
async fn block(State(runs): State<Runs>) {
    if runs.add() == 1 {
        // The worker that drives the timers continues this handler, while all others sleep.
        sleep(millis(150)).await;
        thread::sleep(LEASE + Duration::from_secs(2));
    }
}

/// Each replica has a Tokio runtime of its own, so that the retry wakes no worker of the first one.
#[test]
fn a_handler_that_blocks_its_thread_keeps_its_claim() {
    let tokio = || {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(4).enable_all().build().unwrap()
    };
    let retrying = tokio();
    // Whether the timers stop depends on a race between the workers, so this tries several times.
    let rounds = [(); 4].map(|()| {
        let blocked = tokio();
        let service = blocked.block_on(async { Service::default() });
        let [first, second] = [(); 2].map(|()| {
            let routes = Router::new().route("/", post(block));
            let routes = routes.with_state(service.runs.clone());
            routes.layer(Extension(service.replica().runtime))
        });
        let first = blocked.spawn(async move { send(&first, keyed("/", "k", "")).await });
        (blocked, service, first, second)
    });
    retrying.block_on(async {
        for (_, service, _, _) in &rounds {
            until(|| service.runs.count() == 1).await;
        }
        sleep(LEASE + millis(500)).await;
        for (_, service, _, second) in &rounds {
            send(second, keyed("/", "k", "")).await;
            assert_eq!(service.runs.count(), 1);
        }
    });
    for (blocked, _, first, _) in rounds {
        blocked.block_on(first).unwrap().assert_fresh(200);
    }
}

/// Linux lists the threads of a process, so this test runs in a process of its own.
#[test]
#[cfg(target_os = "linux")]
fn the_thread_that_wakes_the_workers_sleeps_while_idle_and_ends_with_its_runtime() {
    let test = "blocked_thread::watch_the_thread";
    let mut process = std::process::Command::new(std::env::current_exe().unwrap());
    let output = process
        .args([test, "--exact", "--ignored"])
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains(" 1 passed"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg(target_os = "linux")]
#[ignore = "another test runs it in a process of its own"]
async fn watch_the_thread() {
    // This changes each time the thread wakes up. It is `None` without such a thread.
    let context_switches = || {
        let threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();
        let status = threads
            .filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok())
            .find(|status| status.contains("idempotent-wake"))?;
        let mut lines = status.lines();
        lines
            .find(|line| line.starts_with("voluntary_ctxt"))
            .map(str::to_owned)
    };
    let replica = Service::default().replica();
    replica.send("/", "tea").await.assert_fresh(201);
    until(|| context_switches().is_some()).await;
    idempotent_tests::wait::eventually("the thread sleeps", async || {
        let before = context_switches();
        sleep(millis(700)).await;
        context_switches() == before
    })
    .await;
    drop(replica);
    until(|| context_switches().is_none()).await;
}
