//! The types in the signature that `#[idempotent]` gives to a handler.
//!
//! You need them only to declare a handler in a trait, or to call one directly.
//!
//! # Stability
//!
//! The second parameter of each of these types depends on the options of the attribute. **It is
//! exempt from semantic versioning: every version may change it.** If your code names it, depend on
//! an exact version of this crate. Code that leaves it out, as in `HandlerFuture<F>` and
//! `Idempotent<L>`, is not affected.

#[cfg(feature = "workflow")]
pub use crate::http::WorkflowFuture;
pub use crate::http::{HandlerFuture, HandlerResponse, Idempotent};
