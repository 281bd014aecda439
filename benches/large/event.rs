//! Events with large bodies.

use std::fmt::Write as _;

use bytes::Bytes;
use idempotent_runtime::messages::{Event, Message};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// The names and the bytes of the bodies. NATS accepts 1 MiB by default.
pub(crate) const SIZES: [(&str, usize); 3] =
    [("10kB", 10_000), ("100kB", 100_000), ("1MB", 1_000_000)];

#[derive(Serialize, Deserialize)]
pub(crate) struct Document {
    text: String,
}

impl Event for Document {
    const TYPE: &'static str = "document";
}

/// A [`Document`] of about this size. Its text is random, so that PostgreSQL cannot compress it.
pub(crate) fn body(size: usize) -> Bytes {
    let mut text = String::new();
    while text.len() < size {
        for byte in Sha256::digest(text.len().to_string()) {
            write!(text, "{byte:02x}").expect("a string");
        }
    }
    serde_json::to_vec(&Document { text }).expect("JSON").into()
}

/// A message with a new id.
pub(crate) fn message(body: &Bytes) -> Message {
    let empty = Document {
        text: String::new(),
    };
    let mut message = Message::from_event(&empty).expect("JSON");
    message.body = body.clone();
    message
}
