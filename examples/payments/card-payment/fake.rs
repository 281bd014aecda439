//! Stands in for the HTTP APIs of the provider and the warehouse, and fails on demand.

use std::{
    collections::{HashMap, VecDeque},
    io,
    sync::Arc,
};

use axum::http::StatusCode;
use serde_json::Value;
use tokio::sync::Mutex;

/// What goes wrong with one request.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    RefuseConnection,
    /// The service answers with this status, and does not look at the key.
    Reject(StatusCode),
    /// The service does not act, and repeats this status for the key.
    Store(StatusCode),
    /// The service acts, but repeats this status for the key.
    StoreAfterEffect(StatusCode),
    /// The service answers 201, but what it has created has this status instead of "succeeded".
    #[cfg_attr(not(test), expect(dead_code, reason = "only the tests use this fault"))]
    Create(&'static str),
    /// The service acts, and the client times out.
    LoseReply,
}

/// A charge, a shipment or a refund.
#[derive(Clone)]
pub(crate) struct Object {
    pub(crate) id: String,
    pub(crate) status: &'static str,
}

#[derive(Clone, Default)]
pub(crate) struct FakeApi(Arc<Mutex<Books>>);

#[derive(Default)]
struct Books {
    faults: HashMap<String, VecDeque<Fault>>,
    /// The stored status of each key.
    answers: HashMap<String, StatusCode>,
    /// Each charge, shipment and refund, with its key.
    effects: Vec<(String, Object)>,
}

impl Books {
    fn next_fault(&mut self, path: &str) -> Option<Fault> {
        self.faults.get_mut(path)?.pop_front()
    }

    fn object_of(&self, key: &str) -> Option<Object> {
        let effect = self.effects.iter().find(|(known, _)| known == key);
        effect.map(|(_, object)| object.clone())
    }
}

impl FakeApi {
    /// Gives each of the next requests to `path` one of these faults.
    pub(crate) async fn set_faults(&self, path: &str, faults: impl IntoIterator<Item = Fault>) {
        let faults = faults.into_iter().collect();
        self.0.lock().await.faults.insert(path.to_owned(), faults);
    }

    /// A POST with the header `Idempotency-Key`. Returns the status, and what it has created.
    pub(crate) async fn post(
        &self,
        path: &str,
        key: &str,
        body: &Value,
    ) -> io::Result<(StatusCode, Option<Object>)> {
        let mut books = self.0.lock().await;
        let fault = books.next_fault(path);
        let (status, created) = match fault {
            Some(Fault::RefuseConnection) => return Err(io::ErrorKind::ConnectionRefused.into()),
            Some(Fault::Reject(status)) => return Ok((status, None)),
            Some(Fault::Store(status)) => (status, None),
            Some(Fault::StoreAfterEffect(status)) => (status, Some("succeeded")),
            Some(Fault::Create(created)) => (StatusCode::CREATED, Some(created)),
            Some(Fault::LoseReply) | None => (StatusCode::CREATED, Some("succeeded")),
        };
        if let Some(status) = created
            && !books.answers.contains_key(key)
        {
            let id = format!("{path}/{}", books.effects.len() + 1);
            println!("  service: creates {id} for {body}");
            books.effects.push((key.to_owned(), Object { id, status }));
        }
        let status = *books.answers.entry(key.to_owned()).or_insert(status);
        if matches!(fault, Some(Fault::LoseReply)) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok((status, books.object_of(key).filter(|_| status.is_success())))
    }

    /// Searches for what a request with this key has created. If your provider cannot search
    /// by key, also send the key as a reference in the body, and search for that.
    pub(crate) async fn find(&self, key: &str) -> io::Result<Option<Object>> {
        let mut books = self.0.lock().await;
        if books.next_fault("/search").is_some() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(books.object_of(key))
    }

    /// Returns the ids of all effects, in their order.
    #[cfg(test)]
    pub(crate) async fn effects(&self) -> Vec<String> {
        let books = self.0.lock().await;
        books.effects.iter().map(|(_, it)| it.id.clone()).collect()
    }
}
