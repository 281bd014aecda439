//! Certificates, and the rustls provider of the process.

use tokio_rustls::rustls::crypto::ring;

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
#[expect(deprecated, reason = "ring is the only provider in this workspace")]
pub fn install_provider() {
    let installed = ring::default_provider().install_default();
    assert!(installed.is_ok(), "a provider is installed already");
}
