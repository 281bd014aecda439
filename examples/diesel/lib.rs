//! Diesel queries in the transaction of an idempotent handler. Copy the folder `bridge` into your
//! service.

pub mod bridge;

/// Compiles the examples of the guide's page about Diesel.
#[cfg(doctest)]
#[doc = include_str!("../../idempotent-runtime/src/guide/diesel.md")]
struct Guide;
