//! Runs the open workflows of a runtime to their end.

use std::time::Duration;

use axum::BoxError;
use tokio::time::sleep;

use crate::{
    journal::Journal,
    key::StorageKey,
    operator::{JournalFilter, OpenJournal, StepOutcome},
    runtime::{IdempotencyRuntime, Runtime},
    store::Entry,
    workflow::Takeover,
};

/// In each round, every open workflow gets one attempt.
const MAX_ROUNDS: usize = 20;
const MAX_REPORTED_WORKFLOWS: usize = 10;
const RUNNING_ATTEMPT_INTERVAL: Duration = Duration::from_millis(5);

/// Returns when every workflow in the store of `runtime` has ended, so that a test can assert its
/// effects. That includes the workflows that these workflows start.
///
/// This waits for running attempts, and makes further attempts itself. It ignores backoffs and rates, and
/// lets each wait check at once, so it needs neither a worker nor special settings. If a workflow
/// waits for a fake provider, let that provider answer before you call this.
///
/// It sees the whole namespace of the store, so give each test a store of its own.
///
/// ```
/// # use idempotent_runtime::{
/// #     BoxError, Caller, IdempotencyRuntime, MemoryStore,
/// #     workflow::{CallSafety, Steps, Workflow},
/// # };
/// # use std::{convert::Infallible, sync::{Arc, Mutex}};
/// # #[derive(serde::Serialize, serde::Deserialize)]
/// # struct SendReceipt { order: i64 }
/// # impl Workflow for SendReceipt {
/// #     const NAME: &str = "receipt";
/// #     type State = Arc<Mutex<Vec<i64>>>;
/// #     type Response = ();
/// #     async fn run(self, mails: &Self::State, steps: &mut Steps) -> Result<(), BoxError> {
/// #         let send = async |_| Ok::<_, Infallible>(mails.lock().unwrap().push(self.order));
/// #         Ok(steps.call("mail", &self.order, CallSafety::SafeToRepeat, send).await?)
/// #     }
/// # }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), BoxError> {
/// # let mails = Arc::new(Mutex::new(Vec::new()));
/// # let runtime = IdempotencyRuntime::builder(Caller::shared())
/// #     .store(MemoryStore::new())
/// #     .workflow::<SendReceipt>(Arc::clone(&mails))
/// #     .build()?;
/// runtime.start("order-7", SendReceipt { order: 7 }).await?;
/// idempotent_runtime::testing::finish_workflows(&runtime).await;
/// assert_eq!(*mails.lock().unwrap(), [7]);
/// # Ok(())
/// # }
/// ```
///
/// # Panics
///
/// If a workflow is still open after 20 rounds of attempts, because it keeps failing or waiting, or
/// is parked or paused. The message names the workflow and its last error. This also panics if the
/// store fails, or if `runtime` cannot run a stored workflow.
#[expect(clippy::panic, reason = "this is an assertion")]
pub async fn finish_workflows(runtime: &IdempotencyRuntime) {
    if let Err(reason) = finish_all(runtime).await {
        panic!("the workflows have not ended: {reason:#}");
    }
}

async fn finish_all(runtime: &IdempotencyRuntime) -> Result<(), BoxError> {
    let mut open = open_journals(runtime).await?;
    for _ in 0..MAX_ROUNDS {
        if open.is_empty() {
            break;
        }
        for journal in open {
            attempt_now(&runtime.inner, journal.id).await?;
        }
        open = open_journals(runtime).await?;
    }
    if open.is_empty() {
        return Ok(());
    }
    let lines: Vec<_> = open
        .iter()
        .take(MAX_REPORTED_WORKFLOWS)
        .map(describe)
        .collect();
    Err(format!("{} still open\n{}", open.len(), lines.join("\n")).into())
}

async fn open_journals(runtime: &IdempotencyRuntime) -> Result<Vec<OpenJournal>, BoxError> {
    let (mut open, mut filter) = (Vec::new(), JournalFilter::new());
    loop {
        let page = runtime.operator().journals(&filter).await?;
        open.extend(page.journals);
        let Some(next) = page.next else {
            return Ok(open);
        };
        filter = filter.after(next);
    }
}

/// Waits for a running attempt, ends the backoff, and makes the next attempt.
async fn attempt_now(runtime: &Runtime, key: StorageKey) -> Result<(), BoxError> {
    let store = runtime.engine.store();
    let end_backoff = |journal: &mut Journal| {
        let is_idle = journal.lease_left().is_none();
        let has_backoff = is_idle && journal.due_at().is_some() && !journal.is_due();
        if has_backoff {
            journal.end_backoff();
        }
        has_backoff
    };
    while let Some(journal) = Journal::update(store, &key, end_backoff).await?
        && journal.lease_left().is_some()
    {
        sleep(RUNNING_ATTEMPT_INTERVAL).await;
    }
    if let Some(Entry::Journal(stored)) = store.get(&key).await?
        && let Some(takeover) =
            Takeover::if_due(&runtime.engine, &runtime.workflows, key, stored).await?
    {
        takeover.run().await;
    }
    Ok(())
}

fn describe(journal: &OpenJournal) -> String {
    let Some(workflow) = &journal.workflow else {
        return format!("- {} has no workflow", journal.id);
    };
    let reason = match (&workflow.last_error, journal.steps.last()) {
        _ if workflow.is_paused => "it is paused".to_owned(),
        (Some(error), _) => error.clone(),
        (None, Some(step)) if step.outcome == StepOutcome::Waiting => {
            format!("the wait `{}` has no result yet", step.name)
        }
        (None, _) => "it makes no attempt, perhaps because the runtime is drained".to_owned(),
    };
    format!("- `{}`: {reason}", workflow.name)
}
