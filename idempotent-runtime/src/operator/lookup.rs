//! Finds out what happened to a key, and forgets finished requests.

use std::time::{Duration, SystemTime};

use axum::http::StatusCode;

use super::{
    OperatorHandle,
    open_journal::{OpenJournal, open_journal},
    require_written,
    unknown_outcome::unknown_outcome,
};
use crate::{
    error::{Error, ErrorKind},
    journal::{ClosedContent, Journal, id::key_of},
    key::{Part, Scope, StorageKey, Subject, parse_value, without_names},
    once,
    store::{Entry, Swap, journals_of, namespace_of},
};

/// What the store knows about a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyState {
    /// A request with this key is running, or its process has died and its lease has not expired
    /// yet. On Redis, if the process died while a large response was queued for writing, this state
    /// lasts for the whole retention.
    Running,
    /// The request has a final response. A retry gets it, or a 409 if its body was not stored.
    #[non_exhaustive]
    Finished {
        /// The status of the response.
        status: StatusCode,
        /// When the request has ended.
        at: SystemTime,
    },
    /// The request has an open [journal](OperatorHandle::journal), and its workflow has not
    /// ended.
    Unfinished,
    /// The request may have taken effect. A retry gets a 409 until an operator
    /// [decides](OperatorHandle::decide).
    OutcomeUnknown,
}

impl OperatorHandle<'_> {
    /// Returns the state of the request with this id. `None` means that its key is free: no request
    /// has used the key, the last request has failed, or its record has expired. You also get
    /// `None` while a handler with the `transaction` option is running and has not committed yet.
    ///
    /// # Errors
    ///
    /// [`Store`](ErrorKind::Store): a store cannot be used, or the entry cannot be read.
    pub async fn find(self, id: StorageKey) -> Result<Option<KeyState>, Error> {
        let entries = self.entries(id).await?;
        entries
            .iter()
            .find_map(|(_, entry)| state(entry).transpose())
            .transpose()
    }

    /// Reads the open journal with this id. Returns `None` if the request has finished, or has had
    /// no effect.
    ///
    /// This also finds a request without a workflow whose outcome is unknown, although no list
    /// shows such a request. The possible causes are `Verdict::OutcomeUnknown`, a timeout inside an
    /// `IdempotencyLayer`, a prepared record that was not committed, and a handler that has sent
    /// `COMMIT` itself.
    ///
    /// The label of such a request is empty. If its handler has sent `COMMIT`, the real times are
    /// not known, so its timestamps show when you called this method.
    ///
    /// # Errors
    ///
    /// [`Store`](ErrorKind::Store): a store cannot be used, or the entry cannot be read.
    pub async fn journal(self, id: StorageKey) -> Result<Option<OpenJournal>, Error> {
        let margin = self.runtime.settings.workflows.call_margin();
        for (store, entry) in self.entries(id).await? {
            let open = open_journal(&entry)?;
            let open = open.map(|journal| OpenJournal::new(namespace_of(store), id, &journal));
            if let Some(mut found) = open.or_else(|| unknown_outcome(id, &entry, margin)) {
                found.is_read_only = store.journals().is_none();
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Removes the record of a finished request, so that the next request with this key runs again.
    /// All its steps run again too, with new provider keys. The id of a workflow from
    /// [`start`](crate::IdempotencyRuntime::start) becomes free in the same way.
    ///
    /// Returns the state that the key had before. Unless this is [`KeyState::Finished`], nothing
    /// changes.
    ///
    /// # Errors
    ///
    /// - [`Conflict`](ErrorKind::Conflict): the record was replaced at the same time.
    /// - [`Store`](ErrorKind::Store): a store cannot be used, or has no journals.
    pub async fn forget(self, id: StorageKey) -> Result<Option<KeyState>, Error> {
        for (store, entry) in self.entries(id).await? {
            let Some(state) = state(&entry)? else {
                continue;
            };
            if let (KeyState::Finished { .. }, Entry::Record { record, .. }) = (state, &entry) {
                let closed = record
                    .journal
                    .as_deref()
                    .map(ClosedContent::read)
                    .transpose()?;
                let swap = if closed.is_some() {
                    // With the old provider keys, the next request would ship on the old charge.
                    let mut empty = Journal::new(record.fingerprint);
                    empty.randomize_salt();
                    empty.replace(store, &id, entry.version()).await?
                } else {
                    journals_of(store)?
                        .swap(&id, entry.version(), None, Duration::ZERO)
                        .await?
                };
                // If the key is free, the reply to the deletion was lost, or the record has just
                // expired.
                if swap != (Swap::Rejected { stored: None }) {
                    require_written(id, &swap)?;
                }
                let reference = closed.and_then(|closed| closed.label.reference);
                tracing::info!(
                    key = %id,
                    reference,
                    "an operator has removed a record, so its request can run again"
                );
            }
            return Ok(Some(state));
        }
        Ok(None)
    }

    /// Returns the id of a request, or `None` if nothing is stored for its key.
    ///
    /// * `caller` is the `Subject` of the request, or `None` with `Caller::shared()` or the option
    ///   `shared_scope`. For `subject = "stripe"` it is `Subject::new("stripe")`. The callers of
    ///   `Caller::peer()` and `Caller::authorization()` have no `Subject`: take their ids from the
    ///   log.
    /// * `route` is the method with the route, such as `POST /orders/{id}`. If the handler has the
    ///   option `name`, it is the method with this name: `POST create-order`. A name that begins
    ///   with `/` cannot be looked up, because it counts as a route. With `Protocol::acp()`, keys
    ///   belong to a path, so write the path: `POST /orders/7`. For a call of
    ///   [`handle_rpc`](crate::IdempotencyRuntime::handle_rpc), write `RPC` and its name: `RPC Pay`.
    /// * `key` is the key as the client has sent it, or the value of the `key` option. If that
    ///   value is a `serde_json::Value`, include its quotes: `"evt_1"`. For the keys of `once`, use
    ///   [`id_of_once`](Self::id_of_once).
    ///
    /// # Errors
    ///
    /// - [`Configuration`](ErrorKind::Configuration): the route has no method, or the runtime has
    ///   `scope_headers`, so that a key also depends on the headers of its request.
    /// - [`Store`](ErrorKind::Store): a store cannot be used.
    pub async fn id_of(
        self,
        caller: Option<&Subject>,
        route: &str,
        key: &str,
    ) -> Result<Option<StorageKey>, Error> {
        for id in self.storage_keys(caller, route, key)? {
            if !self.entries(id).await?.is_empty() {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    /// Returns the id of the work that [`once`](crate::IdempotencyRuntime::once) runs under
    /// this key.
    #[must_use]
    pub fn id_of_once(key: &str) -> StorageKey {
        once::storage_key(key)
    }

    /// Returns the id of the workflow that has this [`Steps::id`](crate::workflow::Steps::id),
    /// whether it is open, closed or unknown. Returns `None` if no workflow can have such an id.
    #[must_use]
    pub fn id_of_workflow(workflow_id: &str) -> Option<StorageKey> {
        key_of(workflow_id)
    }

    /// All storage keys that this request may have. The right one depends on the options of the
    /// handler, so all are tried.
    fn storage_keys(
        self,
        caller: Option<&Subject>,
        route: &str,
        key: &str,
    ) -> Result<[StorageKey; 2], Error> {
        let reject = |reason| Err(Error::new(ErrorKind::Configuration, reason));
        let Some((method, place)) = route.split_once(' ') else {
            return reject("a route needs a method, for example `POST /payments`");
        };
        if !self.runtime.scope_headers.is_empty() {
            return reject(
                "the key cannot be looked up: the runtime has `scope_headers`, so the key also \
                 depends on the headers of its request. Use the id from a log line or from \
                 `journals`",
            );
        }
        let name = (!place.starts_with('/')).then_some(place);
        let argument = (Part::ArgumentKey, key.as_bytes());
        // `key` may be copied from a request header, where it has quotes.
        let header = parse_value(key.as_bytes()).unwrap_or_else(|_| key.as_bytes().into());
        let header = (Part::Key, &*header);
        Ok([header, argument].map(|(key_part, key)| {
            let mut scope = Scope::new();
            scope.push(Part::Method, method.as_bytes());
            scope.push_key(key_part, key);
            scope.place(&without_names(place));
            match caller {
                Some(subject) => scope.set_subject(subject.as_str()),
                None => scope.set_shared(),
            }
            scope.digest(name)
        }))
    }
}

/// `None` for an empty journal that nobody uses.
fn state(entry: &Entry) -> Result<Option<KeyState>, Error> {
    Ok(match entry {
        Entry::Claim(claim) if claim.lease.is_zero() => Some(KeyState::OutcomeUnknown),
        Entry::Claim(_) => Some(KeyState::Running),
        Entry::Journal(stored) => match Journal::read(stored)? {
            journal if journal.lease_left().is_some() => Some(KeyState::Running),
            journal if journal.needs_decision() => Some(KeyState::OutcomeUnknown),
            journal => journal.is_open().then_some(KeyState::Unfinished),
        },
        Entry::Record { record, .. } => Some(match record.response() {
            Some(response) => KeyState::Finished {
                status: response.status,
                at: record.time(),
            },
            None => KeyState::OutcomeUnknown,
        }),
    })
}
