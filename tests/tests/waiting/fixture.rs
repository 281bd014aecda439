//! What these tests add to the shop.

use std::time::Duration;

use idempotent_runtime::{
    Error, Settings, Started,
    operator::{KeyState, OpenJournal, OperatorHandle},
    store::StorageKey,
    testing::{Fault, Operation},
};
use idempotent_tests::{service::LEASE, wait::eventually};
use tokio::time::sleep;

use crate::{
    checkout::Checkout,
    payment::{PATIENCE, checkout, order},
    provider::Plan,
    shop::{Replica, Shop},
};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MINUTE: Duration = Duration::from_mins(1);
pub(crate) const HOUR: Duration = Duration::from_hours(1);
/// The default `worker_interval`.
pub(crate) const WORKER_INTERVAL: Duration = Duration::from_secs(5);

impl Shop {
    /// The shop runs [`checkout`]. No lease or timeout ends because the machine is busy.
    pub(crate) fn waiting(&self) -> Self {
        self.with_program(|attempt| checkout(attempt, PATIENCE))
            .with_settings(|settings| settings.lease(10 * MINUTE).store_timeout(20 * SECOND))
            .with_settings(|settings| settings.workflows(|it| it.call_timeout(2 * MINUTE)))
    }

    /// A shop for a test with a paused clock. Its workflows have the default settings.
    pub(crate) fn paused() -> Self {
        Self::leased().with_defaults()
    }

    pub(crate) fn with_defaults(&self) -> Self {
        self.waiting()
            .with_settings(|_| Settings::default().lease(LEASE))
    }

    /// A worker looks for due journals when it starts, and then not within a test. So only `wake`
    /// and `start` make it run an attempt.
    pub(crate) fn without_polling(&self) -> Self {
        self.with_settings(|settings| {
            settings.workflows(|workflows| workflows.worker_interval(HOUR))
        })
    }

    pub(crate) fn checks(&self) -> usize {
        self.provider.calls("check")
    }

    /// The next check reads the payment, and returns its answer when the gate opens.
    pub(crate) fn hold_next_check(&self) {
        self.provider.next("check", Plan::WaitAtGate);
    }
}

impl Replica {
    /// Sends a request whose workflow begins to wait. Returns the id of the workflow.
    pub(crate) async fn begin(&self, order: &str) -> String {
        assert_eq!(self.pay(order).await, "202");
        self.workflow_id(order).await
    }

    /// What `Steps::id` returns in the request for this order.
    pub(crate) async fn workflow_id(&self, order: &str) -> String {
        format!("request:{}", self.id(order).await)
    }

    pub(crate) async fn wake(&self, id: &str) {
        self.runtime.wake(id).await.unwrap();
    }

    /// Starts a checkout. The number of the order is also the id.
    pub(crate) async fn try_start(&self, number: &str) -> Result<Started, Error> {
        let order = order(number);
        self.runtime.start(number, Checkout { order }).await
    }

    pub(crate) async fn start(&self, number: &str) -> Started {
        self.try_start(number).await.unwrap()
    }

    /// The open journal of the workflow with this id.
    pub(crate) async fn journal_of(&self, id: &str) -> OpenJournal {
        let journal = self.runtime.operator().journal(key_of(id)).await;
        journal.unwrap().expect("an open journal")
    }

    /// Waits until the workflow with this id has ended, and returns the status of its response.
    pub(crate) async fn ended(&self, id: &str) -> u16 {
        let status = async || match self.runtime.operator().find(key_of(id)).await.unwrap() {
            Some(KeyState::Finished { status, .. }) => Some(status.as_u16()),
            _ => None,
        };
        let what = format!("the workflow {id} has ended");
        eventually(&what, async || status().await.is_some()).await;
        status().await.unwrap()
    }

    /// Waits until no attempt holds a lease. A slow store may get the end of an attempt only after
    /// the client has its response.
    pub(crate) async fn idle(&self, order: &str) {
        let is_idle = async || !self.journal(order).await.is_running;
        eventually("no attempt holds a lease", is_idle).await;
    }

    /// The time from now until the worker may continue the order. It is zero if the order is due.
    pub(crate) async fn due_in(&self, order: &str) -> Duration {
        let journal = self.journal(order).await;
        let due = journal.workflow.unwrap().next_attempt.expect("a due time");
        let now = journal.opened_at + journal.age;
        due.duration_since(now).unwrap_or_default()
    }

    /// The running attempt of this replica cannot renew its lease, until [`Self::reconnect`].
    pub(crate) async fn let_lease_end(&self, order: &str, observer: &Self) {
        self.link.always(Operation::Renew, Fault::Fail);
        observer.idle(order).await;
    }

    /// Removes all faults, and waits until the circuit breaker lets commands through.
    pub(crate) async fn reconnect(&self) {
        self.link.heal();
        let works = async || self.runtime.wake("unknown").await.is_ok();
        eventually("the store works", works).await;
    }

    /// The number of commands that this replica has sent to the store.
    pub(crate) fn commands(&self) -> usize {
        let operations = Operation::ALL.iter();
        operations.map(|&operation| self.link.seen(operation)).sum()
    }
}

pub(crate) fn key_of(id: &str) -> StorageKey {
    OperatorHandle::id_of_workflow(id).unwrap()
}

/// With a paused clock, returns when all tasks are idle.
pub(crate) async fn settle() {
    sleep(Duration::from_millis(1)).await;
}
