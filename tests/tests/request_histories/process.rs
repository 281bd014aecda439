//! The faults of one replica and of its connection to the store.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

pub(crate) const STORE_GRACE_PERIOD: Duration = Duration::from_millis(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Commands or replies are late, often by more than `store_timeout`. Probes succeed.
    Slow,
    /// The store answers commands and probes with an error.
    Busy,
    /// Some commands and replies are lost. Probes succeed.
    Lossy,
    /// The store refuses connections.
    Refused,
    /// The store answers nothing. The commands arrive when the fault has ended.
    Silent,
    /// Requests, handlers and the connection stand still. The timers of the library's background
    /// tasks still fire, so these tasks see a silent store.
    Frozen,
    /// Like `Frozen`, until the history ends. No destructor runs, as after a real crash.
    Crashed,
}

#[derive(Clone, Copy)]
struct Incident {
    fault: Fault,
    from: Instant,
    until: Instant,
}

pub(crate) struct Process {
    pub(crate) number: usize,
    /// In order. They do not overlap.
    incidents: Mutex<Vec<Incident>>,
}

impl Process {
    pub(crate) fn new(number: usize) -> Self {
        Self {
            number,
            incidents: Mutex::default(),
        }
    }

    pub(crate) fn begin_fault(&self, fault: Fault, duration: Duration) {
        let from = Instant::now();
        let until = from + duration;
        self.incidents.lock().push(Incident { fault, from, until });
    }

    fn incident(&self) -> Option<Incident> {
        let last = self.incidents.lock().last().copied();
        last.filter(|incident| incident.until > Instant::now())
    }

    pub(crate) fn fault(&self) -> Option<Fault> {
        self.incident().map(|incident| incident.fault)
    }

    pub(crate) fn is_dead(&self) -> bool {
        self.fault() == Some(Fault::Crashed)
    }

    pub(crate) async fn until_fault_ends(&self) {
        if let Some(incident) = self.incident() {
            sleep_until(incident.until).await;
        }
    }

    pub(crate) fn had_fault_between(&self, from: Instant, until: Instant) -> bool {
        let overlaps = |incident: &Incident| incident.from <= until && incident.until >= from;
        self.incidents.lock().iter().any(overlaps)
    }

    pub(crate) fn had_fault_since(&self, from: Instant) -> bool {
        self.had_fault_between(from, Instant::now())
    }

    /// A store is down if it cannot be reached, or answers nothing for the grace period.
    pub(crate) fn had_outage_since(&self, from: Instant) -> bool {
        let mut silence = Duration::ZERO;
        for incident in &*self.incidents.lock() {
            match incident.fault {
                _ if incident.until < from => {}
                Fault::Refused => return true,
                Fault::Silent | Fault::Frozen | Fault::Crashed => {
                    silence += incident.until.min(Instant::now()) - incident.from;
                }
                Fault::Slow | Fault::Busy | Fault::Lossy => {}
            }
        }
        silence >= STORE_GRACE_PERIOD
    }

    /// Polls `future` only while the process is running.
    pub(crate) async fn run<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        loop {
            let until_frozen = poll_fn(|context| match self.fault() {
                Some(Fault::Frozen | Fault::Crashed) => Poll::Ready(None),
                _ => future.as_mut().poll(context).map(Some),
            });
            match until_frozen.await {
                Some(output) => return output,
                None => self.until_fault_ends().await,
            }
        }
    }
}
