//! Opens a pool for an application that has none of this `sqlx` version.

use sqlx::{Connection, Pool, pool::PoolOptions};

use super::{
    connection::{TIMEOUT, within},
    dialect::Dialect,
    queries::SqlDatabase,
    startup::login_advice,
};
use crate::error::{Error, ErrorKind};

/// Leaves room for requests beside a consumer with the default `prefetch` of 10.
const MAX_CONNECTIONS: u32 = 16;

pub(super) async fn open_pool<DB: SqlDatabase>(url: &str) -> Result<Pool<DB>, Error> {
    let options = parse_url::<DB>(url)?;
    #[cfg(feature = "postgres-rustls-ring")]
    check_provider(&options)?;
    // A pool would retry a refused connection, and then report only its own timeout.
    let login = async { DB::Connection::connect_with(&options).await?.close().await };
    within(TIMEOUT, login).await.map_err(|error| {
        let advice = match error {
            _ if DB::DIALECT == Dialect::Sqlite => {
                "Check the path. With `?mode=rwc`, a missing file is created"
            }
            sqlx::Error::Tls(_) if !cfg!(feature = "postgres-rustls-ring") => {
                "For TLS, turn on the feature `postgres-rustls-ring` of `idempotent-runtime`"
            }
            _ if error.to_string().contains("certificate") => {
                "Check the name of the host, and `sslrootcert`"
            }
            _ => login_advice(&error.to_string())
                .unwrap_or("Check the URL, and that the server is running"),
        };
        let message = format!("the idempotency store cannot connect to {}", DB::NAME);
        Error::new(ErrorKind::Store, message)
            .with_source(error)
            .with_advice(advice)
    })?;

    let mut pool = PoolOptions::new().max_connections(MAX_CONNECTIONS);
    if DB::DIALECT == Dialect::Sqlite {
        // A database in memory would be lost with its last connection.
        pool = pool.idle_timeout(None).max_lifetime(None);
    }
    Ok(pool.connect_lazy_with(options))
}

/// sqlx uses ring directly. Only for `sslmode=verify-ca` it asks for the provider of the process.
#[cfg(feature = "postgres-rustls-ring")]
fn check_provider(options: &dyn std::any::Any) -> Result<(), Error> {
    use sqlx::postgres::{PgConnectOptions, PgSslMode};

    match options.downcast_ref().map(PgConnectOptions::get_ssl_mode) {
        Some(PgSslMode::VerifyCa) => crate::tls::require_provider("PostgreSQL with `verify-ca`"),
        _ => Ok(()),
    }
}

fn parse_url<DB: SqlDatabase>(url: &str) -> Result<<DB::Connection as Connection>::Options, Error> {
    // `sqlx` ignores the scheme, so SQLite would take the URL of a server for the name of a file.
    let has_scheme = url
        .split_once(':')
        .is_some_and(|(scheme, _)| DB::URL_SCHEMES.contains(&scheme));
    let has_known_parameters = DB::DIALECT == Dialect::Sqlite || has_known_parameters(url);
    // The error of the parser is discarded, because it can quote a password.
    if has_scheme
        && has_known_parameters
        && let Ok(options) = url.parse()
    {
        return Ok(options);
    }
    let example = match DB::DIALECT {
        Dialect::Postgres => "postgres://USER:PASSWORD@HOST:5432/DATABASE?sslmode=verify-full",
        Dialect::Sqlite => "sqlite://app.db?mode=rwc",
    };
    let message = format!(
        "the URL of the idempotency store is malformed, or has an unknown or invalid parameter: \
         write it like `{example}`, and percent-encode special characters"
    );
    Err(Error::new(ErrorKind::Configuration, message))
}

/// `sqlx` ignores an unknown parameter for PostgreSQL, and logs its value. So `ssl_mode` instead of
/// `sslmode` would connect without TLS, and the log would get an `sslpassword`.
fn has_known_parameters(url: &str) -> bool {
    const KNOWN: &str = "application_name dbname host hostaddr options password port ssl-ca \
        ssl-cert ssl-key ssl-mode ssl-root-cert sslcert sslkey sslmode sslrootcert \
        statement-cache-capacity user";
    let (_, query) = url.split_once('?').unwrap_or_default();
    let mut parameters = query.split('&').filter(|parameter| !parameter.is_empty());
    parameters.all(|parameter| {
        // Also `options[name]=value`, with or without percent-encoding.
        let name = parameter.split(['=', '[', '%']).next();
        KNOWN.split(' ').any(|known| Some(known) == name)
    })
}
