//! The memory that Redis needs for a record.

use axum::{Extension, Router, routing::post};
use bytes::Bytes;
use idempotent_runtime::{Caller, IdempotencyRuntime, RedisStore, idempotent};
use redis::InfoDict;

use crate::{json::send, redis_server::Server};

#[idempotent]
async fn echo(body: Bytes) -> Bytes {
    body
}

pub(crate) async fn report() {
    for (body_bytes, records) in [(55, 20_000), (550, 20_000), (5500, 5000)] {
        let server = Server::start();
        let store = RedisStore::connect(&server.url(), "bench").await;
        let runtime = IdempotencyRuntime::builder(Caller::shared()).store(store.expect("a store"));
        let app = Router::new()
            .route("/", post(echo))
            .layer(Extension(runtime.build().expect("a runtime")));
        let body = Bytes::from(vec![b'x'; body_bytes]);
        // The first request loads the scripts.
        send(&app, 0, body.clone()).await;
        let before = used_memory(&server);
        for key in 1..=records {
            send(&app, key, body.clone()).await;
        }
        let bytes = (used_memory(&server) - before) / records;
        println!("BYTES redis_record/body_{body_bytes} {bytes}");
    }
}

fn used_memory(server: &Server) -> usize {
    let mut client = redis::Client::open(server.url()).expect("an address");
    let info: InfoDict = redis::cmd("INFO").query(&mut client).expect("an answer");
    info.get("used_memory").expect("a number")
}
