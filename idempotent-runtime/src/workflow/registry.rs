//! The workflows of a runtime by their names, and what their attempts share.

use std::{
    any::{TypeId, type_name},
    collections::{BTreeMap, HashSet},
    ops::RangeInclusive,
    panic::catch_unwind,
    sync::Arc,
    time::Duration,
};

use axum::{
    BoxError,
    response::{IntoResponse, Response},
};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    sync::{Mutex as AsyncMutex, Notify, mpsc},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;

use super::{Steps, Workflow, json::read_input, limit::JournalLimit};
use crate::{
    journal::{Journal, StoredWorkflow},
    key::StorageKey,
};

const MAX_NAME_LENGTH: usize = 64;
/// Further journals wait for the next pass of the worker, which then comes early.
const MAX_DUE_KEYS: usize = 1024;

#[derive(Default)]
pub(crate) struct Registry {
    pub(super) workflows: Vec<Registered>,
    /// By the name of the workflow.
    pub(crate) rates: BTreeMap<&'static str, Rate>,
    pub(super) limit: JournalLimit,
    /// Stops the worker.
    pub(super) shutdown: CancellationToken,
    pub(super) worker_task: Mutex<Option<JoinHandle<()>>>,
    /// The connections of the pool that the worker may use for transaction steps.
    #[cfg(feature = "_sql")]
    pub(super) worker_connections: std::sync::OnceLock<tokio::sync::Semaphore>,
    /// The worker begins no attempt until this is cancelled. Only `assert_atomic` sets it.
    #[cfg(feature = "testing")]
    pub(crate) worker_hold: Mutex<Option<CancellationToken>>,
    /// Only a crash test has one.
    pub(crate) observer: Option<Observer>,
}

pub(super) struct Registered {
    pub(super) name: &'static str,
    type_id: TypeId,
    type_name: &'static str,
    pub(super) runner: Box<dyn Runner>,
    pub(super) started: DueKeys,
    /// Separate from `started`, so that a paid order does not wait behind the backlog of a job.
    pub(super) woken: DueKeys,
    /// Is notified if more journals are likely to be due soon, which only a pass can find.
    pub(super) more_work: Notify,
    /// The calls for which the log has said how to end them.
    pub(super) advised_steps: Mutex<HashSet<String>>,
}

/// See [`RuntimeBuilder::worker_rate`](crate::RuntimeBuilder::worker_rate).
#[derive(Clone, Copy)]
pub(crate) struct Rate {
    pub(crate) attempts: u32,
    pub(crate) period: Duration,
}

impl Rate {
    const INTERVALS: RangeInclusive<Duration> = Duration::from_micros(10)..=Duration::from_hours(1);

    /// The time between two attempts.
    pub(super) fn interval(self) -> Duration {
        (self.period.checked_div(self.attempts)).unwrap_or(Duration::MAX)
    }
}

/// Journals that this process has made due.
pub(super) struct DueKeys {
    sender: mpsc::Sender<StorageKey>,
    /// The running worker holds the lock.
    pub(super) receiver: AsyncMutex<mpsc::Receiver<StorageKey>>,
}

impl DueKeys {
    fn new() -> Self {
        let (sender, receiver) = mpsc::channel(MAX_DUE_KEYS);
        Self {
            sender,
            receiver: AsyncMutex::new(receiver),
        }
    }

    fn push(&self, key: StorageKey, more_work: &Notify) {
        if self.sender.try_send(key).is_err() {
            more_work.notify_one();
        }
    }
}

/// Gets the name of a step, and the point that it has reached.
type Observer = Box<dyn Fn(&str, Point<'_>) + Send + Sync>;

/// A point at which a crash test interrupts a step.
#[derive(Clone, Copy)]
pub(crate) enum Point<'a> {
    /// The first call is not stored yet.
    BeforeJournal,
    /// A wait is not stored yet.
    BeforeWait,
    /// Also before each check of a wait.
    BeforeEffect,
    /// A check has returned `None`. The end of the attempt stores this.
    NotYet,
    /// The step has this result, which is not stored yet.
    AfterEffect(
        #[cfg_attr(
            not(feature = "testing"),
            expect(dead_code, reason = "only a crash test reads it")
        )]
        &'a str,
    ),
    ResultStored,
    /// A value was read for a stored journal, and is not stored yet.
    ValueRead,
    /// The workflow has returned its response after this step. The journal is not closed yet.
    Returned,
}

/// A workflow without its type.
pub(super) trait Runner: Send + Sync {
    fn check_input(&self, input: &str) -> Result<(), String>;

    /// Fails if the input cannot be read.
    fn run<'a>(
        &'a self,
        input: &str,
        steps: &'a mut Steps,
    ) -> Result<BoxFuture<'a, Result<Response, BoxError>>, String>;
}

struct WithState<W: Workflow>(Arc<W::State>);

impl<W: Workflow> Runner for WithState<W> {
    fn check_input(&self, input: &str) -> Result<(), String> {
        catch_unwind(|| read_input::<W>(input).map(drop))
            .unwrap_or_else(|_| Err("a panic in its `Deserialize`".to_owned()))
    }

    fn run<'a>(
        &'a self,
        input: &str,
        steps: &'a mut Steps,
    ) -> Result<BoxFuture<'a, Result<Response, BoxError>>, String> {
        let workflow: W = read_input(input)?;
        Ok(Box::pin(async move {
            Ok(workflow.run(&self.0, steps).await?.into_response())
        }))
    }
}

impl Registry {
    pub(crate) fn add<W: Workflow>(&mut self, state: Arc<W::State>) {
        self.workflows.push(Registered {
            name: W::NAME,
            type_id: TypeId::of::<W>(),
            type_name: type_name::<W>(),
            runner: Box::new(WithState::<W>(state)),
            started: DueKeys::new(),
            woken: DueKeys::new(),
            more_work: Notify::new(),
            advised_steps: Mutex::default(),
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.workflows.is_empty()
    }

    /// Fails with the reason and its cure if this runtime cannot run a `W`.
    pub(crate) fn require<W: Workflow>(&self) -> Result<(), String> {
        self.require_type(W::NAME, TypeId::of::<W>(), type_name::<W>())
    }

    pub(super) fn require_type(
        &self,
        name: &str,
        type_id: TypeId,
        type_name: &str,
    ) -> Result<(), String> {
        match self.find(name) {
            Some(found) if found.type_id == type_id => Ok(()),
            _ => Err(format!(
                "the workflow is not registered: add `.workflow::<{type_name}>(state)` to the \
                 builder of the runtime"
            )),
        }
    }

    /// Lets the worker of this process begin a new workflow now, and not only with its next pass.
    pub(super) fn continue_started(&self, name: &str, key: StorageKey) {
        if let Some(workflow) = self.find(name) {
            workflow.started.push(key, &workflow.more_work);
        }
    }

    /// The same for a `journal` that was woken.
    pub(super) fn continue_if_due(&self, key: StorageKey, journal: &Journal) {
        let stored = journal.content.workflow.as_ref();
        if let Some(workflow) = stored.and_then(|stored| self.find(&stored.name))
            && journal.is_due()
        {
            workflow.woken.push(key, &workflow.more_work);
        }
    }

    /// Makes the next pass of the worker come early.
    pub(super) fn expect_more_work(&self, name: &str) {
        if let Some(workflow) = self.find(name) {
            workflow.more_work.notify_one();
        }
    }

    #[cfg(feature = "testing")]
    pub(super) async fn wait_for_end_of_hold(&self) {
        let hold = self.worker_hold.lock().clone();
        if let Some(hold) = hold {
            hold.cancelled().await;
        }
    }

    pub(super) fn rate_of(&self, name: &str) -> Option<Rate> {
        self.rates.get(name).copied()
    }

    pub(super) fn find(&self, name: &str) -> Option<&Registered> {
        self.workflows.iter().find(|workflow| workflow.name == name)
    }

    /// Fails with the reason and its cure if this replica cannot continue the workflow.
    pub(super) fn check(&self, stored: &StoredWorkflow) -> Result<&Registered, String> {
        let Some(workflow) = self.find(&stored.name) else {
            return Err(
                "this version of the service does not run its workflow: keep the registration \
                 until all its journals have ended"
                    .to_owned(),
            );
        };
        workflow
            .runner
            .check_input(&stored.input)
            .map_err(|reason| {
                format!(
                    "this version of the service cannot read its input, because of {reason}: keep \
                     running a version that can"
                )
            })?;
        Ok(workflow)
    }

    /// Returns an error message for each name that is malformed or used twice, and for each
    /// invalid rate.
    pub(crate) fn problems(&self) -> Vec<String> {
        let is_allowed =
            |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
        let mut problems = Vec::new();
        for (
            index,
            Registered {
                name, type_name, ..
            },
        ) in self.workflows.iter().enumerate()
        {
            if !(1..=MAX_NAME_LENGTH).contains(&name.len()) || !name.bytes().all(is_allowed) {
                problems.push(format!(
                    "the workflow `{type_name}` has the name {name:?}: use 1 to {MAX_NAME_LENGTH} \
                     ASCII letters, digits, `.`, `_` or `-`"
                ));
            }
            if let Some(earlier) = self
                .workflows
                .iter()
                .take(index)
                .find(|other| other.name == *name)
            {
                problems.push(format!(
                    "the workflows `{}` and `{type_name}` both have the name `{name}`: register \
                     each workflow once, with a `NAME` of its own",
                    earlier.type_name
                ));
            }
        }
        for (name, rate) in &self.rates {
            if self.find(name).is_none() {
                problems.push(format!(
                    "the workflow `{name}` has a `worker_rate`, but is not registered: add it with \
                     `workflow`"
                ));
            }
            if !Rate::INTERVALS.contains(&rate.interval()) {
                problems.push(format!(
                    "the `worker_rate` of `{name}` is {} attempts in {:?}: use a rate between one \
                     an hour and 100,000 a second",
                    rate.attempts, rate.period
                ));
            }
        }
        problems
    }
}
