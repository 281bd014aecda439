//! `shutdown_signal` changes the signals of its process, so each test has a process of its own.

use std::{env, process::Command, time::Duration};

use idempotent_runtime::shutdown_signal;
use idempotent_tests::{http::until, process::run_alone};
use rustix::process::{Signal, getpid, kill_process};
use tokio::{
    runtime::{Handle, Runtime},
    time::{sleep, timeout},
};

const TIMEOUT: Duration = Duration::from_secs(30);

fn raise(signal: Signal) {
    kill_process(getpid(), signal).unwrap();
}

#[test]
fn a_dropped_future_leaves_no_task() {
    drop(run_alone("signal::drop_futures", &[]));
}

#[tokio::test]
#[ignore = "another test runs it in a process of its own"]
async fn drop_futures() {
    let kept = shutdown_signal().unwrap();
    for _ in 0..100 {
        drop(kept.clone());
        drop(shutdown_signal().unwrap());
    }
    until(|| Handle::current().metrics().num_alive_tasks() == 1).await;
    raise(Signal::TERM);
    timeout(TIMEOUT, kept).await.unwrap();
}

#[test]
fn the_future_outlives_its_tokio_runtime() {
    drop(run_alone("signal::change_the_tokio_runtime", &[]));
}

#[test]
#[ignore = "another test runs it in a process of its own"]
fn change_the_tokio_runtime() {
    let first = Runtime::new().unwrap();
    let mut signal = first.block_on(async { shutdown_signal() }).unwrap();
    drop(first);
    Runtime::new().unwrap().block_on(async {
        let early = timeout(Duration::from_millis(100), &mut signal).await;
        assert!(early.is_err(), "the future has ended without a signal");
        raise(Signal::TERM);
        timeout(TIMEOUT, signal).await.unwrap();
    });
}

#[test]
fn a_second_ctrl_c_ends_the_process_although_the_future_is_gone() {
    let status = Command::new(env::current_exe().unwrap())
        .args(["--ignored", "--exact", "signal::press_ctrl_c_again"])
        .output()
        .unwrap()
        .status;
    assert_eq!(status.code(), Some(130));
}

#[tokio::test]
#[ignore = "another test runs it in a process of its own"]
async fn press_ctrl_c_again() {
    let signal = shutdown_signal().unwrap();
    raise(Signal::INT);
    signal.await;
    for _ in 0..TIMEOUT.as_secs() {
        sleep(Duration::from_secs(1)).await;
        raise(Signal::INT);
    }
}
