//! Writes the values of the application as JSON, and compares JSON.

#[cfg(feature = "workflow")]
mod length;
mod losses;
mod canonical;

use std::io;

use serde::Serialize;

pub(crate) use self::{
    canonical::{Comparison, canonical_body, canonical_input, is_json, json_digest},
    losses::{check_unchanged, lost_nulls},
};
#[cfg(feature = "workflow")]
pub(crate) use self::{length::length, losses::Changed};

/// The limit for the JSON of the input of an RPC or a step. As a `Vec<u8>`, the 4 MiB of the largest
/// default message of gRPC need up to 16 MiB.
pub(crate) const MAX_INPUT_BYTES: usize = 32 << 20;

#[derive(Debug)]
#[cfg_attr(
    not(any(feature = "messages", feature = "workflow")),
    expect(dead_code, reason = "an RPC never shows the error of serde")
)]
pub(crate) enum WriteError {
    TooLarge,
    Unserializable(serde_json::Error),
}

/// Serializes `value`, and stops as soon as its JSON has more than `limit` bytes.
pub(crate) fn write(value: &(impl Serialize + ?Sized), limit: usize) -> Result<String, WriteError> {
    let mut buffer = LimitedBuffer {
        bytes: Vec::with_capacity(128),
        limit,
        has_overflowed: false,
    };
    match serde_json::to_writer(&mut buffer, value) {
        // An implementation of `Serialize` may replace the error of the buffer with its own.
        _ if buffer.has_overflowed => Err(WriteError::TooLarge),
        Ok(()) => String::from_utf8(buffer.bytes)
            .map_err(|error| WriteError::Unserializable(serde::ser::Error::custom(error))),
        Err(error) => Err(WriteError::Unserializable(error)),
    }
}

struct LimitedBuffer {
    bytes: Vec<u8>,
    limit: usize,
    has_overflowed: bool,
}

impl io::Write for LimitedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.bytes.len() + bytes.len() > self.limit {
            self.has_overflowed = true;
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
