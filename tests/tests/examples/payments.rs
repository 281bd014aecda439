//! The example `payments`: checkouts finish without their customers, even after a crash.

use std::process::Stdio;

use idempotent_tests::example::{binary, run};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
};

#[test]
fn every_charge_ends_in_a_shipment_or_a_refund_even_after_a_kill() {
    let output = run("payments", &["--exit"]);
    let printed = String::from_utf8(output.stdout).unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(
        output.status.success() && errors.is_empty(),
        "{printed}{errors}"
    );
    for part in [
        "Ada   201 Created (replay)",
        "Ada   410 Gone",
        "Ada   paid 500, and gets goods for 500",
        "Ben   402 Payment Required",
        "Ben   paid 0, and gets goods for 0",
        "Dan   424 Failed Dependency",
        "Dan   paid 0, and gets goods for 0",
        "Cleo  502 Bad Gateway (urn:idempotency:workflow-failed)",
        "the worker has finished the order of Cleo: shipped",
        "Cleo  paid 500, and gets goods for 500",
        "the replica has died: signal: 9",
        "the worker has finished the order of Eve: shipped",
        "Eve   201 Created (replay)",
        "Eve   paid 500, and gets goods for 500",
        "The books agree, and no stock stays reserved.",
    ] {
        assert!(printed.contains(part), "no {part:?} in {printed}");
    }
}

#[tokio::test]
async fn the_admin_pages_show_the_shipment_in_doubt_only_on_loopback() {
    let directory = tempfile::tempdir().unwrap();
    let mut shop = Command::new(binary("payments"))
        .env("TMPDIR", directory.path())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(shop.stdout.take().unwrap()).lines();
    let url = loop {
        let line = lines.next_line().await.unwrap().unwrap();
        if let Some((_, url)) = line.split_once("Admin pages: ") {
            break url.to_owned();
        }
    };
    assert!(url.starts_with("http://127.0.0.1:"));

    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let page = client.get(&url).send().await.unwrap().text().await.unwrap();
    assert!(page.contains(">Finn<"), "{page}");
    let rebound = client.get(&url).header("host", "localhost.evil.example");
    assert_eq!(rebound.send().await.unwrap().status(), 421);
}
