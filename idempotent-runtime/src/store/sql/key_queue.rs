//! The writes for one key wait for each other, in the order of their arrival.
//!
//! So no write overtakes an earlier one, and a hot key uses only one connection or one place in a
//! batch. Duplicates that wait together share one rejection, so they delay no renewal of their key.

use std::sync::Arc;

use hashbrown::{HashMap, hash_map::Entry as MapEntry};
use parking_lot::Mutex;
use tokio::{
    sync::{Mutex as AsyncMutex, OwnedMutexGuard},
    task::coop::unconstrained,
};

use crate::{
    key::StorageKey,
    store::{Entry, Put},
};

#[derive(Default)]
pub(super) struct KeyQueues(Mutex<HashMap<StorageKey, KeyQueue>>);

#[derive(Default)]
struct KeyQueue {
    lock: Arc<AsyncMutex<()>>,
    arrivals: u64,
    departures: u64,
    /// Set if the last write was rejected.
    rejection: Option<RejectedPut>,
}

#[derive(Clone)]
struct RejectedPut {
    reply: Put,
    /// How many writes had arrived when the rejected one began. For later writes, `reply` may be
    /// out of date.
    arrivals: u64,
}

/// The right to write one key, until this is dropped.
pub(super) struct Turn {
    pub(super) key: StorageKey,
    queues: Arc<KeyQueues>,
    /// `None` while the write waits.
    lock: Option<OwnedMutexGuard<()>>,
    /// How many writes had arrived when this turn began.
    arrivals: u64,
    /// The rejection of the previous write, if that began after this write had arrived.
    previous: Option<RejectedPut>,
}

impl KeyQueues {
    /// Waits for the end of all earlier writes for this key.
    pub(super) async fn turn(self: &Arc<Self>, key: &StorageKey) -> Arc<Turn> {
        let (lock, number) = {
            let mut queues = self.0.lock();
            let queue = queues.entry(*key).or_default();
            queue.arrivals += 1;
            (Arc::clone(&queue.lock), queue.arrivals)
        };
        let mut turn = Turn {
            key: *key,
            queues: Arc::clone(self),
            lock: None,
            arrivals: number,
            previous: None,
        };
        // Otherwise Tokio could make the task yield before this write has its place in the queue.
        turn.lock = Some(unconstrained(lock.lock_owned()).await);
        if number > 1
            && let Some(queue) = self.0.lock().get_mut(key)
        {
            turn.arrivals = queue.arrivals;
            turn.previous = queue
                .rejection
                .take()
                .filter(|previous| number <= previous.arrivals);
        }
        Arc::new(turn)
    }
}

impl Turn {
    /// Returns the reply to the previous write, if it also rejects `entry`.
    pub(super) fn shared_rejection(&self, entry: &Entry) -> Option<Put> {
        let previous = self
            .previous
            .as_ref()
            .filter(|previous| match &previous.reply {
                Put::Rejected { stored } => !entry.may_replace(stored),
                _ => matches!(entry, Entry::Claim(_)),
            })?;
        self.pass_on(previous.clone());
        Some(previous.reply.clone())
    }

    /// If `reply` is a rejection, offers it to the writes that have waited since this turn began.
    pub(super) fn share(&self, reply: &Put) {
        if self.arrivals > 1 && !matches!(reply, Put::Written { .. }) {
            self.pass_on(RejectedPut {
                reply: reply.clone(),
                arrivals: self.arrivals,
            });
        }
    }

    fn pass_on(&self, rejection: RejectedPut) {
        if let Some(queue) = self.queues.0.lock().get_mut(&self.key) {
            queue.rejection = Some(rejection);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let MapEntry::Occupied(mut queue) = self.queues.0.lock().entry(self.key) {
            queue.get_mut().departures += 1;
            if queue.get().departures == queue.get().arrivals {
                queue.remove();
            }
        }
    }
}
