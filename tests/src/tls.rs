//! Certificates, and the rustls provider of the process.

use std::sync::Arc;

use tokio_rustls::rustls::{
    ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier,
    crypto::{CryptoProvider, ring},
};

/// Returns the path of a test file. `authority.pem` has signed `server.pem`, which is valid for
/// `localhost` and `127.0.0.1`. `client.pem` is self-signed.
#[must_use]
pub fn file(name: &str) -> String {
    format!("{}/certificates/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Installs a provider, as an application does. Call it only in a process of its own.
///
/// # Panics
///
/// Something has installed a provider before.
pub fn install_provider() {
    let installed = provider().install_default();
    assert!(installed.is_ok(), "a provider is installed already");
}

/// Like `ClientConfig::builder`, which panics because the workspace has two providers.
///
/// # Panics
///
/// The provider supports no version of TLS.
#[must_use]
pub fn client_config() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(Arc::new(provider()));
    let builder = builder.with_safe_default_protocol_versions();
    builder.expect("a version of TLS")
}

/// The same for a server.
///
/// # Panics
///
/// The provider supports no version of TLS.
#[must_use]
pub fn server_config() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    let builder = ServerConfig::builder_with_provider(Arc::new(provider()));
    let builder = builder.with_safe_default_protocol_versions();
    builder.expect("a version of TLS")
}

#[expect(deprecated, reason = "`servers` turns on only the provider ring")]
fn provider() -> CryptoProvider {
    ring::default_provider()
}
