//! PostgreSQL: its statements, its connections, and the inspection of its tables.

mod routing;
mod own_pool;
mod probe;
mod silent_connections;
mod supervision;
mod inspection;

use std::time::Duration;

use sqlx::{
    PgConnection, PgPool, Postgres,
    postgres::{PgConnectOptions, PgQueryResult, PgRow, PgSslMode},
};
use tokio::time::timeout;
use url::Url;

use self::{probe::offers_tls, routing::PostgresPool, supervision::log_in};
use super::{
    database_url,
    driver::{Dialect, Driver},
    executor::SqlDatabase,
    sqlx_internals,
    timeout::TIMEOUT,
    values::Columns,
};
use crate::{error::Error, server_url::has_unencoded_password};

impl SqlDatabase for Postgres {}

impl Columns for PgRow {}

impl Driver for Postgres {
    type Pool = PostgresPool;
    const DIALECT: Dialect = Dialect::Postgres;
    const COMMAND_TIMEOUT: Duration = TIMEOUT;
    const MAX_PURGED_ROWS: u32 = 5000;

    async fn open_pool(url: &str) -> Result<PgPool, Error> {
        const EXAMPLE: &str = "postgres://USER:PASSWORD@HOST:5432/DATABASE?sslmode=verify-full";
        let is_valid = has_known_parameters(url) && !has_unencoded_password(url);
        let options = is_valid.then(|| database_url::parse::<Self>(url));
        let options = options
            .flatten()
            .ok_or_else(|| database_url::malformed(EXAMPLE))?;
        // sqlx uses the provider of its feature. Only for `verify-ca` it asks for that of the process.
        #[cfg(feature = "_postgres-rustls")]
        if let PgSslMode::VerifyCa = options.get_ssl_mode() {
            crate::tls::require_provider("PostgreSQL with `verify-ca`")?;
        }
        let advice = "Check the URL, and that the server is running";
        let pool = database_url::pool_options::<Self>(log_in(&options), advice).await?;
        warn_of_plaintext(&options).await;
        Ok(pool.connect_lazy_with(options))
    }

    async fn check_missing_table(connection: &mut PgConnection, table: &str) -> sqlx::Result<()> {
        inspection::inspect(connection, table).await.map(drop)
    }

    fn rows_affected(result: &PgQueryResult) -> u64 {
        result.rows_affected()
    }
}

/// With `sslmode=prefer`, which is the default, `sqlx` connects without TLS if it was built without
/// it. The service may use another driver, which encrypts its connections to the same URL.
async fn warn_of_plaintext(options: &PgConnectOptions) {
    if matches!(options.get_ssl_mode(), PgSslMode::Prefer)
        && !sqlx_internals::has_tls()
        && let Ok(Ok(true)) = timeout(TIMEOUT, offers_tls(options)).await
    {
        tracing::warn!(
            "the connections of the idempotency store are not encrypted, although PostgreSQL \
             offers TLS: turn on the feature `postgres-rustls-aws-lc-rs` or `postgres-rustls-ring` \
             of `idempotent-runtime`, or add `sslmode=disable` to the URL"
        );
    }
}

/// `sqlx` ignores an unknown parameter, and logs its value. So `ssl_mode` instead of `sslmode`
/// would connect without TLS, and the log would get an `sslpassword`.
fn has_known_parameters(url: &str) -> bool {
    const KNOWN: &str = "application_name dbname host hostaddr options password port ssl-ca \
        ssl-cert ssl-key ssl-mode ssl-root-cert sslcert sslkey sslmode sslrootcert \
        statement-cache-capacity user";
    let is_known = |name: &str| {
        KNOWN.split(' ').any(|known| known == name)
            || (name.starts_with("options[") && name.ends_with(']'))
    };
    Url::parse(url).is_ok_and(|url| url.query_pairs().all(|(name, _)| is_known(&name)))
}
