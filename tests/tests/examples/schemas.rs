//! The examples that create their own tables in PostgreSQL can do so during a deployment.

use std::{process::Stdio, time::Duration};

use idempotent_tests::{
    example::binary,
    postgres::{PostgresDatabase, delay_new_tables},
};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    join,
    process::Command,
    time::timeout,
};

const COMMANDS: [&[&str]; 4] = [
    &["streaming", "--listen", "127.0.0.1:0"],
    &["stripe-shop", "migrate"],
    &["production", "migrate"],
    &["transaction"],
];

/// Returns true once the program prints its first line or succeeds, and false if it fails before.
async fn starts(command: &[&str], database: &PostgresDatabase) -> bool {
    let mut process = Command::new(binary(command[0]))
        .args(&command[1..])
        .env("DATABASE_URL", database.url())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
    lines.next_line().await.unwrap().is_some() || process.wait().await.unwrap().success()
}

#[tokio::test]
async fn two_replicas_can_start_together_on_an_empty_database() {
    let mut failed = Vec::new();
    for command in COMMANDS {
        let database = PostgresDatabase::new().await;
        delay_new_tables(&database).await;
        if join!(starts(command, &database), starts(command, &database)) != (true, true) {
            failed.push(command[0]);
        }
    }
    assert_eq!(failed, [""; 0]);
}

/// While a start waits for such a lock, all later writes to the table wait behind it.
#[tokio::test]
async fn a_start_takes_no_lock_that_conflicts_with_a_write() {
    // An open transaction has this lock on each table that it has written to.
    let lock = "DO $$ BEGIN EXECUTE (
        SELECT format('LOCK %s IN ROW EXCLUSIVE MODE', string_agg(tablename, ', '))
        FROM pg_tables WHERE schemaname = current_schema()
    ); END $$";
    let mut blocked = Vec::new();
    for command in COMMANDS {
        let database = PostgresDatabase::new().await;
        assert!(starts(command, &database).await, "{command:?}");
        let mut write = database.pool(1).begin().await.unwrap();
        sqlx::raw_sql(lock).execute(&mut *write).await.unwrap();
        if timeout(Duration::from_secs(30), starts(command, &database)).await != Ok(true) {
            blocked.push(command[0]);
        }
        write.rollback().await.unwrap();
    }
    assert_eq!(blocked, [""; 0]);
}
