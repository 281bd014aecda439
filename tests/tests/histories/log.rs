//! What has happened in a history, in words.

use std::fmt::{Display, Write as _};

use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) struct Log {
    began: Instant,
    text: Mutex<String>,
}

impl Log {
    pub(crate) fn new() -> Self {
        Self {
            began: Instant::now(),
            text: Mutex::default(),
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

    pub(crate) fn text(&self) -> String {
        self.text.lock().clone()
    }
}
