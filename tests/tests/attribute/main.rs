//! `#[idempotent]` on every shape of handler.

mod arguments;
mod returns;
mod generics;
mod names;
mod options;
#[cfg(feature = "servers")]
mod beside;
mod transaction;
mod workflow;
