//! What the library reports about its work: spans, metrics, warnings, and the failures of
//! background tasks.

pub(crate) mod spans;
pub(crate) mod warnings;
pub(crate) mod background;
pub(crate) mod metrics;
