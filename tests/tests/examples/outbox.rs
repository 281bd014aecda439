//! The example `outbox`.

use std::{path::Path, time::Duration};

use idempotent_tests::example::binary;
use sqlx::SqlitePool;
use tokio::{process::Command, time::timeout};

const FIRST_RUN: &str = "\
client: 201 Created, order 1: tea
client: 201 Created, order 1: tea (replay)
billing: writes the invoice for order 1
shipping: fails, so the event is delivered again
shipping: plans the shipment of order 1
";

async fn printed_in(folder: &Path) -> Vec<String> {
    let mut command = Command::new(binary("outbox"));
    let output = command.current_dir(folder).kill_on_drop(true).output();
    let output = timeout(Duration::from_mins(2), output)
        .await
        .unwrap()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    by_speaker(&String::from_utf8(output.stdout).unwrap())
}

/// The consumers run concurrently, so only the order of each speaker's own lines is certain.
fn by_speaker(text: &str) -> Vec<String> {
    let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
    lines.sort_by_key(|line| line.split(':').next().map(str::to_owned));
    lines
}

#[tokio::test]
async fn a_retry_a_redelivery_and_a_restart_leave_one_invoice_and_one_shipment() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(printed_in(folder.path()).await, by_speaker(FIRST_RUN));

    let replay = "client: 201 Created, order 1: tea (replay)";
    assert_eq!(printed_in(folder.path()).await, [replay, replay]);

    let url = format!("sqlite://{}", folder.path().join("outbox.db").display());
    let pool = SqlitePool::connect(&url).await.unwrap();
    let count_rows = "SELECT (SELECT count(*) FROM orders), (SELECT count(*) FROM invoices), \
                      (SELECT count(*) FROM shipments)";
    let rows: (i64, i64, i64) = sqlx::query_as(count_rows).fetch_one(&pool).await.unwrap();
    assert_eq!(rows, (1, 1, 1));
}
