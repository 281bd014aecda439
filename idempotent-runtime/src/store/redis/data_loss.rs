//! Knows whether the server is set up to lose what it stores. Such a server gets no new work, but the
//! work that has begun continues, because stopping it would repeat or strand that work.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use redis::InfoDict;

use crate::{
    clock::{self, Instant},
    error::StoreError,
};

/// An operator can change the settings of a running server. So while new work arrives, they are read
/// again at this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The same while new work is rejected, so that a fix takes effect soon.
const REJECTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const EVICTION: &str = "Redis deletes claims and records when its memory is full, so retries would \
    run again: set `maxmemory-policy noeviction`. If a second run does no harm, connect with \
    `RedisOptions::new().allow_eviction()` instead";

const NO_APPEND_ONLY_FILE: &str = "no new workflow can begin, because Redis has no append-only \
    file, and a crash would lose a workflow that has already charged: set `appendonly yes` and \
    `appendfsync always`, or use `PostgresStore`. If the server is durable in another way, connect \
    with `RedisOptions::new().assume_durable()`";

/// The settings that the application has declared to be acceptable.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct AcceptedLoss {
    pub(super) eviction: bool,
    pub(super) missing_append_only_file: bool,
}

/// How a server can lose data. A field is false if the server does not tell.
#[derive(Clone, Copy, Default)]
pub(super) struct Risks {
    evicts: bool,
    lacks_append_only_file: bool,
}

impl Risks {
    /// Reads the replies of one or several masters to `INFO`.
    pub(super) fn of(masters: &[InfoDict]) -> Self {
        let evicts = |info: &InfoDict| {
            let has_limit = info.get::<u64>("maxmemory").is_some_and(|bytes| bytes > 0);
            let policy = info.get::<String>("maxmemory_policy");
            has_limit && policy.is_some_and(|policy| policy != "noeviction")
        };
        let lacks_file = |info: &InfoDict| info.get::<u8>("aof_enabled") == Some(0);
        Self {
            evicts: masters.iter().any(evicts),
            lacks_append_only_file: masters.iter().any(lacks_file),
        }
    }
}

/// The work that a write would begin.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NewWork {
    Request,
    Workflow,
}

/// The [`Risks`] of the current server.
pub(super) struct DataLoss {
    accepted: AcceptedLoss,
    last_check: Mutex<LastCheck>,
    has_warned_of_workflows: AtomicBool,
}

struct LastCheck {
    risks: Risks,
    began: Instant,
}

impl DataLoss {
    pub(super) fn new(accepted: AcceptedLoss) -> Self {
        Self {
            accepted,
            last_check: Mutex::new(LastCheck {
                risks: Risks::default(),
                began: clock::now(),
            }),
            has_warned_of_workflows: AtomicBool::new(false),
        }
    }

    /// Without `risks`, the server has not replied, so its last known settings stay in effect.
    pub(super) fn update(&self, risks: Option<Risks>) {
        if let Some(risks) = risks {
            let began = clock::now();
            *self.last_check.lock() = LastCheck { risks, began };
        }
    }

    /// Fails if the server could lose `work`.
    pub(super) fn check(&self, work: NewWork) -> Result<(), StoreError> {
        let risks = self.last_check.lock().risks;
        let reason = if risks.evicts && !self.accepted.eviction {
            EVICTION
        } else if work == NewWork::Workflow
            && risks.lacks_append_only_file
            && !self.accepted.missing_append_only_file
        {
            NO_APPEND_ONLY_FILE
        } else {
            return Ok(());
        };
        // A busy store is not down, so no handler fails open.
        Err(StoreError::busy(reason))
    }

    /// True if the settings must be read again. Of concurrent callers, only one gets `true`.
    pub(super) fn begin_check_if_due(&self, is_rejecting: bool) -> bool {
        let interval = if is_rejecting {
            REJECTION_CHECK_INTERVAL
        } else {
            CHECK_INTERVAL
        };
        let now = clock::now();
        let mut last_check = self.last_check.lock();
        let is_due = now >= last_check.began + interval;
        if is_due {
            last_check.began = now;
        }
        is_due
    }

    /// Tells the operator once, and before the first customer finds out. Only a service with
    /// workflows calls this, and a store usually connects before these are registered.
    pub(super) fn warn_if_workflows_are_rejected(&self) {
        if let Err(error) = self.check(NewWork::Workflow)
            && !self.has_warned_of_workflows.swap(true, Relaxed)
        {
            tracing::warn!("{error}");
        }
    }
}
