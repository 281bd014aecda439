//! Credentials and certificates for NATS.

use std::{fmt, path::PathBuf};

use async_nats::ConnectOptions;

use super::topology::check_name;
use crate::{error::Error, messages::outcome::Failure, tls};

/// A client gives up after this many attempts, which take about 20 s. By then, a new client has
/// replaced it, and it is only needed for the acknowledgements of running handlers. Without a limit,
/// it would try expired credentials for ever.
const MAX_RECONNECTS: usize = 16;

/// How [`NatsSubscription`](super::NatsSubscription) and [`NatsPublisher`](super::NatsPublisher)
/// connect. Default: no credentials, and [TLS](crate::guide::servers#tls) only if the address or
/// the server asks for it.
///
/// ```
/// # fn connect(url: &str, password: String) -> Result<(), idempotent_runtime::Error> {
/// use idempotent_runtime::messages::{NatsOptions, NatsPublisher, NatsSubscription};
///
/// let options = NatsOptions::default()
///     .user_and_password("billing", password)
///     .root_certificates("/etc/nats/ca.pem");
/// let publisher = NatsPublisher::new(url)?.options(options.clone());
/// let nats = NatsSubscription::new(url, "billing")?.options(options);
/// # Ok(())
/// # }
/// ```
///
/// Files are read for each new connection, so you can replace them while the service runs.
#[derive(Clone, Default)]
pub struct NatsOptions {
    client: ConnectOptions,
    credentials_file: Option<PathBuf>,
    requires_tls: bool,
}

impl NatsOptions {
    /// Logs in with a user and a password.
    #[must_use]
    pub fn user_and_password(
        mut self,
        user: impl Into<String>,
        password: impl Into<String>,
    ) -> Self {
        self.client = self.client.user_and_password(user.into(), password.into());
        self
    }

    /// Logs in with a token.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.client = self.client.token(token.into());
        self
    }

    /// Logs in with the seed of a user's key pair, which begins with `SU`.
    #[must_use]
    pub fn nkey(mut self, seed: impl Into<String>) -> Self {
        self.client = self.client.nkey(seed.into());
        self
    }

    /// Logs in with the JWT and the seed in a `.creds` file.
    #[must_use]
    pub fn credentials_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.credentials_file = Some(file.into());
        self
    }

    /// Requires TLS, and trusts the authorities in this PEM file instead of those of the operating
    /// system.
    #[must_use]
    pub fn root_certificates(mut self, file: impl Into<PathBuf>) -> Self {
        self.client = self.client.add_root_certificates(file.into());
        self.requires_tls = true;
        self
    }

    /// Requires TLS, and presents the certificate and the private key in these PEM files.
    #[must_use]
    pub fn client_certificate(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.client = self
            .client
            .add_client_certificate(certificate.into(), key.into());
        self.requires_tls = true;
        self
    }

    /// Begins TLS before the greeting of the server. A server with `handshake_first` needs this.
    #[must_use]
    pub fn tls_first(mut self) -> Self {
        self.client = self.client.tls_first();
        self.requires_tls = true;
        self
    }

    /// Receives replies and messages on subjects with this prefix instead of `_INBOX`. Set it if
    /// the user may subscribe only to its own subjects.
    ///
    /// # Errors
    ///
    /// [`Configuration`](crate::ErrorKind::Configuration) unless the prefix has 1 to 200 letters,
    /// digits, `-` and `_`, with dots only between words.
    pub fn try_reply_prefix(mut self, prefix: &str) -> Result<Self, Error> {
        check_name("reply prefix", prefix)?;
        self.client = self.client.custom_inbox_prefix(prefix);
        Ok(self)
    }

    /// Returns the options of the client library for one new connection.
    pub(super) async fn for_client(&self) -> Result<ConnectOptions, Failure> {
        let mut client = self.client.clone().max_reconnects(MAX_RECONNECTS);
        if let Some(file) = &self.credentials_file {
            client = client.credentials_file(file).await.map_err(|error| {
                Failure::permanent(format!("{error}: check the `credentials_file` for NATS"))
                    .with_source(error)
            })?;
        }
        match tls::require_provider("NATS") {
            Ok(()) => Ok(client),
            Err(error) if self.requires_tls => Err(Failure::permanent(error.to_string())),
            // A server can demand TLS in its greeting, and the client has no option to decline. But
            // it reads the root certificates before it calls rustls, and an empty path fails there.
            Err(_) => Ok(client.tls_optional().add_root_certificates(PathBuf::new())),
        }
    }
}

/// Does not show the options, because they contain credentials.
impl fmt::Debug for NatsOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsOptions").finish_non_exhaustive()
    }
}
