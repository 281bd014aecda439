//! Idempotency keys for [Axum](https://docs.rs/axum): if a client repeats a request, the handler
//! does not run a second time.
//!
//! A client that gets no response does not know whether its request took effect. So it sends the
//! request again, with the same `Idempotency-Key` header. If the handler has the attribute
//! [`#[idempotent]`](macro@idempotent), the client gets the stored response of the first request.
//!
//! ```
//! use axum::{Extension, Json, Router, body::Body, http::{Request, StatusCode, header}, routing::post};
//! use idempotent_runtime::{Caller, IdempotencyRuntime, idempotent};
//! use serde::{Deserialize, Serialize};
//! use tower::ServiceExt;
//!
//! #[derive(Serialize, Deserialize)]
//! struct Order {
//!     item: String,
//! }
//!
//! #[idempotent]
//! async fn create_order(Json(order): Json<Order>) -> (StatusCode, Json<Order>) {
//!     // .. the write that must not happen twice, then:
//!     (StatusCode::CREATED, Json(order))
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // `Caller::shared()` treats all clients as one. A service with several clients needs
//! // `Caller::subject()`, so that no client gets the response of another client.
//! let runtime = IdempotencyRuntime::embedded(Caller::shared());
//! let app = Router::new().route("/orders", post(create_order)).layer(Extension(runtime));
//!
//! let attempt = || {
//!     Request::post("/orders")
//!         .header("Idempotency-Key", r#""9b1deb4d""#)
//!         .header(header::CONTENT_TYPE, "application/json")
//!         .body(Body::from(r#"{"item":"tea"}"#))
//! };
//! let first = app.clone().oneshot(attempt()?).await?;
//! let again = app.oneshot(attempt()?).await?;
//!
//! assert_eq!(first.status(), StatusCode::CREATED);
//! assert!(!first.headers().contains_key("x-idempotent-replay"));
//! assert_eq!(again.status(), StatusCode::CREATED);
//! assert_eq!(again.headers()["x-idempotent-replay"], "true");
//! # Ok(())
//! # }
//! ```
//!
//! # The words that are used everywhere
//!
//! - **Claim**: an entry in the store that says "a request with this key is running". Only the
//!   request that has the claim may run its handler, except during an outage with
//!   `on_store_failure = "open"`.
//! - **Lease**: the time for which a claim is valid. The process renews the lease while the handler
//!   runs. If the process dies, the lease expires, and a retry can run the handler.
//! - **Record**: the stored response of a successful request. A retry gets this response, and the
//!   handler does not run.
//! - **Token**: a unique number of one request. The store keeps it with the claim and the record,
//!   so that the request recognizes its own entries.
//! - **Fingerprint**: a digest of path, query and body. It tells a retry from another request that
//!   uses the same key by mistake. That request is refused.
//! - **Step**: a part of a handler, such as a call to a payment provider. A retry gets its stored
//!   result, and the step does not run again. A step without a result is **in doubt**.
//! - **Journal**: the entry that records the steps of a request. It is open until the request has a
//!   final response, and does not expire before.
//! - **Unknown outcome**: a request or a step may have taken effect, but nobody knows, for example
//!   after a timeout of a payment provider. Retries are refused until somebody has decided.
//! - **Engine**: the part of the runtime that all requests with a key pass through. It claims the
//!   key, decides whether the handler runs, and stores the record.
//! - **Leader** and **follower**: several requests with the same key can arrive in one process at
//!   the same time. The first one is the leader: it asks the store and runs the handler. The others
//!   are followers: they wait for the leader's record.
//!
//! # Where to find what
//!
//! | you want to | look at |
//! |---|---|
//! | protect a handler | [`#[idempotent]`](macro@idempotent) and its options, [`IdempotencyRuntime`], [`Settings`] |
//! | add the library to a service that already runs | [`guide::existing_service`] |
//! | tell callers apart | [`Caller`], [`Subject`] |
//! | read the key in a handler | [`IdempotencyContext`] |
//! | charge a card, or call another service | [`Steps`], [`guide::steps`] |
//! | handle webhooks or jobs once | [`guide::recipes`], [`IdempotencyRuntime::once`] |
//! | protect a route without a handler of your own | [`IdempotencyLayer`], [`guide::layers`] |
//! | show the key and the errors in an OpenAPI document | [`guide::openapi`] |
//! | keep the promises of an API about keys | [`Protocol`] |
//! | list unfinished requests, and decide them | [`guide::admin`], the module [`operator`] |
//! | share records between replicas, or keep them after a restart | [`guide::stores`], the module [`store`] |
//! | write to a database exactly once, even if the process crashes | [`guide::transactions`], `Tx` |
//! | publish events, and handle messages once | [`guide::messages`], the module `messages` |
//! | retry calls to other services | [`guide::client`], the module `client` |
//! | let only one replica do a job at a time | the module [`lock`] |
//! | test handlers or a store | [`guide::testing`], the module `testing` |
//!
//! The [guide] has a page for each topic, also for [errors](guide::errors),
//! [metrics](guide::metrics), [guarantees](guide::guarantees) and [limits](guide::limits).
//!
//! # Features
//!
//! No feature is on by default.
//!
//! | feature | adds |
//! |---|---|
//! | `redis` | `RedisStore`, `RedisLock` and `RedisCache`: Redis or Valkey, on one server, with Sentinel or in a cluster |
//! | `redis-rustls` | TLS for Redis, with rustls and the certificates of the operating system |
//! | `postgres` | `PostgresStore`, transactional handlers, and the module `messages` |
//! | `postgres-rustls` | TLS for PostgreSQL, with rustls and the certificates of the operating system |
//! | `sqlite` | `SqliteStore`, transactional handlers, and the module `messages`. SQLite itself is compiled into the program |
//! | `sea-orm` | `Tx::sea_orm`: [SeaORM 2](guide::sea_orm) in the transaction of a handler, a step or a consumer. Needs `postgres` or `sqlite` |
//! | `rabbitmq` | `messages::RabbitMq` and `messages::RabbitPublisher`. Needs `postgres` or `sqlite` |
//! | `nats` | `messages::Nats` and `messages::NatsPublisher`, for NATS JetStream. Needs `postgres` or `sqlite` |
//! | `client` | the module `client`: a middleware for `reqwest` that retries, and requests that survive a restart |
//! | `admin` | the module `admin`: [pages and a JSON API](guide::admin) for operators |
//! | `testing` | the module `testing`: a crash test for handlers, the rules that every store must keep, and a store that fails on demand |
//! | `opentelemetry` | the [trace context](guide::traces) travels from a handler through the outbox to the consumer. Needs `postgres` or `sqlite` |
//! | `aide` | `#[idempotent]` on the handlers of an `aide::axum::ApiRouter`. utoipa needs no feature |
//! | `typed-routing` | `#[idempotent]` on handlers that are routed by `axum_extra::routing::TypedPath` |

#[expect(
    unused_extern_crates,
    reason = "generated code uses the name `idempotent_runtime`, even inside this crate"
)]
extern crate self as idempotent_runtime;

#[cfg(all(
    feature = "_sql",
    not(any(
        feature = "postgres",
        feature = "sqlite",
        feature = "rabbitmq",
        feature = "nats"
    ))
))]
compile_error!("`_sql` is internal: turn on the feature `postgres` or `sqlite` instead");

pub mod guide;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(feature = "admin")]
pub mod admin;
pub mod operator;
mod http;
pub mod openapi;
pub mod steps;
mod runtime;
mod once;

#[cfg(feature = "_sql")]
pub mod messages;
#[cfg(feature = "client")]
pub mod client;
mod protocol;
mod engine;

mod transaction;

pub mod store;
pub mod lock;
mod spans;
mod caller;
mod record;
mod idempotency_key;
mod storage_key;
mod fingerprint;
mod settings;
mod metrics;
mod error;
mod clock;

pub use idempotent_macros::{idempotent, non_idempotent};

/// The Redis client of this crate. [`RedisStore::from_connection`] needs a connection of exactly
/// this version.
#[cfg(feature = "redis")]
pub use redis;

/// The SQL client of this crate. Use it to write `Tx<sqlx::Postgres>` or to configure a pool if
/// your application depends on another version of `sqlx`, or on none.
#[cfg(feature = "_sql")]
pub use sqlx;

#[cfg(feature = "_sql")]
pub use self::settings::{MessageBusSettings, Transport};
#[cfg(feature = "postgres")]
pub use self::store::PostgresStore;
#[cfg(feature = "sqlite")]
pub use self::store::SqliteStore;
#[cfg(feature = "redis")]
pub use self::store::{RedisLock, RedisStore};
#[cfg(feature = "_sql")]
pub use self::transaction::{Lent, Tx};
#[cfg(all(feature = "sea-orm", any(feature = "postgres", feature = "sqlite")))]
pub use self::transaction::{SeaOrmSavepoint, SeaOrmTx};
pub use self::{
    caller::{Caller, Subject},
    engine::{Health, StoreHealth},
    error::{Error, ErrorKind},
    http::{
        IdempotencyContext, IdempotencyLayer, IdempotencyService, Idempotent, Run, RunResponse,
    },
    idempotency_key::IdempotencyKey,
    once::{OnceError, RunOnce},
    protocol::{ProblemDetails, Protocol},
    runtime::{Builder, IdempotencyRuntime, Verdict},
    settings::{OnLostRun, OnStoreFailure, Settings},
    steps::{StepError, Steps},
    storage_key::StorageKey,
    store::MemoryStore,
};

/// Only for the code that the attributes generate. Every release may change these items.
#[doc(hidden)]
pub mod __private {
    pub use crate::__idempotent_database as database;
    pub use crate::http::{FromArguments, Judge, Options, RunIn, Via, handler_bounds};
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
