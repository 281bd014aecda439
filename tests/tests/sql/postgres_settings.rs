//! Settings of PostgreSQL and changes to the three tables. Each works, or is reported at start-up.

use std::{convert::Infallible, time::Duration};

use async_trait::async_trait;
use futures_util::future::join_all;
use idempotent_runtime::{
    PostgresStore,
    messages::{Failure, Inbox, Message, Outbox, Outcome, Publisher, Relay},
    testing,
};
use idempotent_tests::{
    log::Log,
    postgres::{PARTITIONS, PostgresDatabase, PostgresServer, proxied},
    service::Service,
    wait::eventually,
};
use sqlx::{Executor as _, PgPool, Postgres, postgres::PgPoolOptions};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::{
    stores,
    tables::{INBOX, OUTBOX, STORE, TABLES, assert_curable, migrate, rejection, run, start},
};

async fn is_handled(inbox: &Inbox<Postgres>, message: &Message) -> Result<bool, Failure> {
    let handled = inbox.process(message, async |_| Ok::<_, Infallible>(()));
    Ok(handled.await?.is_some())
}

pub(crate) struct Channel(pub(crate) UnboundedSender<Message>);

#[async_trait]
impl Publisher for Channel {
    async fn publish(&self, messages: &[Message]) -> Result<Vec<Outcome>, Failure> {
        let send = |message: &Message| Ok(self.0.send(message.clone())?);
        Ok(messages.iter().map(send).collect())
    }
}

/// The store keeps its rules, and a message passes through the outbox and the inbox unchanged.
async fn assert_works(pool: &PgPool) {
    migrate(pool).await;
    let store = PostgresStore::new(pool.clone(), "tests").await.unwrap();
    testing::contract(async || store.clone()).await;

    let outbox = Outbox::new(pool.clone(), "tests").await.unwrap();
    let text = r"\x00 'é' 日本 🍵";
    let message = Message::new(text, "order.placed", &b"\0\\\xff"[..]).ordered_by(text);
    let mut transaction = pool.begin().await.unwrap();
    outbox
        .publish_message(&mut transaction, &message)
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    let (sender, mut receiver) = unbounded_channel();
    let mut published = None;
    let relay = Relay::new(&outbox, Channel(sender));
    relay.run(async { published = receiver.recv().await }).await;
    assert_eq!(published.as_ref(), Some(&message));
    assert_eq!(outbox.stats().await.unwrap().backlog, 0);

    let inbox = Inbox::new(pool.clone(), "tests").await.unwrap();
    assert!(is_handled(&inbox, &message).await.unwrap());
    assert!(!is_handled(&inbox, &message).await.unwrap());
    assert_eq!(inbox.purge().await.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn formats_time_zones_and_generic_plans_change_nothing() {
    let database = PostgresDatabase::with(&[
        "IntervalStyle = sql_standard",
        "bytea_output = escape",
        "standard_conforming_strings = off",
        "plan_cache_mode = force_generic_plan",
    ])
    .await;
    // `sqlx` sets these three when it connects, so only a hook can change them.
    let formats = "SET TimeZone = 'Pacific/Chatham'; SET DateStyle = 'German, DMY';
        SET extra_float_digits = -15";
    let pool = PgPoolOptions::new().after_connect(move |connection, _| {
        Box::pin(async move { connection.execute(formats).await.map(drop) })
    });
    assert_works(&pool.connect_lazy(database.url()).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn messages_need_an_encoding_that_has_all_characters() {
    let server = PostgresServer::start();
    let create = async |encoding: &str| {
        let create = format!("CREATE DATABASE {encoding} ENCODING '{encoding}' TEMPLATE template0");
        run(&server.pool(1), create).await;
        let options = server.pool(1).connect_options().as_ref().clone();
        PgPool::connect_lazy_with(options.database(encoding))
    };
    assert_works(&create("sql_ascii").await).await;
    let latin1 = create("latin1").await;
    migrate(&latin1).await;
    start(&latin1, STORE).await.unwrap();
    for table in [OUTBOX, INBOX] {
        let error = rejection(&latin1, table).await;
        assert!(
            error.contains("LATIN1") && error.contains("UTF8"),
            "{error}"
        );
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn replicas_that_start_together_create_the_tables_with_serializable_transactions() {
    let database = PostgresDatabase::isolated("serializable").await;
    let pool = database.pool(5);
    join_all((0..5).map(|_| migrate(&pool))).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_timeout_of_the_server_is_no_outage() {
    let server = PostgresServer::start();
    for timeout in ["statement_timeout", "lock_timeout"] {
        let pool = server.pool(1);
        let replica = Service::on([stores::postgres(pool.clone()).await]).replica();
        run(&pool, format!("SET {timeout} = 500")).await;
        let mut other = server.pool(1).begin().await.unwrap();
        other.execute("LOCK idempotency_records").await.unwrap();
        assert_eq!(replica.send("/open", "x").await.status, 503, "{timeout}");
        other.rollback().await.unwrap();
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn lost_prepared_statements_are_an_error_with_the_cure() {
    let server = PostgresServer::start();
    let pool = server.pool(1);
    migrate(&pool).await;
    let inbox = Inbox::new(pool.clone(), "tests").await.unwrap();
    let message = Message::new("1", "order.placed", "");
    assert!(is_handled(&inbox, &message).await.unwrap());
    run(&pool, "DISCARD ALL").await;
    let error = is_handled(&inbox, &message).await.unwrap_err().to_string();
    assert!(error.contains("max_prepared_statements"), "{error}");
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_unlogged_table_or_partition_is_an_error_with_the_cure() {
    let database = PostgresDatabase::partitioned(PARTITIONS[1]).await;
    let pool = database.pool(1);
    migrate(&pool).await;
    for (table, unlogged) in [(STORE, "second"), (OUTBOX, OUTBOX), (INBOX, INBOX)] {
        run(&pool, format!("ALTER TABLE {unlogged} SET UNLOGGED")).await;
        assert_curable(&pool, &pool, table, "unlogged").await;
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_inbox_that_cannot_find_duplicates_is_an_error_with_the_cure() {
    let database = PostgresDatabase::new().await;
    let pool = database.pool(1);
    migrate(&pool).await;
    for change in [
        "DROP INDEX inbox_messages_fact",
        // Partitions by time need such a key.
        "ALTER TABLE inbox_messages DROP CONSTRAINT inbox_messages_pkey,
            ADD PRIMARY KEY (consumer, message_id, processed_at)",
    ] {
        run(&pool, change).await;
        assert_curable(&pool, &pool, INBOX, "unique index").await;
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_outbox_whose_ids_are_out_of_order_is_an_error_with_the_cure() {
    let database = PostgresDatabase::new().await;
    let pool = database.pool(1);
    migrate(&pool).await;
    run(&pool, "ALTER TABLE outbox_messages ALTER id SET CACHE 20").await;
    assert_curable(&pool, &pool, OUTBOX, "order").await;
}

/// The function in `public` hides the one of the server, and reports the version 13.
#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_old_server_is_an_error() {
    let database = PostgresDatabase::with(&["search_path = public, pg_catalog"]).await;
    let pool = database.pool(1);
    migrate(&pool).await;
    let old = "CREATE FUNCTION current_setting(name text) RETURNS text RETURN
        CASE name WHEN 'server_version_num' THEN '130023' ELSE pg_catalog.current_setting(name) END";
    run(&pool, old).await;
    // The statements that the first connection has prepared do not see the new function.
    let pool = database.pool(1);
    for table in TABLES {
        let error = rejection(&pool, table).await;
        assert!(error.contains("14 or later"), "{error}");
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn commits_that_a_crash_can_lose_are_a_warning() {
    let database = PostgresDatabase::with(&["synchronous_commit = off"]).await;
    let pool = database.pool(1);
    migrate(&pool).await;
    for table in TABLES {
        let warnings = start(&pool, table).await.unwrap().concat();
        assert!(warnings.contains("synchronous_commit = on"), "{warnings}");
    }
}

/// The store starts as it does during an outage, because it can still replay.
#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_read_only_server_is_reported_with_its_cause() {
    async fn assert_reported(pool: PgPool, cause: &str) {
        let warnings = start(&pool, STORE).await.unwrap().concat();
        assert!(warnings.contains(cause), "{warnings}");
        for table in [OUTBOX, INBOX] {
            let error = rejection(&pool, table).await;
            assert!(error.contains("read-only"), "{error}");
        }
    }
    let mut server = PostgresServer::start();
    migrate(&server.pool(1)).await;
    let demote = "DO $$ BEGIN
            EXECUTE format('COPY (SELECT) TO %L', current_setting('data_directory') || '/standby.signal');
        END $$;
        ALTER ROLE postgres SET default_transaction_read_only = on";
    run(&server.pool(1), demote).await;
    assert_reported(server.pool(1), "default_transaction_read_only").await;
    server.restart();
    assert_reported(server.pool(1), "primary").await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_database_that_is_down_at_the_start_is_checked_before_its_first_use() {
    let database = PostgresDatabase::new().await;
    let admin = database.pool(1);
    migrate(&admin).await;
    let changes = "ALTER TABLE idempotency_records SET UNLOGGED;
        GRANT SELECT ON idempotency_records TO PUBLIC;
        DROP INDEX inbox_messages_fact";
    run(&admin, changes).await;
    let (proxy, pool) = proxied(database.url(), 2);
    proxy.cut();
    let options = PgPoolOptions::new().acquire_timeout(Duration::from_secs(2));
    let pool = options.connect_lazy_with(pool.connect_options().as_ref().clone());
    let store = PostgresStore::new(pool.clone(), "tests").await.unwrap();
    let inbox = Inbox::new(pool, "tests").await.unwrap();
    proxy.pass();

    let (log, _guard) = Log::begin();
    let message = Message::new("1", "order.placed", "");
    let failure = is_handled(&inbox, &message).await.unwrap_err();
    assert!(matches!(failure, Failure::Outage { .. }), "{failure}");
    assert!(failure.to_string().contains("unique index"), "{failure}");
    let replica = Service::on([store]).replica();
    assert_eq!(replica.send("/open", "x").await.status, 503);
    assert!(!log.with("SET LOGGED").is_empty(), "{:?}", log.with(""));

    run(&admin, "ALTER TABLE idempotency_records SET LOGGED").await;
    let is_replayed = async || replica.send("/open", "x").await.is_replay();
    eventually("the store is used", is_replayed).await;
    assert_eq!(log.with("REVOKE ALL").len(), 1);
}
