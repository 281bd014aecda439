//! What an operator reads and decides through a replica.

use axum::http::StatusCode;
use futures_util::future::BoxFuture;
use idempotent_runtime::{
    ErrorKind, Subject,
    operator::{
        ClosedJournal, Decision, JournalFilter, KeyState, OpenJournal, ParkReason, RecordedStep,
        StepOutcome, WorkflowStatus,
    },
    store::StorageKey,
};
use serde_json::json;

use super::{CUSTOMER, ROUTE, Replica};
use crate::{by_key::ByKey as _, wait::eventually};

/// One order of [`CUSTOMER`].
impl Replica {
    /// The id for the operator API.
    pub fn id<'a>(&'a self, order: &'a str) -> BoxFuture<'a, StorageKey> {
        Box::pin(async move {
            let customer = Subject::new(CUSTOMER);
            let id = self.runtime.operator().id_of(Some(&customer), ROUTE, order);
            id.await.unwrap().expect("an entry for the order")
        })
    }

    /// The state of the idempotency key.
    pub async fn state(&self, order: &str) -> Option<KeyState> {
        let customer = Subject::new(CUSTOMER);
        let state = self.runtime.find_key(Some(&customer), ROUTE, order);
        state.await.unwrap()
    }

    /// The open journal.
    pub fn journal<'a>(&'a self, order: &'a str) -> BoxFuture<'a, OpenJournal> {
        Box::pin(async move {
            let journal = self.runtime.operator().journal(self.id(order).await).await;
            journal.unwrap().expect("an open journal")
        })
    }

    /// The journal with this id, if it is closed.
    pub async fn closed_journal(&self, id: StorageKey) -> Option<ClosedJournal> {
        self.runtime.operator().closed_journal(id).await.unwrap()
    }

    /// The status of the open workflow.
    pub async fn status(&self, order: &str) -> WorkflowStatus {
        self.journal(order).await.workflow.expect("a workflow")
    }

    /// Waits until the order has a final response, and returns its status. Sends no request.
    pub async fn finished(&self, order: &str) -> u16 {
        self.finished_id(self.id(order).await).await
    }

    /// Like [`finished`](Self::finished), for the journal with this id.
    pub async fn finished_id(&self, id: StorageKey) -> u16 {
        let status = async || match self.runtime.operator().find(id).await.unwrap() {
            Some(KeyState::Finished { status, .. }) => Some(status.as_u16()),
            _ => None,
        };
        let what = format!("the order {id} has finished");
        eventually(&what, async || status().await.is_some()).await;
        status().await.unwrap()
    }

    /// Waits until the order is parked.
    pub async fn parked(&self, order: &str) -> ParkReason {
        let reason = async || self.status(order).await.parked;
        let what = format!("the order {order} is parked");
        eventually(&what, async || reason().await.is_some()).await;
        reason().await.unwrap()
    }

    /// Waits until the last error of the order contains this text, and returns all of it.
    pub async fn failed_with(&self, order: &str, part: &str) -> String {
        let error = async || self.status(order).await.last_error.unwrap_or_default();
        let what = format!("the last error of {order} contains `{part}`");
        eventually(&what, async || error().await.contains(part)).await;
        error().await
    }

    /// Waits until the journal has a version.
    pub async fn decidable(&self, order: &str) -> OpenJournal {
        let has_version = async || self.journal(order).await.version.is_some();
        eventually("the journal has a version", has_version).await;
        self.journal(order).await
    }

    /// Waits until the journal can be decided, and decides.
    pub async fn decide(&self, order: &str, decision: Decision) {
        let journal = self.decidable(order).await;
        self.try_decide(&journal, decision).await.unwrap();
    }

    /// Decides the journal with the version that it had when it was read.
    pub fn try_decide(
        &self,
        journal: &OpenJournal,
        decision: Decision,
    ) -> BoxFuture<'_, Result<(), ErrorKind>> {
        let (id, version) = (journal.id, journal.version.unwrap());
        Box::pin(async move {
            let decided = self.runtime.operator().decide(id, version, decision);
            decided.await.map_err(|error| error.kind())
        })
    }
}

/// The list of open journals.
impl Replica {
    /// The first page of the list.
    pub async fn journals(&self) -> Vec<OpenJournal> {
        self.list(JournalFilter::new()).await
    }

    /// Asserts that the list has exactly one journal, and returns it.
    pub async fn only_journal(&self) -> OpenJournal {
        let [journal] = self.journals().await.try_into().expect("one open journal");
        journal
    }

    /// The status of the [only journal](Self::only_journal).
    pub async fn only_status(&self) -> WorkflowStatus {
        self.only_journal().await.workflow.expect("a workflow")
    }

    /// The steps of the [only journal](Self::only_journal), as [`describe`] writes them.
    pub async fn steps(&self) -> String {
        describe(&self.only_journal().await.steps)
    }

    /// The references of the matching journals, sorted.
    pub async fn references(&self, filter: JournalFilter) -> String {
        let journals = self.list(filter).await;
        let references = journals.into_iter().map(|open| open.label.reference);
        let mut references: Vec<_> = references.map(Option::unwrap).collect();
        references.sort();
        references.join(" ")
    }

    fn list(&self, filter: JournalFilter) -> BoxFuture<'_, Vec<OpenJournal>> {
        Box::pin(async move {
            let page = self.runtime.operator().journals(&filter).await;
            page.unwrap().journals
        })
    }
}

/// For example `charge: 5, ship: skipped, refund: in doubt`.
pub fn describe(steps: &[RecordedStep]) -> String {
    let steps = steps.iter().map(|step| match &step.outcome {
        StepOutcome::Result(result) => format!("{}: {result}", step.name),
        StepOutcome::Skipped => format!("{}: skipped", step.name),
        _ => format!("{}: in doubt", step.name),
    });
    steps.collect::<Vec<_>>().join(", ")
}

/// The decision to close a journal with a 410.
pub fn close() -> Decision {
    Decision::close(StatusCode::GONE, json!("cancelled"))
}
