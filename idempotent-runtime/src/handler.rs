//! The types in the signature that `#[idempotent]` gives to a handler.
//!
//! You need them only to declare a handler in a trait, or to call one directly.

pub use crate::http::{HandlerFuture, HandlerResponse, Idempotent, WorkflowFuture};
