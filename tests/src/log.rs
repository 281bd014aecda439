//! The log, for tests that read it.

use std::{
    fmt::{Debug, Write},
    sync::{Arc, LazyLock},
};

use parking_lot::Mutex;
use tracing::{
    Dispatch, Event, Metadata, Subscriber,
    field::{Field, Visit},
    span::{Attributes, Id, Record},
    subscriber::{self, DefaultGuard},
};

/// A text from outside that tries to begin a line of its own in the log.
pub const FORGED: &str = "tea\r\nINFO an operator has decided a journal\u{2028}";

/// The log lines of this thread since [`begin`](Self::begin). Each has the form
/// `LEVEL message field=value`.
#[derive(Debug, Clone, Default)]
pub struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    /// Collects the lines of this thread until the guard is dropped.
    #[must_use]
    pub fn begin() -> (Self, DefaultGuard) {
        LazyLock::force(&SECOND);
        let log = Self::default();
        let guard = subscriber::set_default(log.subscriber());
        (log, guard)
    }

    fn subscriber(&self) -> impl Subscriber + Send + Sync + 'static {
        let lines = Arc::clone(&self.0);
        ForEachEvent(move |event: &Event<'_>| {
            let mut line = Line(event.metadata().level().to_string());
            event.record(&mut line);
            lines.lock().push(line.0);
        })
    }

    /// The lines that contain this text.
    #[must_use]
    pub fn with(&self, part: &str) -> Vec<String> {
        let lines = self.0.lock();
        let found = lines.iter().filter(|line| line.contains(part));
        found.cloned().collect()
    }

    /// Asserts that the log has [`FORGED`] in a line with this text, and only with its line breaks
    /// escaped.
    ///
    /// # Panics
    ///
    /// There is no such line, or any line has a line break.
    #[track_caller]
    pub fn assert_not_forged(&self, part: &str) {
        for line_break in ["\r", "\n", "\u{2028}"] {
            assert_eq!(self.with(line_break), [""; 0]);
        }
        let escaped = FORGED.escape_default().to_string();
        let lines = self.with(part);
        let is_logged = lines.iter().any(|line| line.contains(&escaped));
        assert!(is_logged, "{lines:?}");
    }
}

/// A second subscriber. With a single one, `tracing` asks only the first thread that reaches a log
/// statement whether the statement is enabled, and keeps the answer for all threads. That thread
/// may belong to a test without a log.
static SECOND: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Log::default().subscriber()));

struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let written = if field.name() == "message" {
            write!(self.0, " {value:?}")
        } else {
            write!(self.0, " {}={value:?}", field.name())
        };
        written.expect("a string can grow");
    }
}

/// Calls a function for each event of the log. Spans are ignored.
pub(crate) struct ForEachEvent<F>(pub(crate) F);

impl<F: Fn(&Event<'_>) + 'static> Subscriber for ForEachEvent<F> {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn event(&self, event: &Event<'_>) {
        (self.0)(event);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
