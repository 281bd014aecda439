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
    /// The service acts, and the client times out.
    LoseReply,
}

/// A charge, a shipment or a refund that a search has found.
pub(crate) struct Found {
    pub(crate) id: String,
    /// A real provider also lists the charges and refunds that are pending or have failed.
    pub(crate) has_succeeded: bool,
}

#[derive(Clone, Default)]
pub(crate) struct FakeApi(Arc<Mutex<Books>>);

#[derive(Default)]
struct Books {
    faults: HashMap<String, VecDeque<Fault>>,
    /// The stored status of each key.
    answers: HashMap<String, StatusCode>,
    /// The key and the id of each charge, shipment and refund.
    effects: Vec<(String, String)>,
}

impl Books {
    fn next_fault(&mut self, path: &str) -> Option<Fault> {
        self.faults.get_mut(path)?.pop_front()
    }

    fn id_of(&self, key: &str) -> Option<String> {
        let effect = self.effects.iter().find(|(known, _)| known == key);
        effect.map(|(_, id)| id.clone())
    }
}

impl FakeApi {
    /// Gives each of the next requests to `path` one of these faults.
    pub(crate) async fn set_faults(&self, path: &str, faults: impl IntoIterator<Item = Fault>) {
        let faults = faults.into_iter().collect();
        self.0.lock().await.faults.insert(path.to_owned(), faults);
    }

    /// A POST with the header `Idempotency-Key`. Returns the status, and the id of what it created.
    pub(crate) async fn post(
        &self,
        path: &str,
        key: &str,
        body: &Value,
    ) -> io::Result<(StatusCode, String)> {
        let mut books = self.0.lock().await;
        let fault = books.next_fault(path);
        let (status, has_effect) = match fault {
            Some(Fault::RefuseConnection) => return Err(io::ErrorKind::ConnectionRefused.into()),
            Some(Fault::Reject(status)) => return Ok((status, String::new())),
            Some(Fault::Store(status)) => (status, false),
            Some(Fault::StoreAfterEffect(status)) => (status, true),
            Some(Fault::LoseReply) | None => (StatusCode::CREATED, true),
        };
        if has_effect && !books.answers.contains_key(key) {
            let id = format!("{path}/{}", books.effects.len() + 1);
            println!("  service: creates {id} for {body}");
            books.effects.push((key.to_owned(), id));
        }
        let status = *books.answers.entry(key.to_owned()).or_insert(status);
        if matches!(fault, Some(Fault::LoseReply)) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok((status, books.id_of(key).unwrap_or_default()))
    }

    /// Searches for what a request with this key has created. If your provider cannot search
    /// by key, also send the key as a reference in the body, and search for that.
    pub(crate) async fn find(&self, key: &str) -> io::Result<Option<Found>> {
        let mut books = self.0.lock().await;
        if books.next_fault("/search").is_some() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let has_succeeded = books.answers.get(key) != Some(&StatusCode::ACCEPTED);
        Ok(books.id_of(key).map(|id| Found { id, has_succeeded }))
    }

    /// Returns the ids of all effects, in their order.
    #[cfg(test)]
    pub(crate) async fn effects(&self) -> Vec<String> {
        let books = self.0.lock().await;
        books.effects.iter().map(|(_, id)| id.clone()).collect()
    }
}
