//! What the shop adds for workflows that wait, are woken, or are started by a job.

use std::time::Duration;

use idempotent_runtime::{
    Error, Settings,
    operator::{OpenJournal, OperatorHandle},
    store::StorageKey,
    testing::{Fault, Operation},
};
use tokio::time::sleep;

use super::{
    Replica, Shop,
    checkout::Checkout,
    pending::{EXPIRY, checkout},
};
use crate::{
    provider::{Plan, order},
    service::LEASE,
    wait::eventually,
};

/// One second.
pub const SECOND: Duration = Duration::from_secs(1);
/// One minute.
pub const MINUTE: Duration = Duration::from_mins(1);
/// One hour.
pub const HOUR: Duration = Duration::from_hours(1);
/// The default `worker_interval`.
pub const WORKER_INTERVAL: Duration = Duration::from_secs(5);

impl Shop {
    /// The shop runs [`checkout`]. No lease or timeout ends because the machine is busy.
    pub fn waiting(&self) -> Self {
        self.with_script(async |attempt| checkout(attempt, EXPIRY).await)
            .with_settings(|settings| settings.lease(10 * MINUTE).store_timeout(20 * SECOND))
            .with_settings(|settings| settings.workflows(|it| it.call_timeout(2 * MINUTE)))
    }

    /// A shop for a test with a paused clock. Its workflows have the default settings.
    pub fn paused() -> Self {
        Self::leased().with_defaults()
    }

    /// Like [`waiting`](Self::waiting), with the default settings and a short lease.
    pub fn with_defaults(&self) -> Self {
        self.waiting()
            .with_settings(|_| Settings::default().lease(LEASE))
    }

    /// A worker looks for due journals when it starts, and then not within a test. So only `wake`
    /// and `start` make it run an attempt.
    pub fn without_polling(&self) -> Self {
        self.with_settings(|settings| {
            settings.workflows(|workflows| workflows.worker_interval(HOUR))
        })
    }

    /// The number of checks of all waits.
    pub fn checks(&self) -> usize {
        self.provider.calls("check")
    }

    /// The next check reads the payment, and returns its answer when the gate opens.
    pub fn hold_next_check(&self) {
        self.provider.next("check", Plan::WaitAtGate);
    }
}

impl Replica {
    /// Sends a request whose workflow begins to wait. Returns the id of the workflow.
    pub async fn begin(&self, order: &str) -> String {
        assert_eq!(self.pay(order).await, "202 unfinished");
        self.workflow_id(order).await
    }

    /// What `Steps::id` returns in the request for this order.
    pub async fn workflow_id(&self, order: &str) -> String {
        format!("request:{}", self.id(order).await)
    }

    /// Wakes the workflow with this id.
    pub async fn wake(&self, id: &str) {
        self.runtime.wake(id).await.unwrap();
    }

    /// Wakes the workflow of the request for this order.
    pub async fn webhook(&self, order: &str) {
        self.wake(&self.workflow_id(order).await).await;
    }

    /// Makes the wait of this order check, in a retry after a wake-up. The wait must go on.
    pub async fn check_again(&self, order: &str) {
        self.webhook(order).await;
        self.begin(order).await;
    }

    /// Starts a checkout. The number of the order is also the id.
    pub async fn try_start(&self, number: &str) -> Result<(), Error> {
        let order = order(number);
        self.runtime.start(number, Checkout { order }).await
    }

    /// Like [`try_start`](Self::try_start), but must succeed.
    pub async fn start(&self, number: &str) {
        self.try_start(number).await.unwrap();
    }

    /// The open journal of the workflow with this id.
    pub async fn journal_of(&self, id: &str) -> OpenJournal {
        let journal = self.runtime.operator().journal(key_of(id)).await;
        journal.unwrap().expect("an open journal")
    }

    /// Waits until the workflow with this id has ended, and returns the status of its response.
    pub async fn ended(&self, id: &str) -> u16 {
        self.finished_id(key_of(id)).await
    }

    /// Waits until no attempt holds a lease. A slow store may get the end of an attempt only after
    /// the client has its response.
    pub async fn idle(&self, order: &str) {
        let is_idle = async || !self.journal(order).await.is_running;
        eventually("no attempt holds a lease", is_idle).await;
    }

    /// The time from now until the worker may continue the order. It is zero if the order is due.
    pub async fn due_in(&self, order: &str) -> Duration {
        let journal = self.journal(order).await;
        let due = journal.workflow.unwrap().next_attempt.expect("a due time");
        let now = journal.opened_at + journal.age;
        due.duration_since(now).unwrap_or_default()
    }

    /// The running attempt of this replica cannot renew its lease, until [`Self::reconnect`].
    pub async fn let_lease_end(&self, order: &str, observer: &Self) {
        self.link.always(Operation::Renew, Fault::Fail);
        observer.idle(order).await;
    }

    /// Removes all faults, and waits until the circuit breaker lets commands through.
    pub async fn reconnect(&self) {
        self.link.heal();
        let works = async || self.runtime.wake("unknown").await.is_ok();
        eventually("the store works", works).await;
    }

    /// The number of commands that this replica has sent to the store.
    pub fn commands(&self) -> usize {
        let operations = Operation::ALL.iter();
        operations.map(|&operation| self.link.seen(operation)).sum()
    }
}

/// The id that the operator API has for the workflow with this id.
pub fn key_of(id: &str) -> StorageKey {
    OperatorHandle::id_of_workflow(id).unwrap()
}

/// With a paused clock, returns when all tasks are idle.
pub async fn settle() {
    sleep(Duration::from_millis(1)).await;
}
