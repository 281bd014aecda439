//! The purge removes expired rows, and no others.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::future::join_all;
use idempotent_runtime::{
    PostgresStore,
    messages::{InProcessBus, Inbox, Outbox, Relay},
    store::{
        Entry, Put, SqlDatabase, SqlStore, StorageKey, Store, StoreError, Token,
        unstable::claim_rules::ClaimOutcome,
    },
    testing::LeasedStore,
};
use idempotent_tests::{
    postgres::{PARTITIONS, PostgresDatabase},
    service::Service,
    sqlite::SqliteFile,
    store::{Commands as _, HOUR, claim, key, record},
    wait::eventually,
};
use sqlx::PgPool;

use super::{
    stores,
    tables::{INBOX, OUTBOX, STORE, migrate, run},
};

/// More than one purge removes.
const EXPIRED: u64 = 700;

async fn expire<DB: SqlDatabase>(store: &SqlStore<DB>, records: u64) {
    for n in 0..records {
        let completed = store
            .complete(&key(n), Token::unique(), record(1), Duration::ZERO)
            .await;
        completed.unwrap();
    }
}

/// Purges through all stores at the same time. Returns the number of removed rows.
async fn purge_all<DB: SqlDatabase, const N: usize>(stores: [&SqlStore<DB>; N]) -> u64 {
    let purged = join_all(stores.map(SqlStore::purge)).await;
    let purged = purged.into_iter().map(|purged| purged.unwrap());
    purged.sum()
}

/// The table has expired records, a valid record and a valid claim.
async fn only_expired_rows_go<DB: SqlDatabase>(stores: [SqlStore<DB>; 2]) {
    let [store, other] = &stores;
    expire(store, EXPIRED).await;
    let (recorded, claimed) = (key(EXPIRED), key(EXPIRED + 1));
    let completed = store.complete(&recorded, Token::unique(), record(1), HOUR);
    completed.await.unwrap();
    let holder = store.claim(&claimed, claim(Token::unique())).await;
    assert_eq!(holder.unwrap(), ClaimOutcome::Claimed);

    assert_eq!(purge_all([store, other]).await, EXPIRED);

    let found = store.claim(&recorded, claim(Token::unique())).await;
    assert_eq!(found.unwrap(), ClaimOutcome::Completed(record(1)));
    let found = store.claim(&claimed, claim(Token::unique())).await;
    let found = found.unwrap();
    assert!(
        matches!(found, ClaimOutcome::InProgress { .. }),
        "{found:?}"
    );
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn only_expired_rows_are_removed_from_postgres() {
    let database = PostgresDatabase::new().await;
    only_expired_rows_go([
        stores::postgres(database.pool(10)).await,
        stores::postgres(database.pool(10)).await,
    ])
    .await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn only_expired_rows_are_removed_from_partitioned_tables() {
    for partitions in PARTITIONS {
        let database = PostgresDatabase::partitioned(partitions).await;
        let stores = ["orders", "refunds"].map(|name| PostgresStore::new(database.pool(2), name));
        let stores = join_all(stores).await;
        let stores = stores.into_iter().map(|store| store.unwrap());
        let stores: Vec<_> = stores.collect();
        // In each pair of rows with the same number, one has expired.
        let rows = (0..200).map(|n| (&stores[n % 2], key(n as u64 / 2), (n / 2 + n) % 2 == 0));
        let rows: Vec<_> = rows.collect();
        for (store, key, is_live) in &rows {
            let retention = if *is_live { HOUR } else { Duration::ZERO };
            let completed = store.complete(key, Token::unique(), record(1), retention);
            completed.await.unwrap();
        }
        assert_eq!(purge_all([&stores[0], &stores[1]]).await, 100);
        for (store, key, _) in rows.iter().filter(|(_, _, is_live)| *is_live) {
            let found = store.claim(key, claim(Token::unique())).await;
            assert_eq!(found.unwrap(), ClaimOutcome::Completed(record(1)));
        }
    }
}

/// A transaction that meets another one fails there, and must be repeated.
#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn processes_can_purge_at_the_same_time_with_serializable_transactions() {
    let database = PostgresDatabase::isolated("serializable").await;
    let store = stores::postgres(database.pool(10)).await;
    for _ in 0..40 {
        expire(&store, 10).await;
        assert_eq!(purge_all([&store; 8]).await, 10);
    }
}

#[tokio::test]
async fn only_expired_rows_are_removed_from_sqlite() {
    let file = SqliteFile::new();
    only_expired_rows_go([stores::sqlite(&file).await, stores::sqlite(&file).await]).await;
}

/// Inserts 400 expired rows. A statement that deletes more than 150 rows fails with the error of
/// `statement_timeout`. Its rows stay locked for a moment after this error, as on a busy server,
/// because its rollback must close many cursors.
async fn with_slow_deletes(database: &PostgresDatabase, table: &str, insert: &str) -> PgPool {
    let pool = database.pool(2);
    migrate(&pool).await;
    let slow = format!(
        "INSERT INTO {table} {insert} FROM generate_series(1, 400) AS n;
        CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$
        DECLARE
            unused refcursor;
        BEGIN
            IF (SELECT count(*) FROM deleted) <= 150 THEN
                RETURN NULL;
            END IF;
            FOR n IN 1..5000 LOOP
                unused := NULL;
                OPEN unused FOR SELECT 1;
            END LOOP;
            RAISE query_canceled;
        END $$;
        CREATE TRIGGER slow AFTER DELETE ON {table} REFERENCING OLD TABLE AS deleted
            EXECUTE FUNCTION slow()"
    );
    run(&pool, slow).await;
    // With a second open connection, the next statement could begin during the rollback.
    drop(tokio::try_join!(pool.acquire(), pool.acquire()).unwrap());
    pool
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_store_purges_smaller_batches_after_a_statement_timeout() {
    let database = PostgresDatabase::new().await;
    let insert = "(namespace, key, token, fingerprint, expires_at)
        SELECT 'tests', n::text::bytea, '', '', 'epoch'";
    let store = stores::postgres(with_slow_deletes(&database, STORE, insert).await).await;
    // After fewer rows, the runtime would wait for a minute.
    let first = Store::purge(&store).await.unwrap();
    assert!(first >= 100, "{first}");
    assert_eq!(first + store.purge().await.unwrap(), 400);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_inbox_purges_smaller_batches_after_a_statement_timeout() {
    let database = PostgresDatabase::new().await;
    let insert = "(consumer, message_id, event_type, processed_at) SELECT 'tests', n, '', 'epoch'";
    let pool = with_slow_deletes(&database, INBOX, insert).await;
    let inbox = Inbox::new(pool, "tests").await.unwrap();
    assert_eq!(inbox.purge().await.unwrap(), 400);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_relay_purges_smaller_batches_after_a_statement_timeout() {
    let database = PostgresDatabase::new().await;
    let insert = "(namespace, message_id, event_type, body, headers, dead_at)
        SELECT 'tests', n, '', '', '[]', 'epoch'";
    let pool = with_slow_deletes(&database, OUTBOX, insert).await;
    let outbox = Outbox::new(pool, "tests").await.unwrap();
    let is_purged = async || outbox.stats().await.is_ok_and(|stats| stats.dead == 0);
    let relay = Relay::new(&outbox, InProcessBus::new()).dead_retention(HOUR);
    relay
        .run(eventually("no dead letter is left", is_purged))
        .await;
}

/// A store that has some batches of expired entries.
#[derive(Clone, Default)]
struct ExpiredBatches {
    store: LeasedStore,
    left: Arc<AtomicU64>,
    asked: Arc<AtomicU64>,
}

#[async_trait]
impl Store for ExpiredBatches {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>, StoreError> {
        self.store.get(key).await
    }

    async fn put(
        &self,
        key: &StorageKey,
        entry: Entry,
        lifetime: Duration,
    ) -> Result<Put, StoreError> {
        self.store.put(key, entry, lifetime).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
        self.store.remove(key, token).await
    }

    async fn purge(&self) -> Result<u64, StoreError> {
        self.asked.fetch_add(1, Ordering::SeqCst);
        let batch = self.left.load(Ordering::SeqCst).min(100);
        self.left.fetch_sub(batch, Ordering::SeqCst);
        Ok(batch)
    }
}

#[tokio::test(start_paused = true)]
async fn a_runtime_purges_by_itself_until_nothing_is_left() {
    let store = ExpiredBatches::default();
    store.left.store(2000, Ordering::SeqCst);
    let replica = Service::on([store.clone()]).replica();
    assert_eq!(replica.send("/", "x").await.status, 201);
    tokio::time::sleep(Duration::from_secs(90)).await;
    assert_eq!(store.left.load(Ordering::SeqCst), 0);
    let asked = store.asked.load(Ordering::SeqCst);
    assert_eq!(
        asked, 21,
        "a purge is repeated at once until nothing is left"
    );
    assert_eq!(replica.send("/", "x").await.status, 201);
    tokio::time::sleep(Duration::from_mins(1)).await;
    assert_eq!(store.asked.load(Ordering::SeqCst), asked + 1);
    // The purge does not delay a shutdown, and ends together with the runtime.
    assert_eq!(replica.send("/", "x").await.status, 201);
    replica.runtime.drain(Duration::ZERO).await.unwrap();
    drop(replica);
    tokio::time::sleep(Duration::from_mins(10)).await;
    assert_eq!(store.asked.load(Ordering::SeqCst), asked + 1);
}

#[tokio::test(start_paused = true)]
async fn no_fixed_pause_limits_the_rate_of_a_fast_purge() {
    let store = ExpiredBatches::default();
    store.left.store(500_000, Ordering::SeqCst);
    let replica = Service::on([store.clone()]).replica();
    assert_eq!(replica.send("/", "x").await.status, 201);
    tokio::time::sleep(Duration::from_secs(70)).await;
    assert_eq!(store.left.load(Ordering::SeqCst), 0);
}
