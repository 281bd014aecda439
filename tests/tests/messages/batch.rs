//! The guide's recipe for a request with several events.

use std::time::Duration;

use axum::{Json, Router, extract::State, http::StatusCode, routing::post};
use idempotent_runtime::{
    Tx,
    messages::{Failure, Inbox, Message},
};
use idempotent_tests::{
    log::Log,
    process::{Kill, Process, arguments, is_listening},
};
use serde::{Deserialize, Serialize};
use sqlx::{Sqlite, SqlitePool};
use tokio::net::TcpListener;

use crate::message_service::{MessageService, TestDatabase as _};

#[derive(Serialize, Deserialize)]
struct Event {
    id: String,
}

/// Your handler calls this function after it has verified the signature of the request.
async fn handle_batch(inbox: &Inbox<Sqlite>, events: &[Event]) -> StatusCode {
    let mut status = StatusCode::OK;
    for event in events {
        // The inbox needs only the id, and any name for the type.
        let message = Message::new(&event.id, "webhook", "");
        let processed = inbox.process(&message, |tx| handle_event(tx, event)).await;
        if let Err(failure) = processed {
            tracing::error!(id = ?event.id, %failure, "an event of a batch has failed");
            // A 503 makes the sender retry the whole batch. That cannot help a permanent failure,
            // so only the log reports it.
            if !matches!(failure, Failure::Permanent { .. }) {
                status = StatusCode::SERVICE_UNAVAILABLE;
            }
        }
    }
    status
}

async fn handle_event(mut tx: Tx<Sqlite>, event: &Event) -> Result<(), Failure> {
    if event.id == "invalid" {
        return Err(Failure::permanent("nobody ordered this"));
    }
    Sqlite::write(&mut tx, &event.id).await?;
    tracing::info!("{} is written", event.id);
    Ok(())
}

fn events(ids: &[&str]) -> Vec<Event> {
    ids.iter().map(|&id| Event { id: id.into() }).collect()
}

async fn effects(service: &MessageService<Sqlite>) -> Vec<String> {
    let items = sqlx::query_scalar("SELECT item FROM effects ORDER BY item");
    items.fetch_all(&service.pool).await.unwrap()
}

#[tokio::test]
async fn each_event_of_overlapping_batches_counts_once() {
    let service = MessageService::sqlite().await;
    let inbox = service.inbox().await;
    assert_eq!(handle_batch(&inbox, &events(&["d"])).await, 200);
    let (one, other) = (events(&["d", "e", "e"]), events(&["f", "e"]));
    let statuses = tokio::join!(handle_batch(&inbox, &one), handle_batch(&inbox, &other));
    assert_eq!(statuses, (StatusCode::OK, StatusCode::OK));
    assert_eq!(effects(&service).await, ["d", "e", "f"]);
}

#[tokio::test]
async fn a_failed_event_fails_its_batch_and_blocks_no_other_event() {
    let service = MessageService::sqlite().await;
    let (inbox, batch) = (service.inbox().await, events(&["a", "b", "c"]));
    let reject = "CREATE TRIGGER reject BEFORE INSERT ON effects WHEN NEW.item = 'b'
        BEGIN SELECT RAISE(ABORT, 'not yet'); END";
    service.run(reject).await;
    assert_eq!(handle_batch(&inbox, &batch).await, 503);
    assert_eq!(effects(&service).await, ["a", "c"]);

    service.run("DROP TRIGGER reject").await;
    assert_eq!(handle_batch(&inbox, &batch).await, 200);
    assert_eq!(effects(&service).await, ["a", "b", "c"]);
}

#[tokio::test]
async fn a_permanent_failure_is_logged_with_its_id_and_asks_for_no_retry() {
    let (log, _guard) = Log::begin();
    let service = MessageService::sqlite().await;
    let batch = events(&["a", "", "invalid", "b"]);
    assert_eq!(handle_batch(&service.inbox().await, &batch).await, 200);
    assert_eq!(effects(&service).await, ["a", "b"]);
    for id in [r#"id="""#, r#"id="invalid""#] {
        assert_eq!(log.with(id).len(), 1, "{id}");
    }
}

#[tokio::test]
#[ignore = "another test runs it in a process of its own"]
async fn serve_until_b_is_written() {
    let kill = Kill {
        at: "b is written".to_owned(),
        after: Duration::ZERO,
    };
    kill.install();
    let pool = SqlitePool::connect(&arguments::<String>()).await.unwrap();
    let inbox = Inbox::new(pool, "billing").await.unwrap();
    let handler = async |State(inbox): State<Inbox<Sqlite>>, Json(events): Json<Vec<Event>>| {
        handle_batch(&inbox, &events).await
    };
    let app = Router::new().route("/", post(handler)).with_state(inbox);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    is_listening(listener.local_addr().unwrap());
    axum::serve(listener, app).await.unwrap();
}

#[tokio::test]
async fn each_event_counts_once_after_a_crash_in_its_batch() {
    let service = MessageService::sqlite().await;
    let batch = events(&["a", "b", "c"]);
    let server = Process::start("batch::serve_until_b_is_written", &service.url).await;
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    http.post(server.url())
        .json(&batch)
        .send()
        .await
        .unwrap_err();
    server.wait_for_kill().await;
    assert_eq!(effects(&service).await, ["a"]);

    assert_eq!(handle_batch(&service.inbox().await, &batch).await, 200);
    assert_eq!(effects(&service).await, ["a", "b", "c"]);
}
