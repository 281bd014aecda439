//! Idempotency keys for [Axum](https://docs.rs/axum): if a client repeats a request, the handler
//! does not run a second time.
//!
//! A client that gets no response does not know whether its request took effect. So it sends the
//! request again, with the same `Idempotency-Key` header. If the handler has the attribute
//! [`#[idempotent]`](macro@idempotent), the client gets the stored response of the first request.
//!
//! ```standalone_crate
//! use axum::{Extension, Router, http::StatusCode, routing::post};
//! use idempotent_runtime::{Caller, IdempotencyRuntime, idempotent};
//! # use axum::{body::Body, http::Request};
//! # use tower::ServiceExt;
//!
//! #[derive(Clone)]
//! struct User {
//!     id: u64,
//! } // from your authentication middleware
//!
//! #[idempotent(subject = user.id)] // Each user has separate keys.
//! async fn create_order(Extension(user): Extension<User>, item: String) -> (StatusCode, String) {
//!     (StatusCode::CREATED, item) // .. and the write that must not happen twice
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! IdempotencyRuntime::in_memory(Caller::subject()).install()?;
//! let app: Router = Router::new().route("/orders", post(create_order));
//! #   let attempt = || {
//! #       Request::post("/orders")
//! #           .extension(User { id: 1 })
//! #           .header("Idempotency-Key", r#""order-1""#)
//! #           .body(Body::from("tea"))
//! #   };
//! #   let first = app.clone().oneshot(attempt()?).await?;
//! #   let again = app.clone().oneshot(attempt()?).await?;
//! #   assert_eq!(first.status(), StatusCode::CREATED);
//! #   assert!(!first.headers().contains_key("x-idempotent-replay"));
//! #   assert_eq!(again.status(), StatusCode::CREATED);
//! #   assert_eq!(again.headers()["x-idempotent-replay"], "true");
//! #   Ok(())
//! # }
//! ```
//!
//! The in-memory store loses its records at a restart, and replicas do not share it. For
//! production, [choose a store](guide::stores). Errors are logged with `tracing`, so install a
//! subscriber.
//!
//! One page of the [guide] is enough to [protect a first route](guide::existing_service). The next
//! one [protects every route](guide::every_route), with generic handlers and defaults. The
//! [glossary](guide::glossary) explains terms such as claim, lease and record.
//!
//! The crate `idempotent` on crates.io is another, unrelated project.
//!
//! # Features
//!
//! No feature is on by default. The guide lists the
//! [versions that must match yours](guide::upgrades#versions-that-must-match).
//!
//! | feature | adds |
//! |---|---|
//! | `redis` | `RedisStore`, `RedisLock` and `RedisCache`: Redis or Valkey, on one server, with Sentinel or in a cluster |
//! | `redis-rustls` | [TLS](guide::servers#tls) for Redis |
//! | `postgres` | `PostgresStore`, transactional handlers, and records in [your own transaction](guide::own_transaction) |
//! | `postgres-rustls-aws-lc-rs`, `postgres-rustls-ring` | [TLS](guide::servers#tls) for PostgreSQL, with the provider aws-lc-rs or ring |
//! | `sqlite` | `SqliteStore`, and transactional handlers. SQLite itself is compiled into the program |
//! | `sea-orm-postgres`, `sea-orm-sqlite` | `Tx::sea_orm`: [SeaORM 2](guide::sea_orm) in the transaction of a handler, a step or a consumer |
//! | `messages` | the module `messages`: [outbox, relay, inbox and consumer](guide::messages). Needs `postgres` or `sqlite` |
//! | `rabbitmq` | `messages::RabbitMqSubscription` and `messages::RabbitMqPublisher`. Needs `postgres` or `sqlite` |
//! | `rabbitmq-rustls` | [TLS](guide::servers#tls) for RabbitMQ |
//! | `nats` | `messages::NatsSubscription` and `messages::NatsPublisher`, for NATS JetStream. Needs `postgres` or `sqlite` |
//! | `encryption` | `RuntimeBuilder::encryption`: [encrypts](guide::encryption) stored responses and workflows |
//! | `client` | the module `client`: a middleware for `reqwest` that retries, and requests that survive a restart |
//! | `workflow` | the module `workflow` and the option `workflow`: [work with several effects](guide::workflows) that finishes after a crash. Turns on `operator` |
//! | `operator` | the module `operator`: find and forget keys, decide [unknown outcomes](guide::recipes#unknown-outcomes), and steer workflows |
//! | `admin` | the module `admin`: [pages and a JSON API](guide::admin) for operators. Turns on `operator` |
//! | `testing` | the module `testing`: a test for routes, the contract suite for stores, and a store that fails on demand. With `postgres`, also a test for transactions, and with `workflow` a crash test |
//! | `opentelemetry-0_33` | the [trace context](guide::traces) travels from a handler through the outbox to the consumer. Needs `postgres` or `sqlite` |
//! | `aide-0_15` | `#[idempotent]` on the handlers of an `aide::axum::ApiRouter`. utoipa needs no feature |
//! | `axum-extra-0_12` | `#[idempotent]` on handlers that are routed by `axum_extra::routing::TypedPath` |

#![cfg_attr(docsrs, feature(doc_cfg))]
#![warn(clippy::disallowed_methods)]
#![cfg_attr(
    not(feature = "workflow"),
    allow(rustdoc::broken_intra_doc_links, reason = "links to workflows")
)]

#[expect(
    unused_extern_crates,
    reason = "generated code uses the name `idempotent_runtime`, even inside this crate"
)]
extern crate self as idempotent_runtime;

#[cfg(all(
    feature = "_sql",
    not(any(feature = "postgres", feature = "sqlite", feature = "messages"))
))]
compile_error!("`_sql` is internal: turn on the feature `postgres` or `sqlite` instead");

#[cfg(test)]
mod parser_tests;
pub mod guide;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(feature = "admin")]
pub mod admin;
#[cfg(feature = "operator")]
pub mod operator;
pub mod handler;
pub mod service;
mod http;
pub mod openapi;
mod runtime;
#[cfg(feature = "workflow")]
pub mod workflow;
#[cfg(feature = "operator")]
#[cfg_attr(not(feature = "workflow"), expect(dead_code, reason = "workflows"))]
mod journal;
pub mod once;

#[cfg(feature = "messages")]
pub mod messages;
#[cfg(feature = "client")]
pub mod client;
pub mod protocol;
pub mod transaction;
mod engine;

pub mod store;
pub mod lock;
mod body;
mod telemetry;
mod verdict;
mod record;
mod key;
mod settings;
#[cfg(any(
    feature = "nats",
    feature = "_postgres-rustls",
    feature = "rabbitmq-rustls",
    feature = "redis-rustls"
))]
mod tls;
#[cfg(any(
    feature = "nats",
    feature = "postgres",
    feature = "rabbitmq",
    feature = "redis"
))]
mod server_url;
mod error;
mod detached;
mod clock;
mod random;

pub use idempotent_macros::{idempotent, non_idempotent};

/// Put this attribute on your implementations of [`Store`](store::Store) and the other async
/// traits of this crate.
#[doc(no_inline)]
pub use async_trait::async_trait;

/// Any error.
#[doc(no_inline)]
pub use axum::BoxError;

/// The Redis client of this crate. [`RedisStore::from_connection`] needs a connection of exactly
/// this version.
#[cfg(feature = "redis")]
pub use redis;

/// The SQL client of this crate. Use it to write `Tx<sqlx::Postgres>` or to configure a pool if
/// your application depends on another version of `sqlx`, or on none.
#[cfg(feature = "_sql")]
#[cfg_attr(docsrs, doc(cfg(any(feature = "postgres", feature = "sqlite"))))]
pub use sqlx;

#[cfg(feature = "redis")]
pub use self::store::RedisStore;
#[cfg(feature = "sqlite")]
pub use self::store::SqliteStore;
#[cfg(feature = "_sql")]
#[cfg_attr(docsrs, doc(cfg(any(feature = "postgres", feature = "sqlite"))))]
pub use self::transaction::Tx;
pub use self::{
    engine::{Health, StoreHealth},
    error::{Error, ErrorKind},
    http::{FinishRequestLayer, IdempotencyContext, IdempotencyLayer},
    key::{Caller, IdempotencyKey, Subject},
    runtime::{IdempotencyRuntime, RuntimeBuilder, shutdown_signal},
    settings::{OnStoreFailure, Settings},
    store::MemoryStore,
    verdict::Verdict,
};
#[cfg(feature = "postgres")]
pub use self::{http::PreparedRecord, store::PostgresStore};

/// Only for the code that the attributes generate. Every version may change these items.
#[doc(hidden)]
pub mod __private {
    pub use crate::__idempotent_database as database;
    pub use crate::__idempotent_postgres as postgres;
    pub use crate::__idempotent_workflow as workflow;
    pub use crate::http::{
        FromArguments, HandlerCall, Options, TransactionContext, VerdictRule, Via, argument_values,
        handler_bounds,
    };
    #[cfg(feature = "_sql")]
    pub use crate::http::{IsTx, PendingTx};
    pub use crate::openapi::document;
    #[cfg(feature = "_sql")]
    pub use crate::transaction::EndedByHand;

    /// Without the feature `postgres` or `sqlite` there is no `Tx`, and the macro `database!`
    /// reports an error. This type prevents further errors.
    #[cfg(not(feature = "_sql"))]
    pub type PendingTx<T> = T;
}
