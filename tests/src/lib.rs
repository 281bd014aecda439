//! Helpers that several test binaries use.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod both;
pub mod each_store;
pub mod example;
pub mod shop;
pub mod service;
pub mod payments;
pub mod provider;
pub mod work;
pub mod replay;
pub mod shutdown;
pub mod http;
pub mod background;
pub mod log;
pub mod by_key;
pub mod cause;
pub mod stored_form;
#[cfg(feature = "servers")]
mod decryption;
pub mod store;
pub mod database;
pub mod postgres;
pub mod sqlite;
pub mod mariadb;
pub mod redis;
#[cfg(feature = "servers")]
pub mod rabbitmq;
#[cfg(feature = "servers")]
pub mod nats;
mod server;
#[cfg(feature = "servers")]
pub mod tls;
#[cfg(feature = "servers")]
pub mod webdriver;
pub mod proxy;
#[cfg(feature = "servers")]
pub mod black_hole;
pub mod process;
pub mod history;
pub mod wait;
pub mod random;

pub use self::server::{free_port, require_servers};

/// Runs the examples of the README, one of which needs the client of Redis.
#[cfg(all(doctest, feature = "much-time"))]
#[doc = include_str!("../../README.md")]
struct Readme;

/// Compiles the example of the guide's page about SeaORM.
#[cfg(all(doctest, feature = "servers"))]
#[doc = include_str!("../../idempotent-runtime/src/guide/sea_orm.md")]
struct SeaOrm;

/// Compiles the examples of the guide's page about the application's own transaction.
#[cfg(all(doctest, feature = "servers"))]
#[doc = include_str!("../../idempotent-runtime/src/guide/own_transaction.md")]
struct OwnTransaction;

/// Compiles the examples of the guide's page about workflows.
#[cfg(doctest)]
#[doc = include_str!("../../idempotent-runtime/src/guide/workflows.md")]
struct Workflows;

/// Compiles the examples of the reference for workflows.
#[cfg(doctest)]
#[doc = include_str!("../../idempotent-runtime/src/guide/workflow_reference.md")]
struct WorkflowReference;

/// Compiles the examples of the guide's page about background work.
#[cfg(doctest)]
#[doc = include_str!("../../idempotent-runtime/src/guide/background.md")]
struct Background;

/// Runs the examples of the guide's page about OpenAPI.
#[cfg(all(doctest, feature = "servers"))]
#[doc = include_str!("../../idempotent-runtime/src/guide/openapi.md")]
struct OpenApi;

/// Compiles the example of the guide's page about layers.
#[cfg(doctest)]
#[doc = include_str!("../../idempotent-runtime/src/guide/layers.md")]
struct Layers;

/// Runs the example of the guide's page about traces.
#[cfg(all(doctest, feature = "servers"))]
#[doc = include_str!("../../idempotent-runtime/src/guide/traces.md")]
struct Traces;

/// Runs the examples of the attributes.
#[cfg(doctest)]
#[doc = include_str!("../../idempotent-macros/src/idempotent.md")]
#[doc = include_str!("../../idempotent-macros/src/non_idempotent.md")]
struct Attributes;
