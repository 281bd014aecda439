//! Measures JSON without allocating it.

use std::io;

use serde::Serialize;

/// The number of bytes in the JSON of a `value` that can always be serialized.
pub(crate) fn length(value: &impl Serialize) -> usize {
    let mut counter = ByteCounter(0);
    drop(serde_json::to_writer(&mut counter, value));
    counter.0
}

struct ByteCounter(usize);

impl io::Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
