//! Idempotency keys for [Axum](https://docs.rs/axum): if a client repeats a request, the handler
//! does not run a second time.
//!
//! A client that gets no response does not know whether its request took effect. So it sends the
//! request again, with the same `Idempotency-Key` header. If the handler has the attribute
//! [`#[idempotent]`](macro@idempotent), the client gets the stored response of the first request.
//!
//! # Set-up
//!
//! The [`IdempotencyRuntime`] holds the store and the settings for all handlers. Install it, and run
//! your server in [`serve`](IdempotencyRuntime::serve), or each deployment can repeat a write:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use axum::{BoxError, Router, routing::post};
//! use idempotent_runtime::{Caller, IdempotencyRuntime, MemoryStore, idempotent, shutdown_signal};
//! use tokio::net::TcpListener;
//!
//! #[idempotent]
//! async fn create_order(item: String) -> String {
//!     format!("ordered {item}") // .. and the write that must not happen twice
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), BoxError> {
//!     // Errors are logged, and say what to do.
//!     tracing_subscriber::fmt::init();
//!
//!     // This store keeps the responses in memory, so a restart loses them.
//!     let store = MemoryStore::new();
//!     // Two clients may send the same key, so tell them apart by their `Authorization` token.
//!     let caller = Caller::authorization();
//!     let runtime = IdempotencyRuntime::builder(caller).store(store).build()?;
//!     runtime.install()?;
//!
//!     let app = Router::new().route("/orders", post(create_order));
//!     let listener = TcpListener::bind("127.0.0.1:3000").await?;
//!
//!     // After SIGTERM or Ctrl-C, handlers get 25 seconds to finish and to store their responses.
//!     let signal = shutdown_signal()?;
//!     let server = axum::serve(listener, app).with_graceful_shutdown(signal.clone());
//!     let limit = Duration::from_secs(25);
//!     runtime.serve(server, signal, limit).await?;
//!     Ok(())
//! }
//! ```
//!
//! Send this request twice. The second response has the header `X-Idempotent-Replay: true`:
//!
//! ```sh
//! curl -i http://127.0.0.1:3000/orders -d tea \
//!     -H 'Authorization: Bearer demo' -H 'Idempotency-Key: "order-1"'
//! ```
//!
//! Each [`Caller`] has separate keys. Here, a retry with a refreshed token would run again. So if your
//! tokens expire, name the user with `#[idempotent(subject = user.id)]`. A request with a key and no
//! caller gets a 500, unless its route is [for guests](guide::settings#guests).
//!
//! # What a client gets
//!
//! | situation | result |
//! |---|---|
//! | a retry after a 2xx | gets a replay for 24 hours: the same status, body and headers such as `Location`, but no `Set-Cookie`. Above 1 MiB, it gets a final 409, which says that the request has taken effect |
//! | a retry after any other response, or after the `Err(String)` of a handler that declares a `Result`, which Axum sends as a 200 | runs the handler again, so do not return an error after a write |
//! | a duplicate while the first request runs | waits for the first response, or gets a 409 after five seconds |
//! | the same key with a different payload, compared byte for byte | gets a 422 |
//! | the client disconnects | a handler that is running continues to its end |
//! | no key | the handler runs. With the option `required`, the request gets a 400 |
//!
//! The [options of the attribute](macro@idempotent#options) and the [`Settings`] change these defaults.
//! The client must [keep its key](guide::clients), also after an [error](guide::errors).
//!
//! # Limits
//!
//! - **A crash or a hung process can repeat a write,** unless the write
//!   [commits together with the response](#write-exactly-once). After a crash, retries get a 409 for up
//!   to 30 seconds, so clients must keep trying.
//! - **While Redis is down, the attribute fails open:** the handler runs, and a retry can run it again.
//!   With `on_store_failure = "closed"`, requests get a 503 instead. On PostgreSQL and SQLite, that is
//!   the default.
//!
//! The guide lists [what else can happen twice](guide::guarantees#what-can-still-happen-twice).
//!
//! # The compiler rejects what cannot be replayed
//!
//! ```compile_fail
//! use axum::response::Redirect;
//! use idempotent_runtime::idempotent;
//!
//! #[idempotent]
//! async fn subscribe() -> Redirect {
//!     Redirect::to("/thanks")
//! }
//! ```
//!
//! ```text
//! error[E0277]: `#[idempotent]` can't store and replay a response of the type `Redirect`
//! 5 | async fn subscribe() -> Redirect {
//!   |                         ^^^^^^^^ a retry could not get this response
//!   = note: a redirect needs a verdict, e.g. `(Verdict::Store, Redirect::to(..))`, and a stream, raw body or file download may never end
//! ```
//!
//! A redirect is not a 2xx, so a retry would run the handler again. [`Verdict::Store`] says that this
//! response is a success. The compiler cannot look into a `Response`, so there you must remember the
//! verdict yourself.
//!
//! # Choose a store
//!
//! A retry can reach another replica, or arrive after a restart. So a real service replaces the
//! `MemoryStore` with [another store](guide::stores), such as `RedisStore::connect(url, "orders-api")`.
//!
//! | you have | store |
//! |---|---|
//! | one machine | `SqliteStore` |
//! | replicas that share a PostgreSQL | `PostgresStore` |
//! | replicas and many requests | `RedisStore`, on a Redis that [loses nothing](guide::stores#redis) |
//! | your own cache and lock | [`LockedStore`](store::LockedStore) |
//!
//! # Write exactly once
//!
//! With the option [`transaction`](guide::transactions), the key, your writes and the response commit
//! together. Only writes through `tx` count. The store must be in the same database as your tables.
//!
#![cfg_attr(feature = "postgres", doc = "```")]
#![cfg_attr(not(feature = "postgres"), doc = "```ignore")]
//! use axum::http::StatusCode;
//! use idempotent_runtime::{Tx, idempotent, sqlx};
//!
//! #[idempotent(transaction, required)]
//! async fn create_order(mut tx: Tx<sqlx::Postgres>, item: String) -> StatusCode {
//!     let insert = sqlx::query("INSERT INTO orders (item) VALUES ($1)").bind(item);
//!     match insert.execute(&mut *tx).await {
//!         Ok(_) => StatusCode::CREATED,                // a 2xx commits
//!         Err(_) => StatusCode::INTERNAL_SERVER_ERROR, // any other status rolls back
//!     }
//! }
//! ```
//!
//! This sample needs the feature `postgres`, and uses sqlx 0.9. With any other PostgreSQL driver, add
//! one statement to [your own transaction](guide::own_transaction).
//!
//! # Next steps
//!
//! The [guide] begins with [adding the attribute to an existing service](guide::existing_service), and
//! has a checklist for [production](guide::before_production). The [glossary](guide::glossary)
//! explains the terms. The crate `idempotent` on crates.io is another, unrelated project.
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
