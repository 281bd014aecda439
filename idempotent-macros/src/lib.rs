//! The attributes `#[idempotent]` and `#[non_idempotent]`. Do not depend on this crate, but on
//! [`idempotent-runtime`](https://docs.rs/idempotent-runtime), which re-exports them. This page is
//! their manual.

mod expand;
mod non_idempotent;
mod utoipa;
mod checks;
mod handler;
mod subject;
mod arguments;
mod types;
mod options;
mod conditions;
mod function;
mod attributes;

use proc_macro::TokenStream;

/// Makes an Axum handler idempotent: a retry with the same `Idempotency-Key` gets the stored
/// response, and the handler does not run again.
///
/// ```
/// use axum::{Json, Router, http::StatusCode, routing::post};
/// use idempotent_runtime::idempotent;
///
/// #[idempotent]
/// async fn create_order(Json(items): Json<Vec<String>>) -> (StatusCode, Json<usize>) {
///     (StatusCode::CREATED, Json(items.len()))
/// }
///
/// let app: Router = Router::new().route("/orders", post(create_order));
/// ```
///
/// Routes and documentation of the handler need no change. The handler may be generic and take any
/// state. A request without a key runs the handler as if there were no attribute.
///
/// A handler that calls other services, such as a payment provider, takes the extractor `Steps`. It
/// then needs a key, and a retry continues after the last finished step: see `guide::steps`.
///
/// # Options
///
/// Options are separated by commas, in any order. Without an option, the settings of the runtime
/// apply.
///
/// | option | effect |
/// |---|---|
/// | `required` | A POST, PUT, PATCH or DELETE request without a key gets a 400, and with the option `key` a request with any method. While the store cannot be reached, requests get a 503, unless the attribute also has `on_store_failure = "open"`. |
/// | [`transaction`](#transaction) | The handler writes in a transaction, which also stores the response. Not even a crash makes the handler write twice. |
/// | [`subject = user.id`](#subject) | Identifies the caller by an expression over the handler's arguments, instead of the runtime's `Caller`. |
/// | [`shared_scope`](#shared_scope) | For guests: all callers share one scope, and each key must be a random UUID. |
/// | [`key = event.id`](#key) | The key is a value from the handler's arguments, instead of a header. For webhooks. |
/// | [`compare = (order.amount, order.currency)`](#key) | With `key`: values that must be the same in a retry. |
/// | `name = "create-order"` | A key belongs to the route of its request. With this option, it belongs to the name, so that a request does not run again after the path of the route has changed. A retry on the new path gets a 422. |
/// | `retention = "24h"` | The response is stored for this time, from `1h` to `1week`. |
/// | `wait = "5s"` | A duplicate waits up to this time until the first request has finished. After that, it gets a 409. From `0s` to `60s`. |
/// | `lease = "30s"` | If the process dies, the key is free again after this time, from `1s` to `1h`. The handler may run longer, because the lease is renewed. `MemoryStore` needs no lease. |
/// | `on_store_failure = "closed"` | While the store cannot be reached, a request with a key gets a 503. With `"open"`, the handler runs without protection against duplicates. |
/// | [`on_lost_run = "unknown"`](#on_lost_run) | If the first run was lost in a crash or a panic, retries get a 409 until an operator decides. With `"retry"`, the default, the handler runs again. |
/// | [`verdict = path`](#verdict) | A function that decides which responses are stored. Without it, these are the responses with a 2xx status. |
/// | [`ignore("/sentAt", ..)`](#ignore) | JSON members that a retry may change. |
/// | [`openapi = false`](#openapi) | Adds nothing to the OpenAPI document. |
/// | `crate = path` | The path of the runtime, if another crate re-exports it. A renamed dependency is found without this option. |
///
/// Durations are written as the crate [humantime](https://docs.rs/humantime) reads them: `90min`,
/// `1day 12h`.
///
/// ```
/// # use axum::Json;
/// # use idempotent_runtime::idempotent;
/// #[idempotent(required, name = "create-order", retention = "2days", wait = "0s", on_store_failure = "closed")]
/// async fn create_order(Json(order): Json<Vec<String>>) {}
/// ```
///
/// ## `transaction`
///
/// One database transaction contains the claim of the key, the writes of the handler and the stored
/// response. If one of them fails, the database rolls all of them back. This needs the feature
/// `postgres` or `sqlite`, and a runtime with a store in the database that the handler writes to.
///
/// One argument before the body is the transaction. Where sqlx takes a connection, write
/// `&mut *tx`, not `&mut tx`:
///
/// ```
/// use axum::{Json, http::StatusCode};
/// use idempotent_runtime::{Tx, idempotent};
/// use sqlx::Postgres;
///
/// #[idempotent(transaction)]
/// async fn create_order(mut tx: Tx<Postgres>, Json(item): Json<String>) -> Result<(StatusCode, Json<i64>), StatusCode> {
///     let id = sqlx::query_scalar("INSERT INTO orders (item) VALUES ($1) RETURNING id")
///         .bind(item)
///         .fetch_one(&mut *tx)
///         .await
///         .map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
///     Ok((StatusCode::CREATED, Json(id)))
/// }
/// ```
///
/// - A response with a 2xx status commits the transaction before the client gets the response. Any
///   other response rolls it back. A [`verdict`](#verdict) can change that.
/// - **Only what goes through the `Tx` is covered.** If the handler writes through a pool in its
///   state, this write stays after a rollback, and a retry repeats it.
/// - **Do not call other services in the handler**, because a rollback does not undo the call. Use
///   `Steps` and `steps.transaction` instead of this option.
/// - If a function takes a `&mut Transaction<'_, Postgres>`, pass `tx.transaction()`.
///   `tx.savepoint()` begins a part that can be rolled back without the rest.
/// - A request without a key has a transaction too, but its response is not stored.
/// - The handler runs to its end even if the client disconnects, with or without a key.
/// - Do not take a second connection from the pool. If as many handlers run as the pool has
///   connections, they wait for one another until they time out. With `SqliteStore`, the second
///   connection finds the database locked.
/// - `#[debug_handler]` must stand below `#[idempotent(transaction)]`. Above it, `debug_handler`
///   reports that Axum cannot extract a `Tx`.
/// - `lease`, `on_lost_run` and `on_store_failure = "open"` cannot be combined with `transaction`:
///   a transaction has no lease, the transaction of a lost run is rolled back, and no handler runs
///   without its transaction.
///
/// The attribute finds the argument by its type `Tx`. If the type is an alias, name the argument:
///
/// ```
/// # use idempotent_runtime::{Tx, idempotent};
/// type Db = Tx<sqlx::Postgres>;
///
/// #[idempotent(transaction = db)]
/// async fn create_order(mut db: Db) {}
/// ```
///
/// ## `subject`
///
/// The expression borrows the arguments. Its value must implement [`Display`](std::fmt::Display).
/// If it is blank, the caller is unknown, and the request gets a 500. The expression is evaluated
/// before the handler runs, and only if the request has a key. So it cannot use `.await`, `?` or
/// `return`.
///
/// ```
/// # use axum::{Extension, Json, extract::Path};
/// # use idempotent_runtime::idempotent;
/// # #[derive(Clone)] struct User { id: u64 }
/// #[idempotent(subject = user.id)]
/// async fn close(Extension(user): Extension<User>, Path(ticket): Path<u64>) {}
///
/// #[idempotent(subject = format!("{tenant}:{}", user.id))]
/// async fn open(Path(tenant): Path<String>, Extension(user): Extension<User>, body: String) {}
/// ```
///
/// ## `shared_scope`
///
/// For a route whose callers have no identity, such as a guest checkout. The runtime's `Caller` is
/// not used. A key that is not a UUID of version 4 or 7 gets a 400.
///
/// **The key is then a secret**: anybody who sends the same key and payload gets the response.
/// Prefer the id of a cart or a session as the [`subject`](#subject). The limits for each caller do
/// not apply, so the route needs a rate limit.
///
/// ```
/// # use idempotent_runtime::idempotent;
/// #[idempotent(shared_scope)]
/// async fn guest_checkout(order: String) {}
/// ```
///
/// ## `key`
///
/// Stripe, GitHub and others deliver an event several times, and put its id into the body or into a
/// header of their own. This option uses the id as the key. The expression borrows the arguments,
/// like [`subject`](#subject). Its value is a text, a number, a `Uuid`, a `&HeaderValue`, or an
/// `Option` of these. `None` is a request without a key.
///
/// A `serde_json::Value` that is `null` or a blank string is no key and no subject, also behind a
/// reference, `Box`, `Rc`, `Arc` or `Cow`. This does not apply to a type parameter, a `dyn Display`
/// or a `RawValue`.
///
/// ```
/// use axum::{Json, http::HeaderMap};
/// use idempotent_runtime::idempotent;
/// # #[derive(serde::Deserialize)] struct Event { id: String, amount: u64 }
///
/// #[idempotent(key = event.id, compare = event.amount)]
/// async fn payment(Json(event): Json<Event>) {}
///
/// #[idempotent(key = headers.get("x-github-delivery"))]
/// async fn push(headers: HeaderMap, body: String) {}
/// ```
///
/// - The id stands for the event. So the body is not compared, because senders change it between
///   deliveries, and it is not buffered. The path and the query are compared, and the values of
///   `compare`. If they differ, the retry gets a 422.
/// - The defaults are `retention = "1week"` and `on_store_failure = "closed"`, whatever the
///   settings of the runtime say.
/// - GET is guarded too, because some providers call back with it. HEAD, OPTIONS, TRACE and CONNECT
///   share its key.
/// - The sender is the [`subject`](#subject), or what the runtime's `Caller` finds by `subject()`,
///   `authorization()` or `from_fn(..)`. `peer()` and `shared()` do not count, because another
///   sender could use the same id.
/// - **Use a constant such as `subject = "stripe"` only if an extractor has checked the signature
///   of the sender.** Otherwise anybody who knows an id gets the response to this event.
///
/// ## `on_lost_run`
///
/// A run is lost if it panics, if its process dies, or if it cannot reach the store for longer than
/// the lease. Its outcome is then unknown. Use `"unknown"` for a handler whose effect must not
/// happen twice and can be looked up. Retries then get a 409 with the problem type
/// `outcome-unknown`, until an operator calls `IdempotencyRuntime::decide`. On a store without
/// journals, the unknown outcome also expires.
///
/// `MemoryStore` does not survive a crash, so there the option only covers panics. Beside `Steps`
/// it does nothing, because the journal shows which step is in doubt.
///
/// ## `verdict`
///
/// A response can carry its verdict: `(Verdict::Release, Json(error))` for an error that is sent as
/// a 200, or `(Verdict::Store, Redirect::to(..))` after a form. This option decides all others.
///
/// The function gets the status and the headers of each response. `Verdict::Store` keeps the
/// response for retries, and commits the transaction if there is one. After `Verdict::Release`, a
/// retry runs the handler, and the transaction is rolled back. In this example, too low a balance
/// is a final result, and a retry gets it again:
///
/// ```
/// use axum::http::{StatusCode, response::Parts};
/// use idempotent_runtime::{Tx, Verdict, idempotent};
/// use sqlx::{Postgres, Transaction};
///
/// fn paid_or_declined(response: &Parts) -> Verdict {
///     if response.status.is_success() || response.status == StatusCode::PAYMENT_REQUIRED {
///         Verdict::Store
///     } else {
///         Verdict::Release
///     }
/// }
///
/// #[idempotent(transaction, verdict = paid_or_declined)]
/// async fn pay(mut tx: Tx<Postgres>) -> StatusCode {
///     match insert(tx.transaction(), "declined").await {
///         Ok(()) => StatusCode::PAYMENT_REQUIRED,
///         Err(_) => StatusCode::INTERNAL_SERVER_ERROR,
///     }
/// }
///
/// async fn insert(tx: &mut Transaction<'_, Postgres>, outcome: &str) -> Result<(), sqlx::Error> {
///     sqlx::query("INSERT INTO payments (outcome) VALUES ($1)").bind(outcome).execute(&mut **tx).await?;
///     Ok(())
/// }
/// ```
///
/// ## `ignore`
///
/// A retry must have the same body as the first request. Otherwise it gets a 422. This option
/// leaves some JSON members out of the comparison. Name them by JSON pointers (RFC 6901). The
/// handler still gets these members. If a new version of the service changes the list, a retry of
/// an older request must have exactly the same bytes.
///
/// ```
/// # use axum::Json;
/// # use idempotent_runtime::idempotent;
/// #[idempotent(ignore("/sentAt", "/client/attempt"))]
/// async fn create_order(Json(order): Json<Vec<String>>) {}
/// ```
///
/// ## `openapi`
///
/// Above `#[utoipa::path(..)]`, or in a router of aide with the feature `aide`, the attribute adds
/// the header `Idempotency-Key` and the responses 400, 409, 422 and 503 to the OpenAPI document.
/// Your own description of the header or of a status wins. A handler with [`key`](#key) gets no
/// header.
///
/// The attribute describes the default header and protocol. If your runtime changes either, write
/// `openapi = false`. See `guide::openapi`.
///
/// # Which functions
///
/// The attribute works on an `async fn` that Axum accepts as a handler, with these rules:
///
/// - It has no `self`, no lifetime parameters and no borrowed arguments, because it may run longer
///   than its request.
/// - Within an `impl` block, it cannot use `Self` or the generic parameters of the block. Write the
///   type, or give the function parameters of its own.
/// - In the body of a handler `create`, the name `create` means this handler, also within an `impl`
///   block. To call another function `create` of the same module, write `self::create`.
/// - An argument may have a `#[cfg]`.
/// - Other attributes, such as `instrument`, may stand above or below `#[idempotent]`. So may
///   `debug_handler`, but with [`transaction`](#transaction) it must stand below. Put
///   `utoipa::path` below, so that it gets [the header and the errors](#openapi).
///
/// A retry gets the stored response, so the handler must return a response that can be stored. The
/// compiler rejects a `Redirect` without a [verdict](#verdict), `Sse`, a raw `Body`, streams and
/// file downloads, also behind `-> impl IntoResponse`. Types of other crates are recognized by
/// their names: `AsyncReadBody`, `FileStream`, `ReaderStream` and `StreamBody`. If a type of your
/// own has such a name, use an alias.
///
/// ```compile_fail
/// use axum::response::Redirect;
/// use idempotent_runtime::idempotent;
///
/// #[idempotent]
/// async fn login() -> Redirect {
///     Redirect::to("/")
/// }
/// ```
///
/// The attribute changes the signature: the last argument becomes an `Idempotent<..>`, and the
/// function returns a `Run<..>`. A trait whose method is a handler declares the changed signature:
///
/// ```
/// use idempotent_runtime::{Idempotent, Run, idempotent};
///
/// trait Api {
///     fn create(body: Idempotent<String>) -> Run<impl Future<Output = String> + Send + 'static>;
/// }
///
/// struct Shop;
///
/// impl Api for Shop {
///     #[idempotent]
///     async fn create(body: String) -> String {
///         body
///     }
/// }
/// ```
///
/// With `required`, `key` or `openapi = false`, `Run` has a second parameter from the runtime's
/// module `openapi`, such as `Run<.., RequiredKey>`.
///
/// # Calling the handler
///
/// In a unit test, `.into()` wraps the last argument, and `original` gives the declared return
/// type. Such a call has no key, so it always runs the handler.
///
/// ```
/// use axum::Json;
/// use idempotent_runtime::idempotent;
///
/// #[idempotent(required)]
/// async fn double(Json(n): Json<u32>) -> Result<Json<u32>, String> {
///     Ok(Json(n * 2))
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let Ok(Json(n)) = double(Json(21).into()).original().await else { panic!() };
/// assert_eq!(n, 42);
/// # }
/// ```
///
/// If another handler calls an idempotent handler in this way, its requests are not protected. Give
/// the calling handler the attribute too. Or let it take `body: Idempotent<Json<..>>` as its last
/// argument and pass `body` on: this type contains the key of the request.
#[proc_macro_attribute]
pub fn idempotent(options: TokenStream, item: TokenStream) -> TokenStream {
    expand::attribute(&options.into(), &item.into()).into()
}

/// Documents why a handler does not need [`macro@idempotent`]. The attribute does not change the
/// handler. It helps readers, and teams that want one of the two attributes on each handler.
///
/// ```
/// use idempotent_runtime::non_idempotent;
///
/// #[non_idempotent("a search, sent as POST because of its length")]
/// async fn search(query: String) -> String {
///     query
/// }
/// ```
///
/// The reason is required. A handler cannot have this attribute and [`macro@idempotent`].
#[proc_macro_attribute]
pub fn non_idempotent(reason: TokenStream, item: TokenStream) -> TokenStream {
    non_idempotent::attribute(reason.into(), &item.into()).into()
}
