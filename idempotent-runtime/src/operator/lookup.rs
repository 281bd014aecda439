//! Finds out what happened to a key, and forgets finished requests.

use std::time::Duration;

use super::{
    OperatorHandle,
    open_journal::OpenJournal,
    require_written,
    snapshot::{KeyState, state},
};
use crate::{
    error::Error,
    journal::{ClosedContent, Journal},
    key::StorageKey,
    store::{Entry, Swap, journals_of},
};

impl OperatorHandle<'_> {
    /// Returns the state of the request with this id, or `None` if nothing is stored for it.
    ///
    /// **`None` does not show that the request had no effect.** Its record may have expired, or it
    /// may have failed after an effect. On SQLite, a request in a transaction is seen before its
    /// commit only by the runtime that runs it.
    ///
    /// # Errors
    ///
    /// [`Store`](crate::ErrorKind::Store): a store cannot be used, or the entry cannot be read. If the
    /// runtime has a separate store for transactions, and one of the stores has the request, you
    /// get its state even while the other store is down.
    pub async fn find(self, id: StorageKey) -> Result<Option<KeyState>, Error> {
        let snapshot = self.snapshot(id).await;
        match snapshot.state()? {
            Some(state) => Ok(Some(state)),
            None => snapshot.require_complete().map(|_| None),
        }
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
    /// [`Store`](crate::ErrorKind::Store): a store cannot be used, or the entry cannot be read.
    pub async fn journal(self, id: StorageKey) -> Result<Option<OpenJournal>, Error> {
        let snapshot = self.read_stores(id).await;
        match snapshot.journal()? {
            Some(journal) => Ok(Some(journal)),
            None => snapshot.require_complete().map(|_| None),
        }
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
    /// - [`Conflict`](crate::ErrorKind::Conflict): the record was replaced at the same time.
    /// - [`Store`](crate::ErrorKind::Store): a store cannot be used, or has no journals.
    pub async fn forget(self, id: StorageKey) -> Result<Option<KeyState>, Error> {
        let snapshot = self.snapshot(id).await.require_complete()?;
        let uncommitted = snapshot.is_uncommitted.then_some(KeyState::Running);
        for (store, entry) in snapshot.entries {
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
        Ok(uncommitted)
    }
}
