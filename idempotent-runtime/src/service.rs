//! The tower services that an [`IdempotencyLayer`](crate::IdempotencyLayer) and a
//! [`FinishRequestLayer`](crate::FinishRequestLayer) create.

pub use crate::http::{
    FinishRequestFuture, FinishRequestService, IdempotencyService, ResponseFuture,
};
