//! Encrypted connections. A provider and trusted certificates need a process of their own.

use std::env;

use idempotent_runtime::{
    ErrorKind, RedisStore,
    store::{Token, unstable::claim_rules::ClaimOutcome},
};
use idempotent_tests::{
    free_port,
    process::run_alone,
    redis::RedisServer,
    service::Service,
    store::{claim, key, record},
    tls::{file, install_provider},
};

use super::client::{Client, NAMESPACE, store_at};

/// The address of the server and of the sentinel, for the process that trusts them.
const URL: &str = "IDEMPOTENT_TESTS_URL";
const SENTINEL: &str = "IDEMPOTENT_TESTS_SENTINEL";

/// The configuration of a server with an encrypted port, and this port.
fn config() -> (Vec<String>, u16) {
    let port = free_port();
    let lines = vec![
        format!("tls-port {port}"),
        format!("tls-cert-file {}", file("server.pem")),
        format!("tls-key-file {}", file("server-key.pem")),
        format!("tls-ca-cert-file {}", file("authority.pem")),
        "tls-auth-clients no".to_owned(),
        "tls-replication yes".to_owned(),
    ];
    (lines, port)
}

fn server() -> (RedisServer, u16) {
    let (lines, port) = config();
    let lines: Vec<_> = lines.iter().map(String::as_str).collect();
    (RedisServer::with(&lines), port)
}

/// A sentinel with an encrypted port. It watches the master on `master`.
fn sentinel(master: u16) -> (RedisServer, u16) {
    let (mut lines, port) = config();
    lines.push(format!("sentinel monitor orders 127.0.0.1 {master} 1"));
    let lines: Vec<_> = lines.iter().map(String::as_str).collect();
    (RedisServer::sentinel(&lines), port)
}

#[test]
fn a_trusted_server_is_used() {
    let (server, port) = server();
    let (_sentinel, sentinel) = sentinel(port);
    // A test must not change the environment of its own process.
    drop(run_alone(
        "tls::use_a_trusted_server",
        &[
            ("SSL_CERT_FILE", &file("authority.pem")),
            (URL, &format!("rediss://localhost:{port}")),
            (SENTINEL, &format!("rediss://localhost:{sentinel}")),
        ],
    ));
    assert!(!server.cli(&["KEYS", "*"]).is_empty(), "nothing was stored");
}

#[tokio::test]
#[ignore = "another test runs it in a process of its own"]
async fn use_a_trusted_server() {
    install_provider();
    let url = env::var(URL).unwrap();
    let store = store_at(&url).await;
    let client = Client {
        store: &store,
        key: key(1),
    };
    let token = Token::unique();
    client.claim(claim(token)).await.unwrap();
    client.complete(token, record(100_000)).await.unwrap();
    let found = client.claim(claim(Token::unique())).await.unwrap();
    assert_eq!(found, ClaimOutcome::Completed(record(100_000)));

    // The sentinel knows only the encrypted port of the master.
    let sentinel = env::var(SENTINEL).unwrap();
    let store = RedisStore::connect_sentinel([sentinel], "orders", NAMESPACE).await;
    let store = store.unwrap();
    let client = Client {
        store: &store,
        ..client
    };
    let found = client.claim(claim(Token::unique())).await.unwrap();
    assert_eq!(found, ClaimOutcome::Completed(record(100_000)));
}

#[test]
fn only_tls_needs_a_provider_and_an_untrusted_server_is_rejected() {
    drop(run_alone("tls::connect_before_and_after_the_provider", &[]));
}

#[tokio::test]
#[ignore = "another test runs it in a process of its own"]
async fn connect_before_and_after_the_provider() {
    let (server, port) = server();
    let url = format!("rediss://localhost:{port}");
    drop(store_at(&server.url()).await);
    for result in [
        RedisStore::connect(&url, NAMESPACE).await,
        RedisStore::connect_sentinel([&server.url(), &url], "orders", NAMESPACE).await,
        RedisStore::connect_cluster([&url], NAMESPACE).await,
    ] {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Configuration, "{error}");
        assert!(error.to_string().contains("install_default"), "{error}");
    }

    install_provider();
    let error = RedisStore::connect(&url, NAMESPACE).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Store, "{error}");
}

/// Otherwise the server would count as down, and handlers would fail open.
#[test]
fn a_url_with_the_wrong_scheme_for_its_port_is_rejected() {
    drop(run_alone("tls::connect_with_the_wrong_schemes", &[]));
}

#[tokio::test]
#[ignore = "another test runs it in a process of its own"]
async fn connect_with_the_wrong_schemes() {
    install_provider();
    let (server, port) = server();
    for (url, advice) in [
        (format!("redis://127.0.0.1:{port}"), "expects TLS"),
        (server.url().replace("redis:", "rediss:"), "has no TLS"),
    ] {
        let errors = [
            RedisStore::connect(&url, NAMESPACE).await,
            RedisStore::connect_sentinel([&url], "orders", NAMESPACE).await,
            RedisStore::connect_cluster([&url], NAMESPACE).await,
        ];
        for error in errors.map(Result::unwrap_err) {
            assert!(format!("{error:#}").contains(advice), "{error:#}");
        }
    }

    // The sentinel has no TLS, but names the encrypted port of the master.
    let sentinel = RedisServer::sentinel(&[&format!("sentinel monitor orders 127.0.0.1 {port} 1")]);
    let connected = RedisStore::connect_sentinel([sentinel.url()], "orders", NAMESPACE).await;
    assert!(format!("{:#}", connected.unwrap_err()).contains("expects TLS"));
}

#[test]
fn a_server_with_another_scheme_that_starts_late_is_not_down() {
    drop(run_alone("tls::start_before_the_server", &[]));
}

#[tokio::test]
#[ignore = "another test runs it in a process of its own"]
async fn start_before_the_server() {
    install_provider();
    let (mut server, port) = server();
    for url in [
        format!("redis://127.0.0.1:{port}"),
        server.url().replace("redis:", "rediss:"),
    ] {
        server.kill();
        let service = Service::on([store_at(&url).await]);
        server.restart();
        let replica = service.replica();
        // The first request may give up before the probe has ended.
        for _ in 0..3 {
            assert_eq!(replica.send("/", "tea").await.status, 503, "{url}");
        }
        assert_eq!(service.runs.count(), 0, "{url}");
    }
}
