//! What all replicas of a history share, and the facts by which its promises are checked.

use std::{sync::Arc, time::Duration};

use idempotent_runtime::{store::Token, testing::LeasedStore};
use idempotent_tests::{history::Log, random::Random, stored_form::StoredForm};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::process::Process;

pub(crate) const LEASE: Duration = Duration::from_secs(3);
pub(crate) const RETENTION: Duration = Duration::from_hours(1);
pub(crate) const MAX_RESPONSE_BYTES: usize = 100;

/// Each response of a handler has the number of its request in this header.
pub(crate) const REQUEST_HEADER: &str = "x-request";

pub(crate) struct World {
    pub(crate) log: Log,
    pub(crate) store: LeasedStore,
    pub(crate) form: StoredForm,
    pub(crate) facts: Mutex<Facts>,
    random: Mutex<Random>,
}

impl World {
    pub(crate) fn new(seed: u64, form: StoredForm) -> Arc<Self> {
        Arc::new(Self {
            log: Log::default(),
            store: LeasedStore::new(),
            form,
            facts: Mutex::default(),
            random: Mutex::new(Random::new(seed)),
        })
    }

    pub(crate) fn below(&self, count: usize) -> usize {
        self.random.lock().below(count)
    }

    pub(crate) fn percent(&self, percent: u64) -> bool {
        self.random.lock().percent(percent)
    }

    pub(crate) fn choose<T: Copy>(&self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    /// Chooses one of the `limits`, and then a number of milliseconds from 1 to this limit.
    pub(crate) fn time_up_to(&self, limits: &[u64]) -> Duration {
        let limit = self.choose(limits);
        Duration::from_millis(self.random.lock().between(1, limit))
    }
}

#[derive(Default)]
pub(crate) struct Facts {
    /// The index is the number of the request.
    pub(crate) requests: Vec<Request>,
    pub(crate) data_lost_at: Option<Instant>,
}

/// Requests that are equal in these fields belong to the same operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Operation {
    pub(crate) caller: &'static str,
    pub(crate) key: &'static str,
    pub(crate) method: &'static str,
    pub(crate) fails_open: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Payload {
    /// The end of the path, and the query.
    pub(crate) target: &'static str,
    pub(crate) body: &'static str,
}

/// A request that has reached a replica.
pub(crate) struct Request {
    pub(crate) number: usize,
    pub(crate) operation: Operation,
    pub(crate) payload: Payload,
    pub(crate) process: Arc<Process>,
    /// The setting `wait` of its replica.
    pub(crate) wait: Duration,
    pub(crate) sent_at: Instant,
    /// When the client got its response or disconnected.
    pub(crate) closed_at: Option<Instant>,
    /// Known once its first claim is sent.
    pub(crate) token: Option<Token>,
    /// When the store wrote or renewed its claim.
    pub(crate) claimed_at: Vec<Instant>,
    /// True if its replica found the claim of another request while this one was waiting.
    pub(crate) saw_other_claim: bool,
    pub(crate) run: Option<Run>,
    /// When its record first reached the store.
    pub(crate) recorded_at: Option<Instant>,
    /// True if the store has rejected its record, because a duplicate had stored one first.
    pub(crate) is_overtaken: bool,
}

#[derive(Clone, Copy)]
pub(crate) struct Run {
    pub(crate) is_guarded: bool,
    /// How the handler has ended or will end.
    pub(crate) ending: Ending,
    pub(crate) status: u16,
    pub(crate) ended_at: Option<Instant>,
}

impl Run {
    /// The body of the response, if this is the run of the request `number`.
    pub(crate) fn body(self, number: usize) -> String {
        let body = format!("order {number}");
        match self.ending {
            Ending::LargeResponse => body.repeat(MAX_RESPONSE_BYTES),
            _ => body,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Success,
    /// A success whose body is larger than `max_response_bytes`.
    LargeResponse,
    UnknownOutcome,
    Failure,
    Panic,
}

impl Request {
    pub(crate) fn is_running(&self) -> bool {
        self.run.is_some_and(|run| run.ended_at.is_none())
    }

    /// `None` until the handler has ended.
    pub(crate) fn ending(&self) -> Option<Ending> {
        let run = self.run?;
        run.ended_at.and(Some(run.ending))
    }

    /// True if the handler has ended, and no retry may run.
    pub(crate) fn has_effect(&self) -> bool {
        !matches!(self.ending(), None | Some(Ending::Failure | Ending::Panic))
    }
}
