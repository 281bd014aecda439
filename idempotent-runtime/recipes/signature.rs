//! Stripe and GitHub sign the body of a webhook with a secret, which only they and you know.

use hmac::{Hmac, KeyInit, Mac};

/// The secrets of the webhooks. Add them to the router with `.layer(Extension(Secrets { .. }))`.
#[derive(Clone)]
pub(crate) struct Secrets {
    pub(crate) stripe: &'static str,
    pub(crate) github: &'static str,
}

/// True if `signature` is the HMAC-SHA256 of `signed`, in hexadecimal digits.
pub(crate) fn is_valid(secret: &str, signed: &[u8], signature: &str) -> bool {
    let mac = Hmac::<sha2::Sha256>::new_from_slice(secret.as_bytes());
    let (Ok(mac), Ok(signature)) = (mac, hex::decode(signature)) else {
        return false;
    };
    mac.chain_update(signed).verify_slice(&signature).is_ok()
}
