//! Makes a wait check now.

use super::registry::Registry;
use crate::{
    journal::{Journal, id},
    store::{self, Store},
};

impl Registry {
    /// See [`IdempotencyRuntime::wake`](crate::IdempotencyRuntime::wake).
    pub(crate) async fn wake(&self, store: &dyn Store, id: &str) -> store::Result<()> {
        let Some(key) = id::key_of(id) else {
            return Ok(());
        };
        match Journal::update(store, &key, Journal::wake).await? {
            Some(journal) if journal.waiting_step().is_some() => {
                self.continue_if_due(key, &journal);
            }
            Some(_) => {}
            None => tracing::debug!(id, "a wake-up has found no open workflow with its id"),
        }
        Ok(())
    }
}
