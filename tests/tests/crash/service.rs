//! A service in a process of its own. It logs each step, so that a test can kill it at any step.

use std::{convert::Infallible, time::Duration};

use axum::{
    Extension, Router,
    body::{Body, to_bytes},
    extract::{FromRequest, FromRequestParts, Request, State},
    http::{StatusCode, request::Parts},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::post,
};
use futures_util::stream::{self, StreamExt};
use http_body_util::{BodyExt as _, Full};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, OnStoreFailure, PostgresStore, RedisStore, Settings, SqliteStore,
    Tx, Verdict, idempotent,
};
use idempotent_tests::process::{Kill, arguments, is_listening};
use serde::{Deserialize, Serialize};
use sqlx::{
    PgPool, Postgres, Sqlite, SqlitePool, Transaction, postgres::PgPoolOptions,
    sqlite::SqlitePoolOptions,
};
use tokio::{net::TcpListener, time::sleep};
use tracing::trace;

use crate::points::Mode;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Arguments {
    pub(crate) database: String,
    /// The store of the idempotency records, if it is not the database.
    pub(crate) redis: Option<String>,
    pub(crate) namespace: String,
    pub(crate) mode: Mode,
    pub(crate) kill: Option<Kill>,
    /// How long each handler waits after its writes.
    pub(crate) pause: Duration,
}

const CONNECTIONS: u32 = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "other tests run it in a process of its own"]
async fn serve_until_the_process_is_killed() {
    let arguments: Arguments = arguments();
    let builder = IdempotencyRuntime::builder(Caller::shared())
        .settings(
            Settings::default()
                .lease(arguments.mode.lease())
                // The machine may be slow.
                .store_timeout(Duration::from_secs(10))
                .on_store_failure(OnStoreFailure::Closed),
        )
        .verdict(|response| {
            trace!("judging the response");
            if response.status.is_success() {
                Verdict::Store
            } else {
                Verdict::Release
            }
        });
    let (builder, orders) = if arguments.database.starts_with("postgres") {
        let pool = PgPoolOptions::new().max_connections(CONNECTIONS);
        let pool = pool.connect(&arguments.database).await.unwrap();
        let store = PostgresStore::new(pool.clone(), &arguments.namespace).await;
        (
            builder.store(store.unwrap()),
            postgres::orders(pool, &arguments),
        )
    } else {
        let pool = SqlitePoolOptions::new().max_connections(CONNECTIONS);
        let pool = pool.connect(&arguments.database).await.unwrap();
        let builder = if let Some(redis) = &arguments.redis {
            builder.store(
                RedisStore::connect(redis, &arguments.namespace)
                    .await
                    .unwrap(),
            )
        } else {
            let store = SqliteStore::new(pool.clone(), &arguments.namespace).await;
            builder.store(store.unwrap())
        };
        (builder, sqlite::orders(pool, &arguments))
    };
    let app = orders
        .layer(Extension(builder.build().unwrap()))
        .layer(middleware::from_fn(log_request));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    is_listening(listener.local_addr().unwrap());
    if let Some(kill) = arguments.kill {
        kill.install();
    }
    axum::serve(listener, app).await.unwrap();
}

/// Logs the start and the end of each request, and sends the response in two parts.
async fn log_request(request: Request, next: Next) -> Response {
    trace!("received a request");
    let response = next.run(request).await;
    trace!("sending the response");
    let (parts, body) = response.into_parts();
    let mut first = to_bytes(body, usize::MAX).await.unwrap();
    let second = first.split_off(first.len() / 2);
    let second = stream::once(async {
        // The server has received the first half.
        tokio::task::yield_now().await;
        trace!("sent half of the response");
        second
    });
    let halves = stream::once(async { first }).chain(second);
    Response::from_parts(parts, Body::from_stream(halves.map(Ok::<_, Infallible>)))
}

/// An extractor that reads the head of the request.
struct Head;

impl<S: Sync> FromRequestParts<S> for Head {
    type Rejection = StatusCode;

    async fn from_request_parts(_: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        trace!("extracting from the head");
        Ok(Self)
    }
}

/// An extractor that reads the body: the name of the item.
struct Item(String);

impl<S: Send + Sync> FromRequest<S> for Item {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        trace!("extracting from the body");
        let item = String::from_request(request, state).await;
        trace!("extracted everything");
        Ok(Self(item.map_err(IntoResponse::into_response)?))
    }
}

/// The response. The order contains the same text.
struct Answer(String);

impl IntoResponse for Answer {
    fn into_response(self) -> Response {
        trace!("making the response");
        let body = Full::from(self.0).inspect_frame(|_| trace!("reading the response"));
        (StatusCode::CREATED, Body::new(body)).into_response()
    }
}

/// The handlers of both modes, for one database.
macro_rules! shop {
    ($name:ident, $db:ident, $pool:ident) => {
        mod $name {
            use super::*;

            type Shop = State<($pool, Duration)>;

            pub(super) fn orders(pool: $pool, arguments: &Arguments) -> Router {
                let handler = match arguments.mode {
                    Mode::Transactional => post(transactional),
                    Mode::Leased => post(leased),
                };
                let orders = Router::new().route("/orders", handler);
                orders.with_state((pool, arguments.pause))
            }

            #[idempotent(transaction)]
            async fn transactional(
                _: Head,
                State((_, pause)): Shop,
                mut tx: Tx<$db>,
                Item(item): Item,
            ) -> Answer {
                trace!("the handler begins");
                let answer = write(tx.savepoint().await.unwrap(), &item).await;
                sleep(pause).await;
                trace!("the handler returns");
                answer
            }

            #[idempotent]
            async fn leased(_: Head, State((pool, pause)): Shop, Item(item): Item) -> Answer {
                trace!("the handler begins");
                let answer = write(pool.begin().await.unwrap(), &item).await;
                sleep(pause).await;
                trace!("the handler returns");
                answer
            }

            /// Writes an order in two steps.
            async fn write(mut part: Transaction<'_, $db>, item: &str) -> Answer {
                trace!("the handler has begun a part");
                let insert = "INSERT INTO orders (item) VALUES ($1) RETURNING id";
                let insert = sqlx::query_scalar(insert).bind(item);
                let id: i64 = insert.fetch_one(&mut *part).await.unwrap();
                trace!("the handler has written a row");
                let answer = format!("order {id}, by {}", std::process::id());
                let note = sqlx::query("UPDATE orders SET answer = $1 WHERE id = $2");
                let note = note.bind(&answer).bind(id);
                note.execute(&mut *part).await.unwrap();
                trace!("the handler has written its answer");
                trace!("the handler ends its part");
                part.commit().await.unwrap();
                trace!("the handler has ended its part");
                Answer(answer)
            }
        }
    };
}
shop!(postgres, Postgres, PgPool);
shop!(sqlite, Sqlite, SqlitePool);
