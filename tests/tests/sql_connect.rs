//! SQL stores that open their own pool.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io;

use axum::{Extension, Router, routing::post};
use futures_util::future::try_join_all;
use idempotent_runtime::{
    Caller, ErrorKind, IdempotencyRuntime, PostgresStore, SqliteStore, idempotent, sqlx,
    store::{Store, StoreError},
};
use idempotent_tests::{
    cause,
    http::{
        Outcome::{self, Fresh},
        keyed, send,
    },
    postgres::{PostgresDatabase, PostgresServer},
    sqlite::SqliteFile,
};
#[cfg(feature = "servers")]
use idempotent_tests::{process::run_alone, tls::install_provider};

#[idempotent(on_store_failure = "closed")]
async fn order() {}

/// Sends the same request to a new service on each store.
async fn assert_shared_records(stores: impl IntoIterator<Item = impl Store>) {
    for (replica, store) in stores.into_iter().enumerate() {
        let runtime = IdempotencyRuntime::builder(Caller::shared()).store(store);
        let app = Router::new()
            .route("/", post(order))
            .layer(Extension(runtime.build().unwrap()));
        let reply = send(&app, keyed("/", "\"k\"", "{}")).await;
        assert_eq!(reply.outcome(), Outcome::new(200, replica > 0));
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn replicas_that_start_together_create_one_table_in_postgres() {
    let database = PostgresDatabase::new().await;
    let stores = (0..3).map(|_| PostgresStore::connect(database.url(), "shop"));
    assert_shared_records(try_join_all(stores).await.unwrap()).await;
}

#[tokio::test]
async fn replicas_that_start_together_create_one_table_in_sqlite() {
    let file = SqliteFile::new();
    let url = format!("{}?mode=rwc", file.url());
    let stores = (0..3).map(|_| SqliteStore::connect(&url, "shop"));
    assert_shared_records(try_join_all(stores).await.unwrap()).await;
}

#[tokio::test]
async fn a_database_in_memory_keeps_its_records() {
    let store = SqliteStore::connect("sqlite::memory:", "shop")
        .await
        .unwrap();
    assert_shared_records([store.clone(), store]).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_existing_table_needs_no_right_to_create_tables() {
    let database = PostgresDatabase::new().await;
    let owner = PostgresStore::connect(database.url(), "shop")
        .await
        .unwrap();
    let role = database.create_role("LOGIN").await;
    let grant = format!("GRANT SELECT, INSERT, UPDATE, DELETE ON idempotency_records TO {role}");
    let grant = sqlx::raw_sql(sqlx::AssertSqlSafe(grant));
    grant.execute(owner.pool()).await.unwrap();
    let url = database.url_as(&role);
    let store = PostgresStore::connect(&url, "shop").await.unwrap();
    assert!(!format!("{store:?}").contains("secret"));
    assert_shared_records([store, owner]).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn errors_name_the_cause_but_not_the_password() {
    use ErrorKind::{Configuration, Store};
    let server = PostgresServer::start();
    let stranger = server.url().replace("postgres@", "stranger:secret@");
    for (url, kind, cause) in [
        ("postgres://u:secret@127.0.0.1:1/d", Store, "refused"),
        (&stranger, Store, "does not exist"),
        ("mysql://u:secret@h/d", Configuration, "malformed"),
        ("postgres://u:secret/@h/d", Configuration, "malformed"),
        ("postgres://u:1#secret@h/d", Configuration, "percent-encode"),
        ("postgres://u:1/secret@h/d", Configuration, "percent-encode"),
        (
            "postgres://h?sslmode=require;password=secret",
            Configuration,
            "malformed",
        ),
        ("host=h password=secret", Configuration, "malformed"),
    ] {
        let error = PostgresStore::connect(url, "shop").await.unwrap_err();
        assert_eq!(error.kind(), kind, "{error}");
        let message = format!("{error:#}");
        assert!(
            message.contains(cause) && !message.contains("secret"),
            "{message}"
        );
    }
    let error = SqliteStore::connect(&stranger, "shop").await.unwrap_err();
    assert_eq!(error.kind(), Configuration, "{error}");
}

#[tokio::test]
async fn an_error_has_its_cause_as_source_and_names_it_once() {
    let connected = PostgresStore::connect("postgres://u:secret@127.0.0.1:1/d", "shop").await;
    let error = connected.unwrap_err();
    let refused: &io::Error = cause::find(&error);
    assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    let (reason, advice) = (refused.to_string(), "Check the URL");
    for (text, reasons) in [
        (format!("{error}"), 0),
        (format!("{error:#}"), 1),
        (format!("{error:?}"), 1),
    ] {
        assert_eq!(text.matches(&reason).count(), reasons, "{text}");
        assert!(text.contains(advice), "{text}");
    }
}

#[tokio::test]
async fn the_error_of_a_store_has_the_error_of_sqlx_as_source() {
    let pool = sqlx::SqlitePool::connect("sqlite::memory:").await.unwrap();
    SqliteStore::migrate(&pool).await.unwrap();
    let damage = sqlx::raw_sql("ALTER TABLE idempotency_records DROP COLUMN lease");
    damage.execute(&pool).await.unwrap();
    let error = SqliteStore::new(pool, "shop").await.unwrap_err();
    let explained: &StoreError = cause::find(&error);
    let original: &sqlx::Error = cause::find(explained);
    let reason = original.as_database_error().unwrap().message();
    assert_eq!(format!("{error:?}").matches(reason).count(), 1, "{error:?}");
}

#[tokio::test]
async fn only_a_well_known_parameter_is_named_in_the_error() {
    for (name, is_named) in [("channel_binding", true), ("hunter2", false)] {
        let url = format!("postgresql://ann:pw@127.0.0.1:1/shop?sslmode=require&{name}=require");
        let error = PostgresStore::connect(&url, "tests").await.unwrap_err();
        let error = format!("{error:#}");
        assert_eq!(error.contains(name), is_named, "{error}");
        assert_eq!(error.contains("remove it"), is_named, "{error}");
    }
}

#[tokio::test]
async fn an_unknown_parameter_of_the_url_is_rejected() {
    for parameter in [
        "ssl_mode=verify-full",
        "port=1&sslpassword=secret",
        "sslmode%20=require",
    ] {
        let url = format!("postgres://127.0.0.1:1/shop?{parameter}");
        let error = PostgresStore::connect(&url, "tests").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Configuration, "{parameter}");
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_missing_database_gets_no_advice_about_tls() {
    let server = PostgresServer::start();
    let url = format!("{}?dbname=certificates", server.url());
    let error = PostgresStore::connect(&url, "shop").await.unwrap_err();
    assert!(error.to_string().contains("Check the URL"), "{error}");
}

#[tokio::test]
async fn a_missing_file_is_an_error_that_says_how_to_create_it() {
    let file = SqliteFile::new();
    let error = SqliteStore::connect(&file.url(), "shop").await.unwrap_err();
    assert!(error.to_string().contains("mode=rwc"), "{error}");
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn tls_works_with_a_trusted_certificate_only() {
    let server = tls_server();
    let url = format!("{}?sslmode=verify-full", server.url());
    let error = PostgresStore::connect(&url, "shop").await.unwrap_err();
    assert!(format!("{error:#}").contains("certificate"), "{error}");

    let url = format!("{url}&sslrootcert=certificates/authority.pem");
    let store = PostgresStore::connect(&url, "shop").await.unwrap();
    assert_shared_records([store.clone(), store]).await;
}

#[cfg(feature = "servers")]
#[test]
fn tls_installs_no_provider() {
    drop(run_alone("connect_before_and_after_the_provider", &[]));
}

#[cfg(feature = "servers")]
#[tokio::test]
#[ignore = "another test runs it in a process of its own"]
async fn connect_before_and_after_the_provider() {
    let server = tls_server();
    let connect = async |mode: &str| {
        let parameters = format!("sslmode={mode}&sslrootcert=certificates/authority.pem");
        PostgresStore::connect(&format!("{}?{parameters}", server.url()), "shop").await
    };
    for mode in ["prefer", "require", "verify-full"] {
        connect(mode).await.unwrap();
    }
    let error = connect("verify-ca").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Configuration, "{error}");

    install_provider();
    connect("verify-ca").await.unwrap();
}

fn tls_server() -> PostgresServer {
    PostgresServer::with_tls(
        include_str!("../certificates/server.pem"),
        include_str!("../certificates/server-key.pem"),
    )
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_tls_misconfiguration_stops_the_start() {
    let server = tls_server();
    for parameter in ["", "&sslrootcert=missing.pem"] {
        let url = format!("{}?sslmode=verify-full{parameter}", server.url());
        let pool = sqlx::PgPool::connect_lazy(&url).unwrap();
        let error = PostgresStore::new(pool, "shop").await.unwrap_err();
        assert!(error.to_string().contains("sslmode"), "{error}");
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_missing_socket_fails_open_but_a_missing_certificate_does_not() {
    #[idempotent(on_store_failure = "open")]
    async fn charge() {}

    let server = tls_server();
    let stopped = "postgres:///shop?host=/missing";
    let misconfigured = format!(
        "{}?sslmode=verify-full&sslrootcert=missing.pem",
        server.url()
    );
    for (url, status) in [(stopped, 200), (&misconfigured, 503)] {
        let pool = sqlx::PgPool::connect_lazy(stopped).unwrap();
        let store = PostgresStore::new(pool, "shop").await.unwrap();
        store.pool().set_connect_options(url.parse().unwrap());
        let runtime = IdempotencyRuntime::builder(Caller::shared()).store(store);
        let app = Router::new()
            .route("/", post(charge))
            .layer(Extension(runtime.build().unwrap()));
        let reply = send(&app, keyed("/", "k", "{}")).await;
        assert_eq!(reply.outcome(), Fresh(status), "{url}");
    }
}
