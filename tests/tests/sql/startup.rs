//! What a store checks at its start: the database and the table.

use std::{convert::Infallible, time::Duration};

use idempotent_runtime::{
    Caller, Error, ErrorKind, IdempotencyRuntime, PostgresStore, Settings, SqliteStore,
    messages::{Consumer, Inbox, MessageBusSettings, Outbox},
    store::{Store as _, StoreErrorKind, Table, Token, unstable::claim_rules::ClaimOutcome},
};
use idempotent_tests::{
    database::migration_sql,
    log::Log,
    postgres::{PostgresDatabase, PostgresServer},
    sqlite::SqliteFile,
    store::{Commands as _, claim, key},
};
use sqlx::{AssertSqlSafe, Executor as _, PgPool, Sqlite, postgres::PgPoolOptions};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};

use super::stores;

fn must_advise<T: std::fmt::Debug>(made: Result<T, Error>, advice: &str) {
    let error = made.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Store, "{error}");
    assert!(format!("{error:#}").contains(advice), "{error}");
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_timeout_that_the_store_cannot_use_is_reported() {
    let database = PostgresDatabase::new().await;
    let store = stores::postgres(database.pool(1)).await;
    for timeout in [Duration::ZERO, Duration::MAX] {
        let error = store.clone().try_idle_timeout(timeout).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Configuration);
    }
    let build = |settings| {
        let builder = IdempotencyRuntime::builder(Caller::shared()).store(store.clone());
        builder.settings(settings).build()
    };
    assert!(build(Settings::default()).is_ok());
    assert!(build(Settings::default().store_timeout(store.timeout())).is_ok());
    let error = build(Settings::default().store_timeout(Duration::from_secs(1))).unwrap_err();
    assert!(
        error.to_string().contains("but this store needs"),
        "{error}"
    );
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_default_settings_and_the_default_pool_cause_no_warning() {
    let database = PostgresDatabase::new().await;
    let pool = PgPool::connect(database.url()).await.unwrap();
    let (log, _guard) = Log::begin();
    super::tables::migrate(&pool).await;
    PostgresStore::new(pool.clone(), "tests").await.unwrap();
    Outbox::new(pool.clone(), "tests").await.unwrap();
    let inbox = Inbox::new(pool, "tests").await.unwrap();
    drop(Consumer::new(inbox, MessageBusSettings::default()).unwrap());
    let mut warnings = log.with("WARN");
    // On a busy machine, `sqlx` warns of slow statements and connections.
    warnings.retain(|warning| !warning.contains("slow"));
    assert_eq!(warnings, [""; 0]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_missing_table_is_an_error_that_says_how_to_create_it_in_postgres() {
    let database = PostgresDatabase::new().await;
    must_advise(
        PostgresStore::new(database.pool(1), "tests").await,
        "`migrate`",
    );
}

#[tokio::test]
async fn a_missing_table_is_an_error_that_says_how_to_create_it_in_sqlite() {
    let file = SqliteFile::new();
    must_advise(SqliteStore::new(file.pool(), "tests").await, "`migrate`");
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_table_that_was_changed_by_hand_is_an_error_in_postgres() {
    let database = PostgresDatabase::new().await;
    let pool = stores::migrated(database.pool(1)).await;
    for change in [
        "ALTER TABLE idempotency_records RENAME record TO response",
        "ALTER TABLE idempotency_records RENAME response TO record; \
         ALTER TABLE idempotency_records DROP CONSTRAINT idempotency_records_pkey",
        "ALTER TABLE idempotency_records ALTER token TYPE text",
    ] {
        pool.execute(change).await.unwrap();
        must_advise(
            PostgresStore::new(pool.clone(), "tests").await,
            "migration files",
        );
    }
}

#[tokio::test]
async fn a_table_that_was_changed_by_hand_is_an_error_in_sqlite() {
    let file = SqliteFile::new();
    SqliteStore::migrate(&file.pool()).await.unwrap();
    let change = "ALTER TABLE idempotency_records RENAME record TO response";
    file.pool().execute(change).await.unwrap();
    must_advise(
        SqliteStore::new(file.pool(), "tests").await,
        "migration files",
    );
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_table_without_the_columns_of_journals_is_an_error_in_postgres() {
    let change = "ALTER TABLE idempotency_records DROP COLUMN journal";
    let database = PostgresDatabase::new().await;
    let pool = stores::migrated(database.pool(1)).await;
    pool.execute(change).await.unwrap();
    must_advise(PostgresStore::new(pool, "tests").await, "migration files");
}

#[tokio::test]
async fn a_table_without_the_columns_of_journals_is_an_error_in_sqlite() {
    let change = "ALTER TABLE idempotency_records DROP COLUMN journal";
    let file = SqliteFile::new();
    SqliteStore::migrate(&file.pool()).await.unwrap();
    file.pool().execute(change).await.unwrap();
    must_advise(
        SqliteStore::new(file.pool(), "tests").await,
        "migration files",
    );
}

#[tokio::test]
async fn an_inbox_that_cannot_find_duplicates_is_an_error_in_sqlite() {
    for (unique, plain) in [
        (
            "PRIMARY KEY (consumer, message_id)",
            "id integer PRIMARY KEY",
        ),
        ("UNIQUE INDEX", "INDEX"),
    ] {
        let file = SqliteFile::new();
        let schema =
            migration_sql(Inbox::<Sqlite>::migrations, "inbox_messages").replace(unique, plain);
        file.pool().execute(AssertSqlSafe(schema)).await.unwrap();
        must_advise(Inbox::new(file.pool(), "tests").await, "migration files");
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_server_may_be_down_at_the_start() {
    let mut server = PostgresServer::start();
    drop(stores::migrated(server.pool(1)).await);
    server.kill();
    let (log, _guard) = Log::begin();
    let pool = PgPoolOptions::new().acquire_timeout(Duration::from_millis(200));
    let pool = pool.connect_lazy(&server.url()).unwrap();
    let store = PostgresStore::new(pool, "tests").await.unwrap();
    assert_eq!(log.with("cannot be reached yet").len(), 1);

    let rejected = store.claim(&key(1), claim(Token::unique())).await;
    let error = rejected.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unavailable);
    store.probe().await.unwrap_err();

    server.restart();
    store.probe().await.unwrap();
    let claimed = store.claim(&key(1), claim(Token::unique())).await;
    assert_eq!(claimed.unwrap(), ClaimOutcome::Claimed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn many_processes_can_create_the_table_at_the_same_time() {
    let database = PostgresDatabase::new().await;
    let file = SqliteFile::new();
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..10 {
        let (postgres, sqlite) = (database.pool(1), file.pool());
        tasks.spawn(async move {
            for _ in 0..2 {
                PostgresStore::migrate(&postgres).await?;
                SqliteStore::migrate(&sqlite).await?;
            }
            Ok::<_, Error>(())
        });
    }
    for migrated in tasks.join_all().await {
        migrated.unwrap();
    }
    let tables = "SELECT relname::text FROM pg_class WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace";
    let tables: Vec<String> = sqlx::query_scalar(tables)
        .fetch_all(&database.pool(1))
        .await
        .unwrap();
    assert_eq!(tables, ["idempotency_records"]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_table_can_have_another_name_and_schema_in_postgres() {
    let database = PostgresDatabase::new().await;
    let pool = database.pool(2);
    let schema = "CREATE SCHEMA billing";
    pool.execute(schema).await.unwrap();
    for name in ["order", "billing.records"] {
        let table = Table::new(name).unwrap();
        for _ in 0..2 {
            let migrated = PostgresStore::migrate_table(&pool, &table).await;
            migrated.unwrap();
        }
        let store = PostgresStore::with_table(pool.clone(), "tests", table).await;
        let store = store.unwrap();
        let claimed = store.claim(&key(1), claim(Token::unique())).await;
        assert_eq!(claimed.unwrap(), ClaimOutcome::Claimed);
        let count = format!(
            "SELECT count(*) FROM {}",
            name.replace("order", "\"order\"")
        );
        let rows: i64 = sqlx::query_scalar(AssertSqlSafe(count))
            .fetch_one(&pool)
            .await
            .unwrap();
        assert_eq!(rows, 1, "{name}");
    }
}

#[tokio::test]
async fn the_table_can_have_another_name_in_sqlite() {
    let file = SqliteFile::new();
    let table = Table::new("billing_records").unwrap();
    SqliteStore::migrate_table(&file.pool(), &table)
        .await
        .unwrap();
    let store = SqliteStore::with_table(file.pool(), "tests", table).await;
    store.unwrap();
}

#[test]
fn a_malformed_name_of_a_table_is_an_error() {
    let long = "a".repeat(51);
    for name in ["", "a.", ".a", "a.b.c", "1a", "A", "a b", "a\"", "ä", &long] {
        let error = Table::new(name).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Configuration);
    }
}

#[tokio::test]
async fn a_malformed_namespace_is_an_error() {
    let file = SqliteFile::new();
    SqliteStore::migrate(&file.pool()).await.unwrap();
    for namespace in ["", "a b", "{a}"] {
        let error = SqliteStore::new(file.pool(), namespace).await;
        let error = error.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Configuration);
    }
}

/// With a cached statement, SQLite would check the old schema, whose memory it has freed.
#[tokio::test]
async fn a_second_store_on_a_connection_checks_the_current_schema() {
    let file = SqliteFile::new();
    let options = sqlx::sqlite::SqlitePoolOptions::new().max_connections(1);
    let pool = options.connect_lazy_with(file.options());
    SqliteStore::migrate(&pool).await.unwrap();
    SqliteStore::new(pool.clone(), "one").await.unwrap();
    pool.execute("DROP TABLE idempotency_records")
        .await
        .unwrap();
    must_advise(SqliteStore::new(pool, "two").await, "`migrate`");
}

/// The messages are those of `PgBouncer` 1.18, which has one error code for all of them.
#[tokio::test]
async fn a_login_that_a_pooler_always_rejects_is_an_error() {
    for (message, is_permanent) in [
        ("password authentication failed", true),
        ("SASL authentication failed", true),
        ("no such database: shop", true),
        ("no such user", true),
        ("unsupported startup parameter: extra_float_digits", true),
        ("no more connections allowed (max_client_conn)", false),
    ] {
        let pooler = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!(
            "postgres://{}?sslmode=disable",
            pooler.local_addr().unwrap()
        );
        let started = PostgresStore::new(PgPool::connect_lazy(&url).unwrap(), "tests");
        let started = tokio::select! {
            started = started => started,
            never = reject_logins(pooler, message) => match never {},
        };
        if is_permanent {
            must_advise(started, message);
        } else {
            started.unwrap();
        }
    }
}

/// With TLS compiled in, as the feature `servers` has it, a login begins with a request for TLS.
#[cfg(feature = "servers")]
#[tokio::test]
async fn a_service_starts_while_the_server_answers_the_request_for_tls_with_an_error() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("postgres://{}?sslmode=prefer", server.local_addr().unwrap());
    let started = PostgresStore::new(PgPool::connect_lazy(&url).unwrap(), "tests");
    let started = tokio::select! {
        started = started => started,
        never = reject_logins(server, "could not fork new process") => match never {},
    };
    started.unwrap();
}

async fn reject_logins(pooler: TcpListener, message: &str) -> Infallible {
    let fields = format!("SFATAL\0C08P01\0M{message}\0\0");
    let length = u32::try_from(4 + fields.len()).unwrap().to_be_bytes();
    let error = [b"E", &length[..], fields.as_bytes()].concat();
    loop {
        let (mut client, _) = pooler.accept().await.unwrap();
        drop(client.read(&mut [0; 1024]).await);
        drop(client.write_all(&error).await);
    }
}
