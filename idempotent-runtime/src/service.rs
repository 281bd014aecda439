//! The tower service that an [`IdempotencyLayer`](crate::IdempotencyLayer) creates.

pub use crate::http::{IdempotencyService, ResponseFuture};
