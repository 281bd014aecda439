//! A service whose driver has TLS, and whose store does not. Its package is outside the workspace,
//! because Cargo would give it the features of all other members.

#[path = "../../../ui-tests/tests/support/mod.rs"]
#[expect(
    unreachable_pub,
    clippy::expect_used,
    reason = "the file belongs to another package"
)]
mod support;

use idempotent_runtime::PostgresStore;
use idempotent_tests::{log::Log, postgres::PostgresServer};

use self::support::Fixture;

const WARNING: &str = "the connections of the idempotency store are not encrypted";

#[tokio::test]
async fn a_store_warns_if_it_lacks_the_tls_that_its_url_prefers() {
    let with_tls = PostgresServer::with_optional_tls(
        include_str!("../../certificates/server.pem"),
        include_str!("../../certificates/server-key.pem"),
    );
    let without_tls = PostgresServer::start();
    let fixture = Fixture::new("no_tls");
    for (url, warnings) in [
        (with_tls.url(), 1),
        (with_tls.url() + "?sslmode=prefer", 1),
        (with_tls.url() + "?sslmode=disable", 0),
        (without_tls.url(), 0),
    ] {
        let output = fixture.cargo(&["run", "--", &url]);
        assert!(output.success, "{}", output.stderr);
        assert_eq!(output.stdout.matches(WARNING).count(), warnings, "{url}");
    }

    // This process has TLS.
    let (log, _guard) = Log::begin();
    let connected = PostgresStore::connect(&with_tls.url(), "shop").await;
    connected.unwrap();
    assert_eq!(log.with(WARNING), [""; 0]);
}
