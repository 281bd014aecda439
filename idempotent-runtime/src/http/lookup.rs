//! Lets support staff find out what happened to a key, and decide an unknown outcome.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use axum::http::{HeaderValue, StatusCode, header};
use serde_json::Value;
use tokio::time::sleep;

use super::binding::{BINDING_STATUS, Binding};
use crate::{
    caller::Subject,
    error::{Error, ErrorKind},
    idempotency_key::parse_value,
    record::Record,
    runtime::IdempotencyRuntime,
    settings::MAX_RETENTION,
    storage_key::{Part, Scope, StorageKey, without_names},
    store::{Entry, Store},
};

/// To remove a record, it is overwritten with this short lifetime. Some stores cannot write a
/// lifetime of zero.
const AT_ONCE: Duration = Duration::from_millis(1);

/// What the store knows about a request. A time is `None` if the process has died before it could
/// store one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyState {
    /// A request with this key is running, or its process has died and its lease has not expired
    /// yet.
    Running,
    /// A request has succeeded with this status, at this time if it is known. A retry gets its
    /// response, or a 409 if the response was not stored, for example because it was too large.
    Succeeded(StatusCode, Option<SystemTime>),
    /// A request ended at this time, if it is known, and may have taken effect. A retry gets a 409
    /// until somebody [resolves](IdempotencyRuntime::resolve) it.
    OutcomeUnknown(Option<SystemTime>),
    /// The handler has begun its first [step](crate::IdempotencyContext::step) at this time, if it
    /// is known, and there is no response: the handler has failed, its response has expired, or it
    /// still runs in a transaction, which nobody else can see. The next run of the handler does not
    /// repeat the steps that have succeeded. If the outcome of a step is unknown,
    /// [resolve](IdempotencyRuntime::resolve) this step by its name.
    Unfinished(Option<SystemTime>),
}

/// The decision about a request, or one step of its handler, whose outcome was unknown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Resolution {
    /// The request has taken effect. A retry gets this status and this JSON.
    Succeeded(StatusCode, Value),
    /// The request has not taken effect. A retry runs the handler.
    Failed,
    /// The [step](crate::IdempotencyContext::step) with this name has taken effect. A retry gets
    /// this result for it, so write the JSON that the step would return. A wrong result can be
    /// replaced by another one.
    StepSucceeded(String, Value),
    /// The step with this name has not taken effect. A retry runs it again.
    StepFailed(String),
}

/// For support staff. `find`, `forget` and `resolve` have these arguments in common:
///
/// `caller` is the `Subject` of the request, or `None` with `Caller::shared()`. For
/// `subject = "stripe"` it is `Subject::new("stripe")`. The keys of callers without a `Subject`
/// cannot be looked up: these are the callers of `Caller::peer()` and `Caller::authorization()`.
///
/// `route` is the method with the route, such as `POST /orders/{id}`. If the handler has the option
/// `name`, it is the method with this name: `POST create-order`. A name that begins with `/` cannot
/// be looked up, because it counts as a route. With `Protocol::acp()`, keys belong to a path, so
/// write the path: `POST /orders/7`.
///
/// `key` is the key as the client has sent it, or the value of the option `key`: `"evt_1"` with
/// quotes if it is a `serde_json::Value`. The keys of `once` cannot be looked up.
impl IdempotencyRuntime {
    /// Says what happened to a key. `None` means that the key is free: no request has used it, the
    /// last request has failed, or its record has expired. A running handler with `transaction`
    /// cannot be seen either, before it commits.
    ///
    /// # Errors
    ///
    /// [`Configuration`](ErrorKind::Configuration): the route has no method, or the runtime has
    /// `scope_headers`, so that a key also depends on the headers of its request.
    /// [`Store`](ErrorKind::Store): the store cannot be used.
    pub async fn find(
        &self,
        caller: Option<&Subject>,
        route: &str,
        key: &str,
    ) -> Result<Option<KeyState>, Error> {
        let found = self.look_up(caller, route, key, None).await?;
        Ok(found.map(|(.., entry)| state(&entry)))
    }

    /// Removes the record of a key, so that the next request with this key runs. The results of
    /// steps stay, so the next run does not repeat them.
    ///
    /// Returns the state that the key had before. Only [`KeyState::Succeeded`] is removed. While a
    /// request is running, or if its outcome is unknown, nothing changes.
    ///
    /// # Errors
    ///
    /// The errors of [`find`](Self::find).
    pub async fn forget(
        &self,
        caller: Option<&Subject>,
        route: &str,
        key: &str,
    ) -> Result<Option<KeyState>, Error> {
        let found = self.look_up(caller, route, key, None).await?;
        let state = found.as_ref().map(|(.., entry)| state(entry));
        if let (Some((store, key, entry)), Some(KeyState::Succeeded(..))) = (found, state) {
            swap(store, &key, entry, AT_ONCE).await?;
        }
        Ok(state)
    }

    /// Decides an unknown outcome. Returns true if this has changed something, and false if there
    /// was nothing to decide. [`StepSucceeded`](Resolution::StepSucceeded) also replaces a result
    /// that is already stored.
    ///
    /// # Errors
    ///
    /// The errors of [`find`](Self::find).
    pub async fn resolve(
        &self,
        caller: Option<&Subject>,
        route: &str,
        key: &str,
        resolution: Resolution,
    ) -> Result<bool, Error> {
        let (step, has_failed, status, json) = match resolution {
            Resolution::Succeeded(status, json) => (None, false, status, json),
            Resolution::Failed => (None, true, StatusCode::OK, Value::Null),
            Resolution::StepSucceeded(name, json) => (Some(name), false, StatusCode::OK, json),
            Resolution::StepFailed(name) => (Some(name), true, StatusCode::OK, Value::Null),
        };
        let found = self.look_up(caller, route, key, step.as_deref()).await?;
        let Some((store, key, entry)) = found else {
            return Ok(false);
        };
        match state(&entry) {
            KeyState::OutcomeUnknown(_) => {}
            // The step has a result already, but somebody may have entered a wrong one. So the
            // result can be replaced.
            KeyState::Succeeded(..) if step.is_some() && !has_failed => {}
            _ => return Ok(false),
        }
        if let Entry::Claim(claim) = &entry
            && has_failed
        {
            let removed = store.remove(&key, claim.token).await?;
            return Ok(removed.is_some_and(|removed| removed.token() == claim.token));
        }
        let headers = [(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        )];
        let body = Some(json.to_string().into());
        let mut record = Record::new(*entry.fingerprint(), status, headers, body).ending_now();
        // A store cannot remove a record. So after a failure, a new record replaces the old one,
        // and expires after a millisecond. Until then the new record must not be replayed.
        record.is_unknown = has_failed;
        let record = Entry::Record {
            token: entry.token(),
            record: Arc::new(record),
        };
        swap(
            store,
            &key,
            record,
            if has_failed { AT_ONCE } else { MAX_RETENTION },
        )
        .await
    }

    /// Finds the entry of a request, or of a step of its handler.
    async fn look_up(
        &self,
        caller: Option<&Subject>,
        route: &str,
        key: &str,
        step: Option<&str>,
    ) -> Result<Option<(&dyn Store, StorageKey, Entry)>, Error> {
        let store = self.inner.engine.store();
        for request in self.storage_keys(caller, route, key)? {
            let binding = store.get(&Binding::storage_key(&request)).await?;
            if let Some(step) = step {
                let Some(binding) = binding else { continue };
                let key = Binding::of(&binding).step(step);
                return Ok(store.get(&key).await?.map(|entry| (store, key, entry)));
            }
            // The records of transactional handlers can be in another store.
            for other in &*self.inner.engine.stores {
                if let Some(entry) = other.get(&request).await? {
                    return Ok(Some((&**other, request, entry)));
                }
            }
            if let Some(binding) = binding {
                return Ok(Some((store, request, binding)));
            }
        }
        Ok(None)
    }

    /// All storage keys that this request may have. The right one depends on the options of the
    /// handler, so all are tried.
    fn storage_keys(
        &self,
        caller: Option<&Subject>,
        route: &str,
        key: &str,
    ) -> Result<[StorageKey; 4], Error> {
        let refuse = |reason| Err(Error::new(ErrorKind::Configuration, reason));
        let Some((method, place)) = route.split_once(' ') else {
            return refuse("a route needs a method, for example `POST /payments`");
        };
        if !self.inner.scope_headers.is_empty() {
            return refuse(
                "the key cannot be looked up: the runtime has `scope_headers`, so the key also depends on the headers of its request",
            );
        }
        let name = (!place.starts_with('/')).then_some(place);
        let argument = (Part::ArgumentKey, key.as_bytes());
        // `key` may be copied from a request header, where it has quotes.
        let header = parse_value(key.as_bytes()).unwrap_or_else(|_| key.as_bytes().into());
        let header = (Part::Key, &*header);
        // Most storage keys contain the route. Some contain the path instead, for example those of
        // a fallback handler, which has no route.
        let (route, path) = (Part::Route, Part::Path);
        let possible = [
            (header, route),
            (header, path),
            (argument, route),
            (argument, path),
        ];
        Ok(possible.map(|((key_part, key), place_part)| {
            let mut scope = Scope::new();
            scope.push(Part::Method, method.as_bytes());
            scope.push_key(key_part, key);
            scope.place(place_part, &without_names(place));
            if caller.is_none() {
                scope.caller(Part::Shared, &[]);
            }
            scope.digest(name, caller.map(Subject::as_str))
        }))
    }
}

async fn swap(
    store: &dyn Store,
    key: &StorageKey,
    new: Entry,
    lifetime: Duration,
) -> Result<bool, Error> {
    let is_swapped = store.swap(key, new, lifetime).await?;
    if lifetime == AT_ONCE {
        // Waits until the entry has expired. Redis can be two milliseconds late.
        sleep(AT_ONCE * 5).await;
    }
    Ok(is_swapped)
}

fn state(entry: &Entry) -> KeyState {
    match entry {
        Entry::Claim(claim) if claim.lease.is_zero() => KeyState::OutcomeUnknown(None),
        Entry::Claim(_) => KeyState::Running,
        Entry::Record { record, .. } => match record.status {
            _ if record.is_unknown => KeyState::OutcomeUnknown(record.time()),
            BINDING_STATUS => KeyState::Unfinished(record.time()),
            status => KeyState::Succeeded(status, record.time()),
        },
    }
}
