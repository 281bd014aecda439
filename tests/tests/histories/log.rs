//! What has happened in a history, in words.

use std::{
    fmt::{Display, Write as _},
    sync::OnceLock,
};

use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) struct Log {
    began: Instant,
    text: Mutex<String>,
    violation: OnceLock<&'static str>,
}

impl Log {
    pub(crate) fn new() -> Self {
        Self {
            began: Instant::now(),
            text: Mutex::default(),
            violation: OnceLock::new(),
        }
    }

    pub(crate) fn write(&self, line: impl Display) {
        let time = self.began.elapsed();
        let seconds = time.as_secs();
        writeln!(
            self.text.lock(),
            "day {:2} {:02}:{:02}:{:02}.{:03}  {line}",
            seconds / 86_400,
            seconds / 3600 % 24,
            seconds / 60 % 60,
            seconds % 60,
            time.subsec_millis(),
        )
        .unwrap();
    }

    /// Notes a broken promise. A panic would not do, because the library catches those of a
    /// workflow.
    pub(crate) fn report(&self, violation: &'static str) {
        if self.violation.set(violation).is_ok() {
            self.write(format_args!("VIOLATION: {violation}"));
        }
    }

    /// Returns the first violation as an error.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        self.violation.get().copied().map_or(Ok(()), Err)
    }

    pub(crate) fn text(&self) -> String {
        self.text.lock().clone()
    }
}
