//! The rustls provider of the process. The application installs it, and this library never does.

use rustls::crypto::CryptoProvider;

use crate::error::{Error, ErrorKind};

/// Call this before a client library can reach `rustls::ClientConfig::builder`. Without a provider
/// that function installs one for the whole process, or panics if the program has none or two.
pub(crate) fn require_provider(server: &str) -> Result<(), Error> {
    if CryptoProvider::get_default().is_some() {
        return Ok(());
    }
    // A second provider would make the application's own `ClientConfig::builder` panic.
    let provider = if cfg!(feature = "postgres-rustls-ring") {
        "ring"
    } else {
        "aws_lc_rs"
    };
    let reason = format!(
        "the connection to {server} needs TLS, but no rustls provider is installed: add the crate \
         `rustls`, and begin `main` with \
         `rustls::crypto::{provider}::default_provider().install_default().unwrap();`"
    );
    Err(Error::new(ErrorKind::Configuration, reason))
}
