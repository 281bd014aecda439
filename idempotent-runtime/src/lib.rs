//! Safe retries for [Axum](https://docs.rs/axum). When a client gets no response, it can't tell whether its request took effect, so it
//! retries with the same [`Idempotency-Key`][draft] header. Add `#[idempotent]` to your handler, and the retry gets the original response
//! instead of running the handler again.
//!
//! # A first service
//!
//! ```rust,no_run
//! use axum::{
//!     BoxError, Router, extract::Request, http::StatusCode, middleware::map_request, routing::post,
//! };
//! use idempotent_runtime::{Caller, IdempotencyRuntime, Subject, idempotent};
//! use tokio::net::TcpListener;
//!
//! #[idempotent]
//! async fn create_order(item: String) -> String {
//!     format!("ordered {item}") // .. and the write that must not happen twice
//! }
//!
//! async fn authenticate(mut request: Request) -> Result<Request, StatusCode> {
//!     // Verify a real token here. These two stand for the old and the refreshed token of user 7.
//!     let user_id = match request.headers().get("Authorization") {
//!         Some(token) if token == "Bearer old" || token == "Bearer new" => 7,
//!         _ => return Err(StatusCode::UNAUTHORIZED),
//!     };
//!     request.extensions_mut().insert(Subject::new(user_id));
//!     Ok(request)
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), BoxError> {
//!     // Errors are logged, and say what to do.
//!     tracing_subscriber::fmt::init();
//!
//!     let app = Router::new()
//!         .route("/orders", post(create_order))
//!         .route_layer(map_request(authenticate));
//!     let listener = TcpListener::bind("127.0.0.1:3000").await?;
//!
//!     // This runtime keeps the responses in memory, so a restart loses them.
//!     let runtime = IdempotencyRuntime::in_memory(Caller::subject());
//!     runtime.serve_router(listener, app).await?;
//!     Ok(())
//! }
//! ```
//!
//! `serve_router` takes the place of `axum::serve`. It stops at SIGTERM or Ctrl-C, and lets running handlers finish first.
//!
//! Send a request, and retry it with a refreshed token. The second response is a *replay* of the first, marked `X-Idempotent-Replay: true`:
//!
//! ```sh
//! curl -i localhost:3000/orders -H 'Authorization: Bearer old' -H 'Idempotency-Key: "order-1"' -d tea
//! curl -i localhost:3000/orders -H 'Authorization: Bearer new' -H 'Idempotency-Key: "order-1"' -d tea
//! ```
//!
//! Two users may send the same key, so keys are scoped to the [*caller*][Callers], whom the `Subject` names. If an extractor authenticates
//! your users, write `#[idempotent(subject = user.id)]` instead, where `user` is an argument of the handler. For unauthenticated routes, see
//! [Guests].
//!
//! # Choose the attribute
//!
//! | your handler | write | what it gives you |
//! |---|---|---|
//! | writes to your database | `#[idempotent(transaction, required)]` | [The write and the response commit together][Database write], so not even a crash repeats the write. |
//! | writes, and then sends a mail or calls a partner | `#[idempotent(transaction, required)]` and `tx.start(..)` | [The work starts if, and only if, the write commits][Work after the commit], and any replica finishes it. |
//! | receives a webhook | `#[idempotent(transaction, key = event.id, subject = "webhook:bank")]` | [The event's id is the key][Webhook], because the sender sends no `Idempotency-Key`. |
//! | calls a payment provider | `#[idempotent(workflow)]` | [Any replica finishes the payment][Payout] after a crash, and pays once. |
//! | does something else | `#[idempotent]` | [Retries get the first response][Guarantees], but a crash can repeat the effect. |
//!
//! # What a client gets
//!
//! | situation | result |
//! |---|---|
//! | retry after a 2xx | The original response is replayed for 24 hours (a week for a webhook or a workflow): the same status, body and headers such as `Location`, but no `Set-Cookie`. |
//! | retry after a 2xx larger than 1 MiB | The response was too large to store, so the retry gets a 409 saying that the request has already taken effect. This 409 is final, so the client must stop retrying. |
//! | retry after a non-2xx | **The handler runs again**, so don't return an error after a write. The final response of a workflow is replayed whatever its status. |
//! | retry after `Err(String)` | Axum sends this error as a 200. The handler runs again only if the library [can see the `Err`][Errors without a status], so give each error a status. |
//! | duplicate while the original is still running | The duplicate waits for the original response, or gets a 409 after five seconds (31 for a workflow). |
//! | same key, different payload (compared byte for byte) | The request gets a 422. |
//! | the store is down | A request with a key gets a 503, and the handler doesn't run. |
//! | client disconnects | If the request has a key, a running handler and its middleware still finish. |
//! | no key | The handler runs. With the `required` or `workflow` option, the request gets a 400 instead. |
//!
//! The [attribute's options][Options] change most of these defaults for one handler.
//!
//! Clients must reuse the same key for every retry, even after an error or a page reload. See [Writing a client] for the rules, and the
//! [JavaScript module] that follows them.
//!
//! # Limits
//!
//! - **If a process crashes, hangs or is cut off from the store, a retry can repeat the write of its running handler**, unless the write and
//!   the response [commit together][Transactions]. A stall of the store itself [rarely has this effect][Stall]. After a crash, retries get a 409 for up to 30 seconds, so clients must keep trying.
//! - **The library hasn't been used in production yet**, or with a real payment provider. The API isn't stable.
//!
//! # Where to find the rest
//!
//! | you want to | read |
//! |---|---|
//! | take a service on PostgreSQL to production | [A service in production](guide::production) |
//! | add the attribute to handlers that exist | [Adding it to an existing service](guide::existing_service) |
//! | share the responses between replicas | [Stores](guide::stores), and [`RuntimeBuilder::store`] |
//! | change a default for all handlers | [`Settings`] |
//! | protect a handler that you can't change | [`IdempotencyLayer`] |
//! | protect a gRPC method, an MCP tool or a GraphQL mutation | [`handle_rpc`](IdempotencyRuntime::handle_rpc) |
//! | run a job, or work that must follow a write | [Background work](guide::background) |
//! | look up a term, or anything else | the [glossary](guide::glossary) and the [guide] |
//!
//! The `idempotent` crate on crates.io is an unrelated project.
//!
//! # Features
//!
//! No feature is enabled by default. If you also depend on a crate that this library uses, check
//! whether the [versions must match](guide::upgrades#versions-that-must-match).
//!
//! | feature | adds |
//! |---|---|
//! | `redis` | `RedisStore`, `RedisLock` and `RedisCache`: Redis or Valkey, on one server, with Sentinel or in a cluster |
//! | `redis-rustls` | [TLS](guide::servers#tls) for Redis |
//! | `postgres` | `PostgresStore`, and the `transaction` and [`own_transaction`](guide::own_transaction) options, which commit the response together with your writes |
//! | `postgres-rustls-aws-lc-rs`, `postgres-rustls-ring` | [TLS](guide::servers#tls) for PostgreSQL, with aws-lc-rs or ring as the crypto provider |
//! | `sqlite` | `SqliteStore`, and the `transaction` option. SQLite itself is compiled into the program |
//! | `sea-orm-postgres`, `sea-orm-sqlite` | `Tx::sea_orm`, which runs [SeaORM 2](guide::sea_orm) queries in the library's transaction. It works in handlers, workflow steps and message consumers |
//! | `messages` | the `messages` module: a [transactional outbox and inbox](guide::messages), with a relay that publishes events and a consumer that handles them. Needs `postgres` or `sqlite` |
//! | `rabbitmq` | `messages::RabbitMqSubscription` and `messages::RabbitMqPublisher`. Needs `postgres` or `sqlite` |
//! | `rabbitmq-rustls` | [TLS](guide::servers#tls) for RabbitMQ |
//! | `nats` | `messages::NatsSubscription` and `messages::NatsPublisher`, for NATS JetStream. Needs `postgres` or `sqlite` |
//! | `encryption` | `RuntimeBuilder::encryption`: [encrypts](guide::encryption) stored responses and workflows |
//! | `client` | the `client` module: `reqwest` middleware that retries with the same key, and requests that you can save and send again after a restart |
//! | `workflow` | the `workflow` module and option: [multi-step operations](guide::workflows) that finish even after a crash. Enables `operator` |
//! | `operator` | the `operator` module: a Rust API to look up keys, delete stored responses, resolve requests whose [outcome is unknown](guide::guarantees#unknown-outcomes), and manage workflows |
//! | `admin` | the `admin` module: [web pages and a JSON API](guide::admin) for operators. Enables `operator` |
//! | `testing` | the `testing` module: a check that a route is idempotent, a test suite for custom stores, and a store that fails on demand. With `postgres`, it can also check that a handler's writes commit together with its response. With `workflow`, it can crash a workflow at each step |
//! | `opentelemetry-0_33` | propagation of the [trace context](guide::traces) from a handler through the outbox to the consumer. Needs `postgres` or `sqlite` |
//! | `aide-0_15` | support for `#[idempotent]` on the handlers of an `aide::axum::ApiRouter`. utoipa needs no feature |
//! | `axum-extra-0_12` | support for `#[idempotent]` on handlers that are routed by `axum_extra::routing::TypedPath` |
//!
//! [draft]: https://datatracker.ietf.org/doc/html/draft-ietf-httpapi-idempotency-key-header-09
//! [Callers]: guide::callers
//! [Database write]: guide::production#write-to-your-database
//! [Errors without a status]: macro@idempotent#errors-without-a-status
//! [Guarantees]: guide::guarantees
//! [Guests]: guide::callers#guests
//! [JavaScript module]: guide::web_module
//! [Options]: macro@idempotent#options
//! [Payout]: guide::production#call-a-payment-provider
//! [Stall]: guide::guarantees#a-stall-of-the-store
//! [Transactions]: guide::transactions
//! [Webhook]: guide::production#receive-a-webhook
//! [Work after the commit]: guide::background#work-after-the-commit
//! [Writing a client]: guide::clients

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

// A module may use only the modules below it.

// For people: documentation, tests and operations.
#[cfg(test)]
mod parser_tests;
pub mod guide;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(feature = "admin")]
pub mod admin;
#[cfg(feature = "operator")]
pub mod operator;

// The ways in: HTTP handlers, workflows, RPCs and jobs.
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
pub mod rpc;
pub mod once;
mod stored_result;

// Outgoing work: messages and the client.
#[cfg(feature = "messages")]
pub mod messages;
#[cfg(feature = "client")]
pub mod client;

// What all ways in share: whether work runs, and how it ends.
pub mod protocol;
pub mod transaction;
mod engine;

// Storage.
pub mod store;
pub mod lock;
#[cfg(feature = "_sql")]
#[cfg_attr(docsrs, doc(cfg(any(feature = "postgres", feature = "sqlite"))))]
mod database;
mod probe;

// Values and helpers.
mod body;
mod telemetry;
mod verdict;
mod record;
mod key;
mod json;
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
#[cfg(any(feature = "client", feature = "messages", feature = "workflow"))]
#[cfg_attr(
    not(all(feature = "client", feature = "messages", feature = "workflow")),
    expect(dead_code, reason = "each of these features uses one part")
)]
mod task_context;
mod error;
mod redaction;
mod detached;
mod clock;
mod random;

// The attribute's text stays in the macros' crate, because rust-analyzer's hover ignores the
// documentation of a re-export. That crate cannot name the guide, so it links to docs.rs. Rustdoc
// puts these definitions first, and uses them instead.
/// [approaches]: guide::transactions#choose-an-approach
/// [glossary]: guide::glossary
/// [guests]: guide::callers#guests
/// [openapi_page]: guide::openapi
/// [own_transaction_page]: guide::own_transaction
/// [own_wait]: guide::own_transaction#what-it-costs
/// [payments]: guide::payments
/// [rejected_types]: guide::every_route#return-types-that-the-compiler-rejects
/// [tenants]: guide::tenants#all-tenants-share-the-librarys-tables
/// [transaction_limits]: guide::transactions#limits
/// [workflows]: guide::workflows
///
pub use idempotent_macros::idempotent;
pub use idempotent_macros::non_idempotent;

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
    http::{FinishRequestLayer, IdempotencyContext, IdempotencyLayer, ServeRouter},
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
        FromArguments, HandlerCall, Options, ResultKind, TransactionContext, VerdictRule, Via,
        macro_support::{argument_values, handler_bounds},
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
