//! Makes a wait check now.

use super::{
    id,
    journal::{Journal, MAX_CONFLICTS, too_many_conflicts},
    registry::Registry,
};
use crate::store::{self, Entry, Store, Swap};

impl Registry {
    /// See [`IdempotencyRuntime::wake`](crate::IdempotencyRuntime::wake).
    pub(crate) async fn wake(&self, store: &dyn Store, id: &str) -> store::Result<()> {
        let Some(key) = id::key_of(id) else {
            return Ok(());
        };
        let mut stored = store.get(&key).await?;
        for _ in 0..MAX_CONFLICTS {
            let Some(Entry::Journal(entry)) = &stored else {
                tracing::debug!(id, "a wake-up has found no open workflow with its id");
                return Ok(());
            };
            let mut journal = Journal::read(entry)?;
            if journal.waiting_step().is_none() {
                return Ok(());
            }
            let expected = journal.entry_version();
            if journal.wake()
                && let Swap::Rejected { stored: newer } =
                    journal.replace(store, &key, expected).await?
            {
                stored = newer;
                continue;
            }
            self.continue_if_due(key, &journal);
            return Ok(());
        }
        Err(too_many_conflicts())
    }
}
