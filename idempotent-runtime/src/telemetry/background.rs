//! Reports the failures of work that no request waits for.

use std::{panic::AssertUnwindSafe, time::Duration};

use axum::BoxError;
use futures_util::FutureExt as _;
use parking_lot::Mutex;

use super::metrics;
use crate::{
    clock::{self, Instant},
    error::{OneLine, panic_message, with_sources},
};

/// The same failure is logged again after this time.
const LOG_INTERVAL: Duration = Duration::from_mins(10);
/// A task logs at most this many different failures within `LOG_INTERVAL`.
const MAX_LOGGED_FAILURES: usize = 5;

/// Counts each failed attempt of a task, and logs the reasons without flooding the log.
#[derive(Debug)]
pub(crate) struct BackgroundTask {
    /// The label `task` of the metric and of the log lines.
    name: &'static str,
    logged: Mutex<Vec<(String, Instant)>>,
}

impl BackgroundTask {
    pub(crate) fn new(name: &'static str) -> Self {
        drop(metrics::background_errors(name));
        Self {
            name,
            logged: Mutex::default(),
        }
    }

    /// Returns `None` if `work` fails or panics. The log then has `consequence` and the reason.
    pub(crate) async fn attempt<T>(
        &self,
        consequence: &str,
        work: impl Future<Output = Result<T, impl Into<BoxError>>>,
    ) -> Option<T> {
        let reason = match AssertUnwindSafe(work).catch_unwind().await {
            Ok(Ok(value)) => return Some(value),
            Ok(Err(error)) => with_sources(&*error.into()),
            Err(panic) => format!("a panic: {}", panic_message(&*panic)),
        };
        self.report(format!("{consequence}: {reason}"));
        None
    }

    fn report(&self, line: String) {
        metrics::background_errors(self.name).increment(1);
        let mut logged = self.logged.lock();
        logged.retain(|(_, time)| time.elapsed() < LOG_INTERVAL);
        if logged.len() < MAX_LOGGED_FAILURES && logged.iter().all(|(other, _)| *other != line) {
            tracing::warn!(task = self.name, "{}", OneLine(&line));
            logged.push((line, clock::now()));
        }
    }
}
