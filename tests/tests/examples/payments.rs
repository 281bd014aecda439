//! The example `payments`: a provider declines, times out and forgets keys.

use std::process::Stdio;

use idempotent_tests::example::{binary, run};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
};

#[test]
fn every_charge_ends_in_a_paid_order_or_a_refund() {
    let output = run("payments", &["--reconcile"]);
    let printed = String::from_utf8(output.stdout).unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(
        output.status.success() && errors.is_empty(),
        "{printed}{errors}"
    );
    for part in [
        "Ada   201 Created (replay)",
        "Ben   402 Payment Required (replay)",
        "Cleo  502 Bad Gateway (urn:idempotency:step-failed)",
        "Cleo  paid 500, and gets goods for 500",
        "Dan   409 Conflict (urn:idempotency:outcome-unknown)",
        "of Dan: the provider's answer was Paid",
        "Dan   paid 500, and gets goods for 500",
        "of Eve: the provider has no charge",
        "Eve   paid 500, and gets goods for 500",
        "of Finn: the provider's answer was Paid",
        "Finn  410 Gone (replay)",
        "Finn  paid 0, and gets goods for 0",
        "The books agree, and no journal is open.",
    ] {
        assert!(printed.contains(part), "no {part:?} in {printed}");
    }
}

#[tokio::test]
async fn the_admin_pages_show_the_stuck_payments_only_on_loopback() {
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
    for customer in ["Dan", "Eve", "Finn"] {
        assert!(page.contains(&format!(">{customer}<")), "{page}");
    }
    let rebound = client.get(&url).header("host", "localhost.evil.example");
    assert_eq!(rebound.send().await.unwrap().status(), 421);
}
