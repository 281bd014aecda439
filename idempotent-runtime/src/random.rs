//! Randomness for everything that must be unique.
//!
//! Each call asks the operating system. A fork or a memory snapshot would copy a counter or a
//! generator in the process, and all clones would then make the same values.

#[expect(clippy::expect_used, reason = "a `HashMap` panics in this case too")]
pub(crate) fn bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system provides no random numbers");
    bytes
}

/// A UUID of version 7. `Uuid::now_v7` uses a counter, and also a generator in the process if any
/// crate of the application turns on the feature `fast-rng`.
#[cfg(any(feature = "messages", feature = "client"))]
pub(crate) fn uuid_v7(unix_millis: i64) -> uuid::Uuid {
    uuid::Builder::from_unix_timestamp_millis(unix_millis.unsigned_abs(), &bytes()).into_uuid()
}
