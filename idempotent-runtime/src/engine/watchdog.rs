//! Keeps the timers of Tokio running while a handler blocks its thread.
//!
//! Only one idle worker of Tokio waits for timers and sockets, and the others sleep until they get a
//! task. If that worker wakes up for a handler which then blocks, no timer fires any more, and no
//! claim is renewed. An empty task wakes another worker, which takes over when it is idle again.

use std::{sync::Arc, thread, time::Duration};

use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Handle, RuntimeFlavor};

/// Even the shortest lease has 667 ms left when its renewal is due.
const WAKE_INTERVAL: Duration = Duration::from_millis(250);

/// Counts the claims of a runtime. While there are any, its thread spawns empty tasks.
#[derive(Default)]
pub(super) struct Watchdog {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    claims: usize,
    /// Grows each time a thread is stopped. A thread runs until this number changes.
    generation: u64,
}

impl Watchdog {
    pub(super) fn add_claim(&self) {
        self.state.lock().claims += 1;
        // This costs no system call unless the thread is waiting.
        self.changed.notify_all();
    }

    pub(super) fn remove_claim(&self) {
        self.state.lock().claims -= 1;
    }

    /// Watches the current Tokio runtime until the returned value is dropped. A runtime with a single
    /// thread needs no watchdog, because it has no other worker to wake.
    pub(super) fn start(self: &Arc<Self>) -> impl Send + use<> {
        let tokio = Handle::current();
        if tokio.runtime_flavor() == RuntimeFlavor::MultiThread {
            let (this, generation) = (Arc::clone(self), self.state.lock().generation);
            let thread = thread::Builder::new().name("idempotent-wake".to_owned());
            if let Err(error) = thread.spawn(move || this.watch(&tokio, generation)) {
                tracing::warn!(
                    %error,
                    "a thread cannot be started, so a handler that blocks its own thread can let \
                     the claims of all running requests expire: raise the limit on threads"
                );
            }
        }
        scopeguard::guard(Arc::clone(self), |this| {
            this.state.lock().generation += 1;
            this.changed.notify_all();
        })
    }

    #[expect(clippy::disallowed_methods, reason = "this thread runs no tasks")]
    fn watch(&self, tokio: &Handle, generation: u64) {
        loop {
            thread::sleep(WAKE_INTERVAL);
            let mut state = self.state.lock();
            if state.generation != generation {
                return;
            }
            if state.claims == 0 {
                self.changed.wait(&mut state);
            } else {
                drop(state);
                drop(tokio.spawn(async {}));
            }
        }
    }
}
