//! No key and no backlog holds up other commands, and the commands for one key keep their order.
//!
//! With one thread, the futures of a `join` enter the store in their order.

use std::{cell::Cell, convert::Infallible, time::Duration};

use futures_util::{
    FutureExt as _,
    future::{join, join_all},
};
use idempotent_runtime::{
    PostgresStore,
    messages::{Inbox, Message},
    store::{
        Store, Token,
        unstable::claim_rules::{ClaimOutcome, RenewOutcome},
    },
};
use idempotent_tests::{
    postgres::{PostgresDatabase, proxied},
    proxy::Proxy,
    sqlite::SqliteFile,
    store::{Commands as _, HOUR, claim, key, record},
    wait::eventually,
};
use sqlx::Executor as _;
use tokio::{
    select,
    time::{sleep, timeout},
};

use super::stores;

/// Much more than a renewal needs, and much less than the floods of these tests need.
const SOON: Duration = Duration::from_secs(4);

/// A store behind a slow network, and the token of its claim of the key 0.
async fn distant(database: &PostgresDatabase) -> (PostgresStore, Token, Proxy) {
    let (proxy, pool) = proxied(database.url(), 5);
    let store = stores::postgres(pool).await;
    let token = Token::unique();
    store.claim(&key(0), claim(token)).await.unwrap();
    // Opens both connections for batches.
    for _ in 0..3 {
        let keys = (10_000..10_200).map(key);
        join_all(keys.map(async |key| store.claim(&key, claim(token)).await)).await;
    }
    proxy.delay(Duration::from_millis(50));
    (store, token, proxy)
}

/// A flood arrives within this time. If it came at once, it could block the thread for so long that
/// the store takes its batches for stalled.
const RAMP: Duration = Duration::from_millis(500);
const FLOOD: u32 = 2000;

async fn flood(command: impl AsyncFn(u64)) {
    let commands = (0..FLOOD).map(async |n| {
        sleep(RAMP * n / FLOOD).await;
        command(n.into()).await;
    });
    join_all(commands).await;
}

/// Starts the `flood`, and then renews the claim of the key 0 and claims a new key.
async fn assert_served_during(flood: impl Future, store: &impl Store, token: Token) {
    let served = async {
        sleep(RAMP * 2).await;
        let renewed = store.renew(&key(0), claim(token)).await;
        assert_eq!(renewed.unwrap(), RenewOutcome::Renewed);
        let claimed = store.claim(&key(2), claim(Token::unique())).await;
        assert_eq!(claimed.unwrap(), ClaimOutcome::Claimed);
    };
    select! {
        biased;
        () = flood.then(|_| std::future::pending()) => {}
        served = timeout(SOON, served) => assert!(served.is_ok(), "the flood delays other commands"),
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_key_that_is_written_again_and_again_delays_no_other() {
    let database = PostgresDatabase::new().await;
    let (store, token, _proxy) = distant(&database).await;
    let hot = Token::unique();
    let flood = flood(async |_| drop(store.renew(&key(1), claim(hot)).await));
    assert_served_during(flood, &store, token).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn duplicates_do_not_delay_the_renewal_of_their_key() {
    let database = PostgresDatabase::new().await;
    let (store, token, _proxy) = distant(&database).await;
    let flood = flood(async |_| {
        let claimed = store.claim(&key(0), claim(Token::unique())).await;
        assert!(matches!(claimed.unwrap(), ClaimOutcome::InProgress { .. }));
    });
    assert_served_during(flood, &store, token).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_renewal_and_a_record_do_not_wait_for_a_backlog_of_new_keys() {
    let database = PostgresDatabase::new().await;
    let (store, token, _proxy) = distant(&database).await;
    let claimed = Cell::new(0);
    let backlog = flood(async |n| {
        drop(store.claim(&key(n + 1), claim(Token::unique())).await);
        claimed.set(claimed.get() + 1);
    });
    let running = async {
        sleep(RAMP).await;
        store.renew(&key(0), claim(token)).await.unwrap();
        let completed = store.complete(&key(0), token, record(1), HOUR).await;
        completed.unwrap();
    };
    select! {
        () = backlog => panic!("the running request has waited for the whole backlog"),
        () = running => assert!(claimed.get() < FLOOD * 9 / 10, "{}", claimed.get()),
    }
}

#[tokio::test]
async fn a_renewal_does_not_wait_for_a_backlog_of_transactions_in_sqlite() {
    let file = SqliteFile::new();
    let store = stores::sqlite(&file).await;
    Inbox::migrate(store.pool()).await.unwrap();
    let inbox = Inbox::new(store.pool().clone(), "tests").await.unwrap();
    let token = Token::unique();
    store.claim(&key(0), claim(token)).await.unwrap();
    let flood = join_all((0..100).map(async |n: u32| {
        let message = Message::new(n.to_string(), "test", "");
        let handled = inbox.process(&message, async |_tx| {
            sleep(Duration::from_millis(100)).await;
            Ok::<_, Infallible>(())
        });
        handled.await.unwrap();
    }));
    assert_served_during(flood, &store, token).await;
}

async fn no_command_overtakes_an_earlier_one_for_its_key(store: impl Store) {
    for key in (0..20).map(key) {
        let (first, second) = (Token::unique(), Token::unique());
        let (_, released) = join(store.claim(&key, claim(first)), store.release(&key, first)).await;
        released.unwrap();
        assert_eq!(store.get(&key).await.unwrap(), None);

        store.claim(&key, claim(first)).await.unwrap();
        let (_, _, _, claimed) = tokio::join!(
            biased;
            store.claim(&key, claim(Token::unique())),
            store.claim(&key, claim(Token::unique())),
            store.release(&key, first),
            store.claim(&key, claim(second)),
        );
        assert_eq!(claimed.unwrap(), ClaimOutcome::Claimed);

        // Too large for a batch.
        let completed = store.complete(&key, second, record(100_000), HOUR);
        let (_, replayed) = join(completed, store.claim(&key, claim(first))).await;
        assert!(replayed.unwrap() == ClaimOutcome::Completed(record(100_000)));
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn no_command_overtakes_an_earlier_one_for_its_key_in_postgres() {
    let database = PostgresDatabase::new().await;
    no_command_overtakes_an_earlier_one_for_its_key(stores::postgres(database.pool(5)).await).await;
}

#[tokio::test]
async fn no_command_overtakes_an_earlier_one_for_its_key_in_sqlite() {
    let file = SqliteFile::new();
    no_command_overtakes_an_earlier_one_for_its_key(stores::sqlite(&file).await).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_release_does_not_overtake_a_claim_whose_caller_has_left() {
    let database = PostgresDatabase::new().await;
    let store = stores::postgres(database.pool(5)).await;
    let slow = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN PERFORM pg_sleep(0.5); RETURN NEW; END';
        CREATE TRIGGER slow BEFORE INSERT ON idempotency_records
            FOR EACH ROW EXECUTE FUNCTION slow()";
    store.pool().execute(slow).await.unwrap();
    let is_writing = async || {
        let sleeping = "SELECT FROM pg_stat_activity
            WHERE datname = current_database() AND wait_event = 'PgSleep'";
        !store.pool().fetch_all(sleeping).await.unwrap().is_empty()
    };
    let (key, token) = (key(0), Token::unique());
    select! {
        _ = store.claim(&key, claim(token)) => {}
        () = eventually("the server has the claim", is_writing) => {}
    }
    store.release(&key, token).await.unwrap();
    eventually("the claim has ended", async || !is_writing().await).await;
    sleep(Duration::from_millis(200)).await;
    assert_eq!(store.get(&key).await.unwrap(), None);
}
