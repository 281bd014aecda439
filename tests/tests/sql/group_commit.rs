//! Writes that wait at the same time share a commit, and do not depend on each other.
//!
//! With one thread, the writes of a `join_all` are all in the queue before a batch begins.

use std::{
    cell::Cell,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{join, join_all},
    stream,
};
use idempotent_runtime::{
    OnStoreFailure, PostgresStore, Settings, SqliteStore,
    store::{
        Entry, Store, StoreErrorKind, Token,
        unstable::{
            Swap,
            claim_rules::{ClaimOutcome, CompleteOutcome, RenewOutcome},
        },
    },
};
use idempotent_tests::{
    postgres::{PostgresDatabase, proxied},
    proxy::{Proxy, Then},
    service::Service,
    sqlite::SqliteFile,
    store::{Answer, Commands as _, HOUR, claim, key, record},
    wait::eventually,
};
use sqlx::{Executor as _, PgPool, sqlite::SqlitePoolOptions};
use tokio::{
    task::unconstrained,
    time::{pause, resume, sleep, timeout},
};

use super::stores;

/// Much more than a write needs, and less than the blocked writes of these tests wait.
const SOON: Duration = Duration::from_secs(3);
/// Too large for a batch.
const LARGE: usize = 100_000;
/// Just small enough for a batch.
const NEARLY_LARGE: usize = 16_000;
/// Occurs in the values of a batch, but not in the statement that a new connection prepares.
const BATCH_VALUES: &[u8] = br#""may_insert":"#;

fn token(number: u64) -> Token {
    Token::from_bytes(u128::from(number).to_be_bytes())
}

async fn claim_all(store: &impl Store, keys: Range<u64>) -> Vec<Answer<ClaimOutcome>> {
    join_all(keys.map(async |n| store.claim(&key(n), claim(token(n))).await)).await
}

async fn complete(store: &impl Store, n: u64, bytes: usize) -> Answer<CompleteOutcome> {
    store.complete(&key(n), token(n), record(bytes), HOUR).await
}

async fn assert_claimed(store: &impl Store, keys: Range<u64>) {
    for claimed in claim_all(store, keys).await {
        assert_eq!(claimed.unwrap(), ClaimOutcome::Claimed);
    }
}

async fn assert_renewed(store: &impl Store, n: u64) {
    let renewed = store.renew(&key(n), claim(token(n))).await;
    assert_eq!(renewed.unwrap(), RenewOutcome::Renewed);
}

async fn assert_completed(store: &impl Store, keys: Range<u64>, bytes: usize) {
    for completed in join_all(keys.map(|n| complete(store, n, bytes))).await {
        assert_eq!(completed.unwrap(), CompleteOutcome::Stored);
    }
}

/// Puts the writes into the queue while the clock stands still. A debug build needs seconds to
/// encode a backlog, and the store would take that time for a stall.
fn enqueue<F: Future>(writes: F) -> impl Future<Output = F::Output> {
    let mut writes = Box::pin(unconstrained(writes));
    pause();
    assert!((&mut writes).now_or_never().is_none());
    resume();
    writes
}

async fn count(pool: &PgPool, query: &'static str) -> i64 {
    sqlx::query_scalar(query).fetch_one(pool).await.unwrap()
}

/// Runs the test on both databases, after the statements for each have changed the table.
macro_rules! on_both {
    ($test:ident $(, $postgres:expr, $sqlite:expr)?) => {
        mod $test {
            use super::*;

            #[tokio::test]
            #[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
            async fn postgres() {
                let database = PostgresDatabase::new().await;
                let store = stores::postgres(database.pool(5)).await;
                $(store.pool().execute($postgres).await.unwrap();)?
                $test(store).await;
            }

            #[tokio::test]
            async fn sqlite() {
                let file = SqliteFile::new();
                let store = stores::sqlite(&file).await;
                $(store.pool().execute($sqlite).await.unwrap();)?
                $test(store).await;
            }
        }
    };
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn claims_records_and_swaps_share_commits_in_postgres() {
    let database = PostgresDatabase::new().await;
    let store = stores::postgres(database.pool(5)).await;
    // `xmin` is the transaction that has written a row.
    let commits = "SELECT count(DISTINCT xmin::text) FROM idempotency_records";
    let mut first_key = 0;
    // On a busy machine, a slow login can send the first writes alone.
    eventually("50 writes have one commit", async || {
        let keys = first_key..first_key + 50;
        first_key += 50;
        let emptied = store.pool().execute("DELETE FROM idempotency_records");
        emptied.await.unwrap();
        assert_claimed(&store, keys.clone()).await;
        let claims = count(store.pool(), commits).await;
        assert_completed(&store, keys.clone(), 10).await;
        let records = count(store.pool(), commits).await;
        swap_records(&store, keys).await;
        [claims, records, count(store.pool(), commits).await] == [1; 3]
    })
    .await;
}

#[tokio::test]
async fn records_and_swaps_share_commits_in_sqlite() {
    let file = SqliteFile::new();
    drop(stores::sqlite(&file).await);
    let commits = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&commits);
    let pool = SqlitePoolOptions::new().after_connect(move |connection, _| {
        let counter = Arc::clone(&counter);
        let hook = move || counter.fetch_add(1, Relaxed) < usize::MAX;
        Box::pin(async {
            connection.lock_handle().await?.set_commit_hook(hook);
            Ok(())
        })
    });
    let store = SqliteStore::new(pool.connect_lazy_with(file.options()), "tests");
    let store = store.await.unwrap();
    let mut first_key = 0;
    eventually("50 writes have one commit", async || {
        let keys = first_key..first_key + 50;
        first_key += 50;
        commits.store(0, Relaxed);
        assert_completed(&store, keys.clone(), 10).await;
        swap_records(&store, keys).await;
        commits.load(Relaxed) == 2
    })
    .await;
}

async fn swap_records(store: &impl Store, keys: Range<u64>) {
    let swaps = keys.map(async |n| {
        let entry = |token| Entry::Record {
            token,
            record: record(20),
        };
        let (expected, new) = (entry(token(n)).version(), entry(Token::unique()));
        let journals = store.journals().unwrap();
        journals.swap(&key(n), expected, Some(new), HOUR).await
    });
    for swap in join_all(swaps).await {
        assert!(matches!(swap.unwrap(), Swap::Written { .. }));
    }
}

on_both!(each_write_of_a_batch_gets_its_own_outcome);
async fn each_write_of_a_batch_gets_its_own_outcome(store: impl Store) {
    assert_claimed(&store, 0..4).await;
    for (n, bytes) in [(4, 4), (5, 5), (6, LARGE)] {
        complete(&store, n, bytes).await.unwrap();
    }
    store
        .complete(&key(7), token(7), record(7), Duration::ZERO)
        .await
        .unwrap();

    let other = token(99);
    let claim_as_other = async |n| store.claim(&key(n), claim(other)).await.unwrap();
    let renew = async |n| store.renew(&key(n), claim(token(n))).await.unwrap();
    let (claims, renewals, own, replaced) = tokio::join!(
        join_all([0, 4, 5, 6, 7, 8].map(claim_as_other)),
        join_all([1, 9].map(renew)),
        complete(&store, 2, 2),
        async { store.complete(&key(3), other, record(3), HOUR).await },
    );
    let (running, others) = claims.split_first().unwrap();
    assert!(matches!(running, ClaimOutcome::InProgress { .. }));
    let (recorded, free) = others.split_at(3);
    let replays = [4, 5, LARGE].map(|bytes| ClaimOutcome::Completed(record(bytes)));
    assert_eq!(recorded, replays);
    assert_eq!(free, [ClaimOutcome::Claimed, ClaimOutcome::Claimed]);
    assert_eq!(renewals, [RenewOutcome::Renewed, RenewOutcome::Restored]);
    assert_eq!(own.unwrap(), CompleteOutcome::Stored);
    assert_eq!(replaced.unwrap(), CompleteOutcome::ReplacedOther);
}

on_both!(of_many_claims_for_one_key_in_one_queue_only_one_is_written);
async fn of_many_claims_for_one_key_in_one_queue_only_one_is_written(store: impl Store) {
    let claims = (0..60).map(async |n| store.claim(&key(n % 3), claim(token(n))).await);
    let claims = join_all(claims).await.into_iter().map(Result::unwrap);
    let written = claims.filter(|claimed| *claimed == ClaimOutcome::Claimed);
    assert_eq!(written.count(), 3);
}

// Both databases reject a record of 5,000 bytes, and only at the commit.
on_both!(
    an_entry_that_cannot_be_committed_fails_no_other,
    "CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''invalid''; END';
    CREATE CONSTRAINT TRIGGER reject AFTER INSERT ON idempotency_records INITIALLY DEFERRED
        FOR EACH ROW WHEN (length(NEW.record) BETWEEN 5000 AND 6000) EXECUTE FUNCTION reject()",
    "CREATE TABLE parents (id INTEGER PRIMARY KEY);
    CREATE TABLE children (parent REFERENCES parents DEFERRABLE INITIALLY DEFERRED);
    CREATE TRIGGER reject AFTER INSERT ON idempotency_records
        WHEN length(NEW.record) BETWEEN 5000 AND 6000 BEGIN INSERT INTO children VALUES (1); END"
);
async fn an_entry_that_cannot_be_committed_fails_no_other(store: impl Store) {
    let sizes = [1, 2, 5000, LARGE, 3];
    let writes = (0..)
        .zip(sizes)
        .map(|(n, bytes)| complete(&store, n, bytes));
    for (n, completed) in (0..).zip(join_all(writes).await) {
        assert_eq!(completed.is_ok(), n != 2, "{n}: {completed:?}");
        assert_eq!(store.get(&key(n)).await.unwrap().is_some(), n != 2);
    }
}

on_both!(a_write_that_is_cancelled_in_the_queue_is_not_sent_and_stops_no_other);
async fn a_write_that_is_cancelled_in_the_queue_is_not_sent_and_stops_no_other(store: impl Store) {
    assert!(complete(&store, 0, 1).now_or_never().is_none());
    assert_completed(&store, 1..10, 1).await;
    assert!(store.get(&key(0)).await.unwrap().is_none());
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_caller_that_leaves_a_running_batch_stops_no_other() {
    let database = PostgresDatabase::new().await;
    let store = stores::postgres(database.pool(5)).await;
    let mut locker = store.pool().begin().await.unwrap();
    let lock = locker.execute("LOCK TABLE idempotency_records");
    lock.await.unwrap();
    let leaves = async {
        let completed = timeout(Duration::from_millis(500), complete(&store, 0, 1));
        completed.await.unwrap_err();
        locker.rollback().await.unwrap();
    };
    join(leaves, assert_completed(&store, 1..10, 1)).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn locked_keys_delay_no_other() {
    for lock in [
        "SELECT FROM idempotency_records FOR UPDATE",
        "DELETE FROM idempotency_records",
        // Another program inserts the keys, without the advisory lock.
        "INSERT INTO idempotency_records SELECT * FROM removed",
    ] {
        let database = PostgresDatabase::new().await;
        let store = stores::postgres(database.pool(30)).await;
        assert_claimed(&store, 0..10).await;
        let admin = database.pool(1);
        if lock.starts_with("INSERT") {
            let remove = "CREATE TABLE removed AS TABLE idempotency_records;
                DELETE FROM idempotency_records";
            admin.execute(remove).await.unwrap();
        }
        let mut locker = admin.begin().await.unwrap();
        locker.execute(lock).await.unwrap();
        let others = async {
            let written = async {
                assert_claimed(&store, 10..20).await;
                assert_completed(&store, 10..20, 1).await;
            };
            timeout(SOON, written).await.expect(lock);
            locker.rollback().await.unwrap();
        };
        join(assert_completed(&store, 0..10, 1), others).await;
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn no_purge_and_no_large_write_delays_a_renewal_while_the_pool_is_full() {
    let database = PostgresDatabase::new().await;
    let store = stores::postgres(database.pool(1)).await;
    assert_claimed(&store, 0..1).await;
    let slow = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN PERFORM pg_sleep(10); RETURN NEW; END';
        CREATE TRIGGER large BEFORE INSERT ON idempotency_records
            FOR EACH ROW WHEN (length(NEW.record) > 50000) EXECUTE FUNCTION slow();
        CREATE TRIGGER purge BEFORE DELETE ON idempotency_records EXECUTE FUNCTION slow()";
    let mut only_connection = store.pool().acquire().await.unwrap();
    only_connection.execute(slow).await.unwrap();
    let slow_commands = join(store.purge(), assert_completed(&store, 1..9, LARGE));
    let renewals = async {
        for _ in 0..10 {
            sleep(Duration::from_millis(100)).await;
            let renewed = timeout(SOON, store.renew(&key(0), claim(token(0)))).await;
            assert_eq!(renewed.unwrap().unwrap(), RenewOutcome::Renewed);
        }
    };
    tokio::select! {
        _ = slow_commands => panic!("the triggers have delayed nothing"),
        () = renewals => {}
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn replays_share_a_round_trip_and_a_large_replay_needs_only_one() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 5);
    let store = stores::postgres(pool).await;
    assert_completed(&store, 0..20, 10).await;
    assert_completed(&store, 20..21, 10 << 20).await;
    for (keys, bytes) in [(0..20, 10), (20..21, 10 << 20)] {
        // A new connection first prepares the statement.
        eventually("the replays need one round trip", async || {
            let before = proxy.round_trips();
            for replayed in claim_all(&store, keys.clone()).await {
                assert!(replayed.unwrap() == ClaimOutcome::Completed(record(bytes)));
            }
            proxy.round_trips() == before + 1
        })
        .await;
    }
}

/// A replay that is sent alone would wait for the pool, which a backlog of handlers has filled.
#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn hundreds_of_renewals_share_a_round_trip_with_a_large_replay() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 5);
    let store = stores::postgres(pool).await;
    assert_completed(&store, 0..1, LARGE).await;
    // A slow reply to so many writes makes the store discard its plans, on any machine.
    proxy.delay_replies(Duration::from_millis(30));
    let renew = async |n| store.renew(&key(n), claim(token(n))).await;
    eventually("all need one round trip", async || {
        let before = proxy.round_trips();
        let writes = join(join_all((1..500).map(renew)), claim_all(&store, 0..1));
        let (renewals, replays) = enqueue(writes).await;
        let is_replayed = matches!(replays[..], [Ok(ClaimOutcome::Completed(_))]);
        renewals.iter().all(Result::is_ok) && is_replayed && proxy.round_trips() == before + 1
    })
    .await;
}

/// A batch with the whole burst would outlast their timeout.
#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_renewal_and_a_claim_wait_for_only_one_batch_of_large_records_on_a_slow_link() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 5);
    let store = stores::postgres(pool).await;
    assert_claimed(&store, 0..1).await;
    open_both_connections(&store).await;
    // After a slow batch, the store waits longer before it sends the queue's writes alone.
    proxy.delay_replies(Duration::from_millis(750));
    assert_renewed(&store, 0).await;
    // The proxy forwards at most 64 KiB in this time, so all records together need eight seconds.
    proxy.delay(Duration::from_millis(30));
    let writes = enqueue(join(
        assert_renewed(&store, 0),
        assert_claimed(&store, 1..2),
    ));
    let burst = join_all((100..600).map(|n| complete(&store, n, NEARLY_LARGE)));
    tokio::select! {
        biased;
        _ = writes => {}
        _ = enqueue(burst) => panic!("the renewal or the claim has waited for the whole burst"),
    }
    let in_their_commit = "SELECT count(*) FROM idempotency_records WHERE record IS NOT NULL
        AND xmin::text IN (SELECT xmin::text FROM idempotency_records WHERE record IS NULL)";
    let records = count(store.pool(), in_their_commit).await;
    assert!(records <= 64, "{records} records were in their batch");
}

on_both!(a_new_key_waits_only_for_a_few_batches_of_a_backlog);
async fn a_new_key_waits_only_for_a_few_batches_of_a_backlog(store: impl Store) {
    let mut keys = 0..;
    for (bytes, batch_size) in [(10, 512), (NEARLY_LARGE, 64)] {
        // On a busy machine, a stall can send the writes alone, in any order.
        eventually("the claim overtakes half of the backlog", async || {
            let ended = Cell::new(0);
            let backlog = join_all(keys.by_ref().take(6 * batch_size).map(async |n| {
                drop(complete(&store, n, bytes).await);
                ended.set(ended.get() + 1);
            }));
            let new_key = keys.next().unwrap();
            tokio::select! {
                biased;
                _ = enqueue(backlog) => false,
                claimed = claim_all(&store, new_key..new_key + 1) => {
                    claimed.iter().all(Result::is_ok) && ended.get() <= 3 * batch_size
                }
            }
        })
        .await;
    }
}

/// Returns when at least two connections have sent a batch.
async fn open_both_connections(store: &PostgresStore) {
    let open = "SELECT count(*) FROM pg_stat_activity
        WHERE datname = current_database() AND query LIKE '-- Writes a batch%'";
    eventually("two connections have sent a batch", async || {
        // On a busy machine, the first claims can time out while the connections are opened.
        let claims = claim_all(store, 1000..1200).await;
        claims.iter().all(Result::is_ok) && count(store.pool(), open).await >= 2
    })
    .await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_lost_reply_is_an_unknown_outcome_for_each_write_of_its_batch() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 5);
    let store = stores::postgres(pool).await;
    open_both_connections(&store).await;
    proxy.lose_reply_to(BATCH_VALUES, Then::Close);
    for claimed in claim_all(&store, 0..10).await {
        assert_eq!(claimed.unwrap_err().kind(), StoreErrorKind::Unavailable);
    }
    // The claims were committed, and their requests recognize them.
    let stored = store.get(&key(9)).await.unwrap();
    assert_eq!(stored.unwrap().token(), token(9));
    assert_claimed(&store, 0..10).await;
}

/// Writes the keys 0 and 1. No further batch is sent until these writes are dropped.
async fn hang_both_batches(
    database: &PostgresDatabase,
    store: &PostgresStore,
    proxy: &Proxy,
) -> Vec<impl Future> {
    open_both_connections(store).await;
    let watcher = stores::postgres(database.pool(1)).await;
    let mut unanswered = Vec::new();
    for n in 0..2 {
        proxy.lose_reply_to(BATCH_VALUES, Then::Hang);
        let mut write = Box::pin(complete(store, n, 1));
        assert!(write.as_mut().now_or_never().is_none());
        unanswered.push(write);
        let is_stored = async || watcher.get(&key(n)).await.unwrap().is_some();
        eventually("the batch has arrived", is_stored).await;
    }
    unanswered
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn writes_go_on_while_both_batches_wait_for_dead_connections() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 5);
    let store = stores::postgres(pool).await;
    let _unanswered = hang_both_batches(&database, &store, &proxy).await;
    timeout(SOON, assert_claimed(&store, 2..10)).await.unwrap();
}

const BACKLOG: Range<u64> = 2000..3000;

/// Claims the keys of the `BACKLOG`. When the store has noticed any stall of its batches, starts the
/// `write` of a running request. That may wait for a few batches, but not for the backlog.
async fn assert_overtakes_backlog(store: &impl Store, write: impl Future<Output = ()>) {
    let ended = Cell::new(0);
    let backlog = join_all(BACKLOG.map(async |n| {
        stores::claim_in_burst(store, key(n), token(n)).await;
        ended.set(ended.get() + 1);
    }));
    let running = async {
        sleep(Duration::from_millis(500)).await;
        let before = ended.get();
        write.await;
        ended.get() - before
    };
    tokio::select! {
        _ = backlog => panic!("the running request has waited for the whole backlog"),
        earlier = running => assert!(earlier < 4 * 64, "it has waited for {earlier} claims"),
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_renewal_overtakes_new_keys_while_both_batches_wait_for_dead_connections() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 1);
    let store = stores::postgres(pool).await;
    assert_claimed(&store, 2..3).await;
    let _unanswered = hang_both_batches(&database, &store, &proxy).await;
    let _only_connection = store.pool().acquire().await.unwrap();
    proxy.delay(Duration::from_millis(10));
    assert_overtakes_backlog(&store, assert_renewed(&store, 2)).await;
}

#[tokio::test]
async fn a_record_overtakes_new_keys_after_a_long_transaction_in_sqlite() {
    let file = SqliteFile::new();
    let store = stores::sqlite(&file).await;
    let long = store.pool().begin_with("BEGIN IMMEDIATE").await.unwrap();
    let commit = async {
        sleep(Duration::from_secs(1)).await;
        long.commit().await.unwrap();
    };
    // The only task for batches waits for the transaction.
    let first = assert_completed(&store, 0..1, 1);
    let record = assert_overtakes_backlog(&store, assert_completed(&store, 1..2, 1));
    tokio::join!(biased; first, record, commit);
}

#[tokio::test]
async fn a_renewal_overtakes_replays_that_wait_for_the_pool_in_sqlite() {
    let file = SqliteFile::new();
    let writer = stores::sqlite(&file).await;
    for first in BACKLOG.step_by(50) {
        assert_completed(&writer, first..first + 50, 1).await;
    }
    let pool = SqlitePoolOptions::new().after_release(|_, _| {
        Box::pin(async {
            sleep(Duration::from_millis(5)).await;
            Ok(true)
        })
    });
    let pool = pool.max_connections(2).connect_lazy_with(file.options());
    let store = SqliteStore::new(pool, "tests").await.unwrap();
    assert_claimed(&store, 0..1).await;
    assert_overtakes_backlog(&store, assert_renewed(&store, 0)).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_connection_that_has_died_since_its_last_batch_is_replaced() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 5);
    let store = stores::postgres(pool).await;
    open_both_connections(&store).await;
    stores::until_idle().await;
    proxy.strand();
    timeout(SOON * 2, assert_claimed(&store, 0..10))
        .await
        .unwrap();
    stores::until_idle().await;
    proxy.cut();
    proxy.pass();
    assert_claimed(&store, 10..20).await;
    open_both_connections(&store).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_request_runs_once_if_a_connection_dies_right_after_its_batch() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 5);
    let store = stores::postgres(pool).await;
    let service = Service::on([store.clone()]);
    let replica = service.replica_with(Settings::default().store_grace_period(SOON * 5));
    open_both_connections(&store).await;
    assert_claimed(&store, 0..1).await;
    proxy.strand();
    // The claim waits for the timeout of a command, and is then sent on another connection.
    let reply = timeout(Duration::from_secs(20), replica.send("/", "tea")).await;
    reply.unwrap().assert_fresh(201);
    replica.send("/", "tea").await.assert_replayed(201);
    assert_eq!(service.runs.count(), 1);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_connection_is_tested_again_after_the_process_has_stalled() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 5);
    let store = stores::postgres(pool).await;
    open_both_connections(&store).await;
    stores::until_idle().await;
    assert_claimed(&store, 0..1).await;
    proxy.strand();
    // This blocks the only thread of the runtime.
    std::thread::sleep(Duration::from_millis(100));
    let next = assert_claimed(&store, 1..2);
    timeout(SOON * 2, next).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn duplicates_on_two_replicas_run_once_while_connections_die_in_batches() {
    const KEYS: usize = 600;
    let database = PostgresDatabase::new().await;
    let service = Service::on([
        stores::postgres(database.pool(5)).await,
        stores::postgres(database.pool(5)).await,
    ]);
    let settings = || Settings::default().on_store_failure(OnStoreFailure::Closed);
    let replicas = [(); 2].map(|()| service.replica_with(settings()));
    let requests = stream::iter(0..KEYS * 2).for_each_concurrent(64, async |n| {
        let key = (n / 2).to_string();
        let send = async || replicas[n % 2].spawn_with("/", &key, "x").await.unwrap();
        eventually("the request succeeds", async || send().await.status == 201).await;
    });
    let admin = database.pool(1);
    let kills = async {
        let kill = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
            WHERE datname = current_database() AND query LIKE '-- Writes a batch%'";
        let mut killed = 0;
        for runs in (50..KEYS / 2).step_by(50) {
            eventually("handlers run", async || service.runs.count() >= runs).await;
            killed += count(&admin, kill).await;
        }
        killed
    };
    assert!(join(requests, kills).await.1 > 0);
    assert_eq!(service.runs.count(), KEYS);
    let shared = "SELECT count(*) - count(DISTINCT xmin::text) FROM idempotency_records";
    assert!(count(&admin, shared).await > 0, "no batch had two writes");
}
