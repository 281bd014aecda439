//! The lists of parked, paused and in-doubt journals do not read the journals that only wait.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use idempotent_runtime::{
    SqliteStore,
    store::{
        Entry, Store,
        unstable::{JournalList, JournalState, ListPosition, Schedule},
    },
};
use idempotent_tests::{
    postgres::PostgresDatabase,
    sqlite::SqliteFile,
    store::{journal, key},
};
use sqlx::{AssertSqlSafe, Executor as _, sqlite::SqlitePoolOptions};

use super::{plans::rows_read, stores};

const WAITS: i64 = 5000;

/// The waits are older than all other journals, so a search would read them first.
fn insert_waits(key: &str, expires_at: &str) -> AssertSqlSafe<String> {
    AssertSqlSafe(format!(
        "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {WAITS})
        INSERT INTO idempotency_records (
            namespace, key, token, fingerprint, expires_at, journal_state, workflow, opened_at, due_at
        )
        SELECT 'tests', {key}, '', '', {expires_at}, 'waiting', 'payment', n, n FROM numbers"
    ))
}

/// Both journals are in doubt.
async fn put_parked_and_paused(store: &impl Store) {
    let parked = Schedule {
        workflow: "payment".to_owned(),
        due_in: None,
    };
    for (key, schedule) in [(key(1), Some(parked)), (key(2), None)] {
        let mut journal = journal(JournalState::InDoubt);
        journal.schedule = schedule;
        let put = store.put(&key, Entry::Journal(journal), Duration::MAX);
        put.await.unwrap();
    }
}

async fn read_lists(store: &impl Store) {
    let journals = store.journals().unwrap();
    for (list, length) in [
        (JournalList::Parked, 1),
        (JournalList::Paused, 1),
        (JournalList::InDoubt, 2),
    ] {
        let page = journals.list(list, ListPosition::START, 100).await;
        assert_eq!(page.unwrap().len(), length, "{list:?}");
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn postgres_reads_no_wait_with_old_or_new_statistics() {
    let database = PostgresDatabase::new().await;
    let store = stores::postgres(database.pool(1)).await;
    put_parked_and_paused(&store).await;
    // By these statistics, all three lists are about as long as the list of open journals.
    let analyze = "ALTER TABLE idempotency_records SET (autovacuum_enabled = off);
        INSERT INTO idempotency_records (namespace, key, token, fingerprint, expires_at)
        SELECT 'tests', sha256(n::text::bytea), '', '', now() FROM generate_series(1, 1000) AS n;
        ANALYZE idempotency_records";
    store.pool().execute(analyze).await.unwrap();
    // From its sixth run on, a statement has a cached plan.
    for _ in 0..10 {
        read_lists(&store).await;
    }
    let insert = insert_waits("sha256((-n)::text::bytea)", "'infinity'");
    store.pool().execute(insert).await.unwrap();
    read_lists(&store).await;
    let analyze = "ANALYZE idempotency_records";
    store.pool().execute(analyze).await.unwrap();
    read_lists(&store).await;

    let read = rows_read(&database, store).await;
    assert!(read < WAITS, "{read}");
}

#[tokio::test]
async fn sqlite_reads_no_wait() {
    let file = SqliteFile::new();
    put_parked_and_paused(&stores::sqlite(&file).await).await;
    let insert = insert_waits("randomblob(32)", "0");
    file.pool().execute(insert).await.unwrap();

    // SQLite calls the progress handler at least once for each row that it reads.
    let steps = Arc::new(AtomicI64::new(0));
    let counter = Arc::clone(&steps);
    let pool = SqlitePoolOptions::new().after_connect(move |connection, _| {
        let counter = Arc::clone(&counter);
        Box::pin(async move {
            let mut handle = connection.lock_handle().await?;
            handle.set_progress_handler(1, move || {
                counter.fetch_add(1, Relaxed);
                true
            });
            Ok(())
        })
    });
    let pool = pool.connect_lazy_with(file.options());
    let store = SqliteStore::new(pool, "tests").await.unwrap();
    steps.store(0, Relaxed);
    read_lists(&store).await;
    let steps = steps.load(Relaxed);
    assert!((1..WAITS).contains(&steps), "{steps}");
}
