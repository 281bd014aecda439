//! Stands in for the workflows of a runtime if the feature `workflow` is off.

#![expect(
    clippy::unused_self,
    reason = "the methods are the same as with the feature"
)]

use crate::engine::Engine;

/// Has no workflows, runs no worker, and counts no journals.
#[derive(Default)]
pub(crate) struct Registry {}

impl Registry {
    pub(super) fn is_empty(&self) -> bool {
        true
    }

    pub(super) fn start_worker(&self, _: &Engine) {}

    pub(super) fn stop_worker(&self) {}
}

impl super::Runtime {
    #[cfg(feature = "_sql")]
    pub(crate) fn starter(&self) -> Option<std::sync::Arc<dyn crate::transaction::Starter>> {
        None
    }

    #[cfg(feature = "testing")]
    pub(crate) fn hold_worker(&self, _: &tokio_util::sync::CancellationToken) {}
}
