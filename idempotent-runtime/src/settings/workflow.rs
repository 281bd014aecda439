//! The settings of workflows.

use std::time::Duration;

use serde::{Deserialize, Deserializer};

use super::{HOUR, KIB, MIB, MILLISECOND, MINUTE, SECOND};

settings! {
    /// The settings of [workflows](crate::workflow::Workflow). Change them with
    /// [`Settings::workflows`](super::Settings::workflows).
    WorkflowSettings {
        /// How long one try of [`Steps::call`](crate::workflow::Steps::call) may take. After this
        /// time the call is cancelled, and its step is *in doubt*: the call may have taken effect,
        /// but no result is stored.
        ///
        /// The time includes recording the try in the store, so a slow store leaves less time for
        /// the call itself. The same timeout applies to each check of a
        /// [wait](crate::workflow::Steps::wait).
        ///
        /// If a running workflow finishes no step for this time plus one minute, the library
        /// cancels that attempt, and tries again later.
        call_timeout: Duration = 30 * SECOND, MILLISECOND..=HOUR;

        /// How long after `call_timeout` a call can still take effect at its provider.
        ///
        /// The library adds the two times, and uses the sum as a safety margin. An operator can
        /// decide the outcome of a call in doubt only once this margin has passed since its last
        /// try. The library also stops retrying a call when only this margin is left until the
        /// provider forgets the call's key.
        call_grace_period: Duration = MINUTE, MILLISECOND..=24 * HOUR;

        /// How many unfinished workflows one caller (the user or client that a key belongs to) may
        /// have. At the limit, the caller's requests for new workflows get a 429, so that one
        /// customer cannot occupy the background worker. Raise the limit if a single caller starts
        /// many workflows, as a merchant or the sender of a webhook does.
        ///
        /// Workflows that are waiting, or are parked for an operator, count as unfinished. The
        /// limit never rejects retries or requests without a workflow, and does not apply if all
        /// clients share one scope, as with `shared_scope`.
        ///
        /// Each replica enforces the limit by itself, so a burst of requests can reach the limit
        /// once on each replica, and again after a restart. For example, with six replicas and a
        /// limit of 100, a burst can leave 600 unfinished workflows.
        max_open_journals_per_caller: usize = 100, 1..=usize::MAX;

        /// How many steps a workflow may have. A workflow that needs more is *parked* before its
        /// next step: it stops until you raise this limit, and an operator resumes it.
        ///
        /// Each write of a step sends the whole journal (the workflow's saved progress) to the
        /// store, so the cost of a workflow grows with the square of its number of steps.
        max_journal_steps: usize = 64, 1..=10_000;

        /// The maximum size of a workflow's journal (its saved progress), in bytes. If a journal
        /// grows beyond this size, no result is lost, but the workflow is parked for an operator
        /// before its next step.
        ///
        /// The input of a workflow may use a quarter of this size. A request with a larger input
        /// gets a 413.
        max_journal_bytes: usize = 128 * KIB, KIB..=16 * MIB;

        /// The longest time that the background worker waits after a failed attempt of a workflow,
        /// before it tries again. The backoff starts at one second, and doubles with each failure.
        /// Jitter shortens each backoff by up to half.
        ///
        /// While a provider is down, each [wait](crate::workflow::Steps::wait) repeats its check at
        /// this interval. Raise the value if those checks would exceed the provider's rate limit.
        ///
        /// After a failed attempt, a client's retry normally continues the workflow at once. The
        /// retry has to wait for this backoff only after a failed check of a wait, or after ten
        /// failures in a row. However often a client retries, the backoff is at most about as long
        /// as the time since the last step ended.
        max_backoff: Duration = 5 * MINUTE, MILLISECOND..=24 * HOUR;

        /// How many workflows of each registered type the background worker of this replica runs at
        /// the same time. Each type has its own limit, so a workflow whose provider hangs does not
        /// hold up the other types.
        ///
        /// A value of 0 turns the worker off. At least one replica must run a worker. Otherwise a
        /// workflow continues only when its client retries.
        ///
        /// Whatever the value, the transaction steps that the worker runs use at most half of the
        /// pool's connections in total.
        worker_concurrency: usize = 64, 0..=10_000;

        /// How often the background worker polls the store for workflows that are due to continue.
        /// For each registered workflow, a poll costs one query in a database, or 64 commands in
        /// Redis. After a backlog, or after the first failures of a workflow, the worker polls up to
        /// 20 times as often for a moment.
        ///
        /// Two checks of a [wait](crate::workflow::Steps::wait) are normally at least 5 seconds
        /// apart. A value below 5 seconds lowers that minimum to the same value. A value above 5
        /// seconds delays the checks that follow a wake-up.
        worker_interval: Duration = 5 * SECOND, MILLISECOND..=HOUR;
    }
}

impl WorkflowSettings {
    /// How long a call can take effect after it began.
    pub(crate) fn call_margin(&self) -> Duration {
        self.call_timeout + self.call_grace_period
    }

    pub(crate) fn has_worker(&self) -> bool {
        self.worker_concurrency > 0
    }
}
