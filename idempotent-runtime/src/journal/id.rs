//! The id by which an application names a workflow, and its storage key.

use crate::key::{Part, Scope, StorageKey};

/// The storage key of the request follows.
const REQUEST_PREFIX: &str = "request:";
const MAX_ID_BYTES: usize = 255;

/// Returns the id of the workflow that a request has begun.
pub(crate) fn of_request(key: StorageKey) -> String {
    format!("{REQUEST_PREFIX}{key}")
}

/// Returns `None` if no workflow can have this id.
pub(crate) fn key_of(id: &str) -> Option<StorageKey> {
    match id.strip_prefix(REQUEST_PREFIX) {
        Some(key) => key.parse().ok(),
        None => key_of_started(id).ok(),
    }
}

/// Returns the key of an id that the application has chosen, or says what is wrong with the id.
pub(crate) fn key_of_started(id: &str) -> Result<StorageKey, String> {
    if !(1..=MAX_ID_BYTES).contains(&id.len()) {
        return Err(format!(
            "its id has {} bytes: use 1 to {MAX_ID_BYTES}",
            id.len()
        ));
    }
    if id.contains(char::is_control) {
        return Err(format!("its id {id:?} has a control character: remove it"));
    }
    if id.starts_with(REQUEST_PREFIX) {
        return Err(format!(
            "its id {id:?} begins with `{REQUEST_PREFIX}`, as the ids of requests do: use another \
             prefix"
        ));
    }
    let mut scope = Scope::new();
    scope.push_key(Part::WorkflowId, id.as_bytes());
    Ok(scope.digest(None))
}
