//! The example `first-workflow`, with which the tutorial on workflows begins.

use std::{path::Path, process::Stdio, time::Duration};

use idempotent_tests::example::binary;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    time::timeout,
};

/// Kills the program when it has printed `N` lines after its greeting.
async fn run_and_kill<const N: usize>(folder: &Path) -> [String; N] {
    let mut child = Command::new(binary("first-workflow"))
        .current_dir(folder)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut lines = Vec::new();
    for _ in 0..=N {
        let line = timeout(Duration::from_mins(2), output.next_line()).await;
        lines.push(line.unwrap().unwrap().unwrap());
    }
    child.kill().await.unwrap();
    lines.split_off(1).try_into().unwrap()
}

#[tokio::test]
async fn after_a_kill_only_the_unfinished_call_is_sent_again_with_its_key() {
    let folder = tempfile::tempdir().unwrap();
    let [charge, charged, shipment] = run_and_kill(folder.path()).await;
    assert!(charge.starts_with("charge: sent with the key "), "{charge}");
    assert_eq!(charged, "charge: done");
    assert!(shipment.starts_with("ship: sent with the key "));

    let after_restart = run_and_kill(folder.path()).await;
    assert_eq!(after_restart, [shipment.as_str(), "ship: done"]);
}
