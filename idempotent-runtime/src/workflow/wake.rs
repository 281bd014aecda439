//! Makes a wait check now.

use super::{id, journal::Journal, registry::Registry};
use crate::store::{self, Store};

impl Registry {
    /// See [`IdempotencyRuntime::wake`](crate::IdempotencyRuntime::wake).
    pub(crate) async fn wake(&self, store: &dyn Store, id: &str) -> store::Result<()> {
        let Some(key) = id::key_of(id) else {
            return Ok(());
        };
        let is_waiting = |journal: &Journal| journal.waiting_step().is_some();
        let wake = |journal: &mut Journal| is_waiting(journal) && journal.wake();
        match Journal::update(store, &key, wake).await? {
            Some(journal) if is_waiting(&journal) => self.continue_if_due(key, &journal),
            Some(_) => {}
            None => tracing::debug!(id, "a wake-up has found no open workflow with its id"),
        }
        Ok(())
    }
}
