//! Encrypted connections. The certificate of the server is trusted only in a process of its own.

use std::{env, path::Path};

use idempotent_runtime::{
    ErrorKind, RedisStore,
    store::{Token, claim_rules::ClaimOutcome},
};
use idempotent_tests::{
    free_port,
    process::run_alone,
    redis::RedisServer,
    store::{claim, key, record},
};

use super::client::{Client, NAMESPACE, store_at};

/// The address of the server and of the sentinel, for the process that trusts them.
const URL: &str = "IDEMPOTENT_TESTS_URL";
const SENTINEL: &str = "IDEMPOTENT_TESTS_SENTINEL";

fn file(name: &str) -> String {
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/redis/tls");
    files.join(name).display().to_string()
}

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
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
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

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_untrusted_server_is_rejected() {
    let (_server, port) = server();
    let error = RedisStore::connect(&format!("rediss://localhost:{port}"), NAMESPACE)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Store, "{error}");
}
