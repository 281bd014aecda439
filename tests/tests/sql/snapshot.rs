//! A snapshot stays open, so PostgreSQL keeps the index entries of rows that have changed.

use std::time::Duration;

use idempotent_runtime::{
    PostgresStore,
    store::{
        Store,
        unstable::{AgeRange, Journals as _, ListPosition},
    },
    testing::{FaultyStore, Operation},
};
use idempotent_tests::{
    payments::{Payments, WORKFLOW},
    postgres::PostgresDatabase,
    store::HOUR,
    wait::eventually,
};
use sqlx::{Executor as _, PgPool, Postgres, Transaction};
use tokio::{join, time::sleep};

use super::{stores, tables::run};

/// The number of old entries in the index of due times, and in the index of expiry times.
const OLD_ENTRIES: i64 = 2000;

struct Table {
    admin: PgPool,
    store: PostgresStore,
    _snapshot: Transaction<'static, Postgres>,
    _database: PostgresDatabase,
}

impl Table {
    async fn with_old_entries() -> Self {
        // A table of this size would be read without an index. The first setting makes the start-up
        // check look so expensive that PostgreSQL would spend seconds on compiling it.
        let database = PostgresDatabase::with(&["enable_seqscan = off", "jit = off"]).await;
        let store = stores::postgres(database.pool(2)).await;
        let admin = database.pool(3);
        let insert = format!(
            "ALTER TABLE idempotency_records SET (autovacuum_enabled = off);
            INSERT INTO idempotency_records
                (namespace, key, token, fingerprint, expires_at, workflow, due_at)
            SELECT 'tests', sha256(int8send(n)), '', '', now() - interval '1 hour', '{WORKFLOW}', n
            FROM generate_series(1, {OLD_ENTRIES}) AS n"
        );
        run(&admin, insert).await;
        let mut snapshot = admin.begin().await.unwrap();
        let take = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1";
        snapshot.execute(take).await.unwrap();
        run(&admin, "DELETE FROM idempotency_records").await;
        Self {
            admin,
            store,
            _snapshot: snapshot,
            _database: database,
        }
    }

    /// Makes the first statement of `work` as slow as on a large table.
    async fn slow_down<T>(&self, work: impl Future<Output = T>) -> T {
        let mut lock = self.admin.begin().await.unwrap();
        lock.execute("LOCK idempotency_records").await.unwrap();
        let unlock = async {
            let waiting = "SELECT count(*) FROM pg_locks
                WHERE relation = 'idempotency_records'::regclass AND NOT granted";
            eventually("a statement waits", async || self.number(waiting).await > 0).await;
            sleep(Duration::from_millis(250)).await;
            lock.rollback().await.unwrap();
        };
        join!(work, unlock).0
    }

    /// How often the old entries were read. A backend reports its statistics when it ends, so this
    /// closes the pool of the store.
    async fn full_scans(&self) -> i64 {
        self.store.pool().close().await;
        let sessions = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()";
        eventually("the store has disconnected", async || {
            self.number(sessions).await <= self.admin.size().into()
        })
        .await;
        let read = "SELECT sum(idx_tup_read)::bigint FROM pg_stat_user_indexes";
        self.number(read).await / OLD_ENTRIES
    }

    async fn number(&self, query: &'static str) -> i64 {
        let number = sqlx::query_scalar(query).fetch_one(&self.admin);
        number.await.unwrap()
    }

    async fn insert_expired(&self, age: &str) {
        let insert = format!(
            "INSERT INTO idempotency_records (namespace, key, token, fingerprint, expires_at)
            VALUES ('tests', '{age}', '', '', now() - interval '{age}')"
        );
        run(&self.admin, insert).await;
    }
}

#[tokio::test]
async fn polls_after_a_slow_one_skip_the_old_entries_and_a_late_commit_is_still_found() {
    let table = Table::with_old_entries().await;
    let front = Payments::on(table.store.clone());
    let late = front.leave_open("late").await;
    run(&table.admin, "UPDATE idempotency_records SET due_at = NULL").await;
    let link = FaultyStore::new(table.store.clone());
    let start = async { Payments::with_worker(link.clone()) };
    let worker = table.slow_down(start).await;
    eventually("the worker polls", async || link.seen(Operation::Read) > 2).await;

    let commit = "UPDATE idempotency_records
        SET written_at = written_at - 3600000, due_at = written_at - 3600000";
    run(&table.admin, commit).await;
    front.wait_until_finished(late).await;
    worker.drain().await;
    let (reads, full_scans) = (link.seen(Operation::Read), table.full_scans().await);
    let full_scans = usize::try_from(full_scans).unwrap();
    assert!(
        (2..=reads.saturating_sub(24)).contains(&full_scans),
        "{full_scans} of {reads}"
    );
}

#[tokio::test]
async fn purges_after_a_slow_one_skip_the_old_entries_and_a_late_commit_is_still_purged() {
    let table = Table::with_old_entries().await;
    let purge = async || Store::purge(&table.store).await.unwrap();
    assert_eq!(table.slow_down(purge()).await, 0);

    table.insert_expired("1 day").await;
    table.insert_expired("0 seconds").await;
    assert_eq!(purge().await, 1);
    for _ in 0..23 {
        assert_eq!(purge().await, 0);
    }
    assert_eq!(purge().await, 1);
    assert_eq!(table.full_scans().await, 2);
}

#[tokio::test]
async fn a_full_scan_that_has_purged_many_rows_is_not_repeated() {
    let table = Table::with_old_entries().await;
    for minutes in 1..=150 {
        table.insert_expired(&format!("{minutes} minutes")).await;
    }
    let purge = async || Store::purge(&table.store).await.unwrap();
    assert_eq!(table.slow_down(purge()).await, 150);
    assert_eq!(purge().await, 0);
    assert_eq!(table.full_scans().await, 1);
}

#[tokio::test]
async fn old_rows_are_purged_although_each_full_scan_fails() {
    let table = Table::with_old_entries().await;
    // The trigger stands for a timeout of each statement that reaches both rows.
    let fail = "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF (SELECT count(*) FROM purged) > 1 THEN RAISE 'too slow'; END IF;
            RETURN NULL;
        END $$;
        CREATE TRIGGER fail AFTER DELETE ON idempotency_records REFERENCING OLD TABLE AS purged
            EXECUTE FUNCTION fail()";
    run(&table.admin, fail).await;
    table.insert_expired("20 years").await;
    table.insert_expired("1 day").await;
    assert!(Store::purge(&table.store).await.is_err());
    eventually("both rows are purged", async || {
        drop(Store::purge(&table.store).await);
        table
            .number("SELECT count(*) FROM idempotency_records")
            .await
            == 0
    })
    .await;
}

#[tokio::test]
async fn the_due_list_reads_only_the_requested_ages() {
    let table = Table::with_old_entries().await;
    let insert = format!(
        "INSERT INTO idempotency_records
            (namespace, key, token, fingerprint, expires_at, workflow, due_at)
        SELECT 'tests', sha256(int8send(hours)), '', '', 'infinity', '{WORKFLOW}',
            1000 * extract(epoch FROM now() - hours * interval '1 hour')
        FROM generate_series(0, 4, 2) AS hours"
    );
    run(&table.admin, insert).await;
    let list = async |ages| {
        let due = table.store.list_due(WORKFLOW, ages, ListPosition::START, 9);
        due.await.unwrap()
    };
    let (min, max) = (HOUR, 3 * HOUR);
    let selected = list(AgeRange { min, max }).await;
    assert_eq!(selected, [list(AgeRange::ALL).await[1]]);
    assert_eq!(table.full_scans().await, 1);
}
