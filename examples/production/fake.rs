//! A provider that answers as real ones document. It serves as the bank and as the mail service.

use std::sync::{Arc, Mutex, MutexGuard};

use axum::{
    Json, Router,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
    routing::{get, post},
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::provider::Provider;

/// What the provider does with each POST.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Answer {
    /// Creates an object with this status, and repeats its 202 for the key.
    Accept(&'static str),
    /// Answers with this status, and does not look at the key.
    Reject(u16),
    /// Creates nothing, and repeats this status for the key.
    Store(u16),
    /// Creates a paid object, and a gateway replaces the answer with a 504.
    LoseReply,
}

/// What the provider keeps for a key.
struct Entry {
    key: String,
    request: Value,
    first_answer: (StatusCode, Json<Value>),
    /// The current status of the transfer or the mail, if the request has created one.
    status: Option<&'static str>,
}

struct Books {
    answer: Answer,
    entries: Vec<Entry>,
}

#[derive(Clone)]
pub(crate) struct FakeProvider {
    url: String,
    books: Arc<Mutex<Books>>,
}

impl FakeProvider {
    pub(crate) async fn start(answer: Answer) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let entries = Vec::new();
        let fake = Self {
            url: format!("http://{}/objects", listener.local_addr().unwrap()),
            books: Arc::new(Mutex::new(Books { answer, entries })),
        };
        let app = Router::new()
            .route("/objects", post(create))
            .route("/objects/{id}", get(read))
            .with_state(fake.clone());
        tokio::spawn(axum::serve(listener, app).into_future());
        fake
    }

    pub(crate) fn client(&self) -> Provider {
        Provider::new(self.url.parse().unwrap(), "token".to_owned()).unwrap()
    }

    pub(crate) fn answer(&self, answer: Answer) {
        self.books().answer = answer;
    }

    /// Gives this status to each object.
    pub(crate) fn settle(&self, status: &'static str) {
        for entry in &mut self.books().entries {
            entry.status = entry.status.and(Some(status));
        }
    }

    pub(crate) fn clear(&self) {
        self.books().entries.clear();
    }

    /// The requests whose object has this status.
    pub(crate) fn requests(&self, status: &str) -> Vec<Value> {
        let books = self.books();
        let matching = books.entries.iter().filter(|it| it.status == Some(status));
        matching.map(|entry| entry.request.clone()).collect()
    }

    pub(crate) fn paid_cents(&self) -> i64 {
        let cents = |request: Value| request.get("cents")?.as_i64();
        self.requests("paid").into_iter().filter_map(cents).sum()
    }

    fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap()
    }
}

async fn create(
    State(fake): State<FakeProvider>,
    headers: HeaderMap,
    Json(request): Json<Value>,
) -> (StatusCode, Json<Value>) {
    let error = |code| (StatusCode::from_u16(code).unwrap(), Json(json!({})));
    let mut books = fake.books();
    let id = format!("tr_{}", books.entries.len() + 1);
    let accept = |status| (StatusCode::ACCEPTED, object(&id, status));
    let (mut answer, status) = match books.answer {
        Answer::Reject(code) => return error(code),
        Answer::Store(code) => (error(code), None),
        Answer::Accept(status) => (accept(status), Some(status)),
        Answer::LoseReply => (accept("pending"), Some("paid")),
    };
    let key = headers["idempotency-key"].to_str().unwrap().to_owned();
    match books.entries.iter().find(|entry| entry.key == key) {
        Some(entry) => answer = entry.first_answer.clone(),
        None => books.entries.push(Entry {
            key,
            request,
            first_answer: answer.clone(),
            status,
        }),
    }
    match books.answer {
        Answer::LoseReply => error(504),
        _ => answer,
    }
}

async fn read(
    State(fake): State<FakeProvider>,
    Path(id): Path<String>,
) -> Result<Json<Value>, StatusCode> {
    let books = fake.books();
    let mut entries = books.entries.iter().zip(1..);
    let found = entries.find(|(_, number)| id == format!("tr_{number}"));
    let status = found.and_then(|(entry, _)| entry.status);
    Ok(object(&id, status.ok_or(StatusCode::NOT_FOUND)?))
}

fn object(id: &str, status: &str) -> Json<Value> {
    Json(json!({ "id": id, "status": status }))
}
