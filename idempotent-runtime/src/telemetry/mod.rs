//! What the library reports about its work: spans, metrics, and the failures of background tasks.

pub(crate) mod spans;
pub(crate) mod background;
pub(crate) mod metrics;
