//! A process that kills itself at a line of its own log.

use std::{
    fmt::{Debug, Write},
    thread,
    time::Duration,
};

use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};
use tracing::{
    Event,
    field::{Field, Visit},
    subscriber,
};

use crate::log::ForEachEvent;

/// When a process kills itself with `SIGKILL`. No destructor runs, and nothing more is sent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Kill {
    /// The message of the log line.
    pub at: String,
    /// The time between the line and the kill. With zero, nothing happens after the line.
    pub after: Duration,
}

impl Kill {
    /// Waits for the log line in the background. This process cannot have another log.
    ///
    /// # Panics
    ///
    /// The process has a log already.
    pub fn install(self) {
        let subscriber = ForEachEvent(move |event: &Event<'_>| self.kill_at(event));
        subscriber::set_global_default(subscriber).expect("the process has no log yet");
    }

    fn kill_at(&self, event: &Event<'_>) {
        let mut message = Message::default();
        event.record(&mut message);
        if message.0 != self.at {
            return;
        }
        if self.after.is_zero() {
            kill();
        }
        let after = self.after;
        thread::spawn(move || {
            thread::sleep(after);
            kill();
        });
    }
}

fn kill() {
    kill_process(getpid(), Signal::KILL).expect("a process may kill itself");
}

/// The message of a log line, without its fields.
#[derive(Default)]
struct Message(String);

impl Visit for Message {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            write!(self.0, "{value:?}").expect("a string can grow");
        }
    }
}
