//! The progress of one run of a handler through its journal.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::{engine::Request, store::journal::Step};

/// Shared by [`Steps`](super::Steps) and the code that runs the handler.
pub(crate) struct Attempt {
    pub(super) progress: Mutex<Progress>,
    observer: Option<Observer>,
}

#[derive(Default)]
pub(super) struct Progress {
    /// `None` before the handler has begun, and after it has returned.
    pub(super) request: Option<Arc<Request>>,
    /// The number of steps that have returned `Ok`.
    pub(super) position: usize,
    /// The values that were read before the first effect.
    pub(super) early_values: Vec<Step>,
    /// The step that is running, has failed or was dropped. No other step may begin.
    pub(super) unfinished: Option<Step>,
    pub(super) reference: Option<String>,
    /// True after [`Steps::finish`](super::Steps::finish).
    pub(super) is_finished: bool,
    pub(super) has_panicked: bool,
}

/// The state of the steps when the handler returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Neither this attempt nor an earlier one has reached a step.
    NoSteps,
    /// The last step has failed, the handler has panicked, or a recorded step was not reached. No
    /// response is final.
    Incomplete,
    /// All steps have returned `Ok`.
    Complete,
    /// All steps have returned `Ok`, and the handler has declared its response final.
    Finished,
}

/// A callback for the events of each step. A crash test puts it into the extensions of a
/// request.
pub(crate) type Observer = Arc<dyn Fn(&str, StepEvent<'_>) + Send + Sync>;

#[derive(Clone, Copy)]
pub(crate) enum StepEvent<'a> {
    BeforeEffect,
    AfterEffect,
    ResultStored,
    Error(
        #[cfg_attr(
            not(feature = "testing"),
            expect(dead_code, reason = "only a crash test reads it")
        )]
        &'a super::StepError,
    ),
    /// The handler has returned before it reached this recorded step.
    NotReached,
    /// All steps have succeeded, but the response after this last one is not final.
    LeftOpen,
}

impl Attempt {
    pub(crate) fn new(observer: Option<Observer>) -> Self {
        Self {
            progress: Mutex::default(),
            observer,
        }
    }

    /// Lets steps run. `request` must hold the key, in a store with journals.
    pub(crate) fn begin(&self, request: Arc<Request>) {
        self.progress.lock().request = Some(request);
    }

    /// No step begins after this call, even if the handler has moved its `Steps` into a task.
    pub(crate) fn end(&self) -> Ending {
        let mut progress = self.progress.lock();
        let (Some(request), None) = (progress.request.take(), &progress.unfinished) else {
            return Ending::Incomplete;
        };
        if progress.has_panicked {
            return Ending::Incomplete;
        }
        if progress.position < request.recorded_steps() {
            let (journal, _) = request.journal_for_step();
            if let Some(step) = journal.content.steps.get(progress.position) {
                tracing::warn!(
                    key = %request.key,
                    handler = request.policy.handler,
                    step = step.name,
                    "a retry has returned before it reached a recorded step, so its response is not stored and the journal stays open: read what can change between attempts in `steps.value`"
                );
                self.notify(&step.name, StepEvent::NotReached);
            }
            return Ending::Incomplete;
        }
        match progress.position {
            _ if progress.is_finished => Ending::Finished,
            0 => Ending::NoSteps,
            _ => Ending::Complete,
        }
    }

    /// Call this if the response after [`Ending::Complete`] is not final.
    pub(crate) fn report_left_open(&self, request: &Request) {
        let (journal, _) = request.journal_for_step();
        if let Some(step) = journal.content.steps.last() {
            tracing::info!(
                key = %request.key,
                handler = request.policy.handler,
                step = step.name,
                "all steps have succeeded, but the response is not final, so the journal stays open: if the request is over, call `steps.finish()`"
            );
            self.notify(&step.name, StepEvent::LeftOpen);
        }
    }

    pub(super) fn notify(&self, step: &str, event: StepEvent<'_>) {
        if let Some(observer) = &self.observer {
            observer(step, event);
        }
    }
}
