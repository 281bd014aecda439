//! Tells periodic tasks when the service is idle. They then send no command to the store, so that
//! a serverless database can sleep.

use super::Engine;

/// What one periodic task knows about the requests of an engine.
#[derive(Default)]
pub(crate) struct Activity {
    /// The number of requests at the last check. `None` if the engine was working then, and before
    /// the first check.
    idle_after: Option<u64>,
}

impl Activity {
    /// True if no request has begun, run or ended since the last check. The first check is false.
    pub(crate) fn has_stayed_idle(&mut self, engine: &Engine) -> bool {
        let requests = engine.background.lock().requests;
        // In the order in which a request passes through them, so that none is missed.
        let is_working = engine.has_worker
            || !engine.flights.is_empty()
            || !engine.runs.is_empty()
            || !engine.retry_queue.tasks.is_empty();
        let before = self.idle_after;
        self.idle_after = (!is_working).then_some(requests);
        before.is_some() && before == self.idle_after
    }
}
