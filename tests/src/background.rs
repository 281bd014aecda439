//! What background tasks report, for tests on a Tokio runtime with one thread.

use std::time::Duration;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use tokio::time;

use crate::log::Log;

/// The metrics and the log of a test.
#[derive(Debug)]
pub struct Reports {
    recorder: PrometheusRecorder,
    log: Log,
}

impl Reports {
    /// Runs a test, and collects what its thread reports.
    pub async fn of(test: impl AsyncFnOnce(&Self)) {
        let (log, _logging) = Log::begin();
        let recorder = PrometheusBuilder::new().build_recorder();
        let reports = Self { recorder, log };
        let _recording = metrics::set_default_local_recorder(&reports.recorder);
        test(&reports).await;
    }

    /// The value of a metric. `series` has its labels, but not the prefix of all names.
    #[must_use]
    pub fn value(&self, series: &str) -> Option<u64> {
        let prefix = format!("idempotency_{series} ");
        let text = self.recorder.handle().render();
        let value = text.lines().find_map(|line| line.strip_prefix(&prefix))?;
        value.parse().ok()
    }

    /// The number of failed attempts of a task. `None` if its counter is not registered.
    #[must_use]
    pub fn errors(&self, task: &str) -> Option<u64> {
        self.value(&format!("background_errors{{task=\"{task}\"}}"))
    }

    /// The warnings of a task.
    #[must_use]
    pub fn warnings(&self, task: &str) -> Vec<String> {
        let mut lines = self.log.with(&format!("task=\"{task}\""));
        lines.retain(|line| line.starts_with("WARN"));
        lines
    }
}

/// Lets a little more than a minute pass at once. A test with a server cannot pause the clock for
/// longer, because each command would time out.
pub async fn skip_a_minute() {
    // New tasks start their timers first.
    time::sleep(Duration::from_millis(10)).await;
    time::pause();
    time::advance(Duration::from_secs(61)).await;
    time::resume();
}
