//! Spreads the attempts of a workflow evenly, so that they keep to its rate.
//!
//! A turn is a permit of a semaphore. It comes back some time after its attempt has begun, or at once
//! if no attempt begins. Counting from the beginning means that a store that stalls causes no burst.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::sleep,
};
use tokio_util::task::TaskTracker;

use crate::workflow::Rate;

/// A high rate has several turns, which are each spent for about this time. With only one, the
/// round trips of each takeover would keep the worker far below the rate.
const SHORTEST_CYCLE: Duration = Duration::from_millis(100);
/// An ordinary journal lets urgent ones go first at most this many times. Otherwise calls that always
/// fail could take all turns.
const MAX_YIELDS: u32 = 10;

/// For how long the oldest due journal can wait for its turn while a worker runs.
pub(super) fn longest_wait_for_turn(rate: Rate) -> Duration {
    rate.interval().saturating_mul(MAX_YIELDS + 3)
}

pub(super) struct Turns {
    permits: Arc<Semaphore>,
    /// For how long a turn stays spent.
    cycle: Duration,
    /// Counts the urgent journals that wait for a turn.
    urgent: TaskTracker,
}

impl Turns {
    pub(super) fn new(rate: Rate) -> Self {
        let interval = rate.interval();
        let turns = SHORTEST_CYCLE.as_nanos().div_ceil(interval.as_nanos());
        let turns = u32::try_from(turns).unwrap_or(u32::MAX);
        Self {
            permits: Arc::new(Semaphore::new(turns as usize)),
            cycle: interval * turns,
            urgent: TaskTracker::new(),
        }
    }

    pub(super) async fn next_urgent(&self) -> Option<Turn> {
        let _waiting = self.urgent.token();
        self.acquire().await
    }

    pub(super) async fn next(&self) -> Option<Turn> {
        for _ in 0..MAX_YIELDS {
            // The semaphore is fair, so a turn that is dropped here goes to the next in line.
            let turn = self.acquire().await;
            if self.urgent.is_empty() {
                return turn;
            }
        }
        self.acquire().await
    }

    /// Never returns `None`, because nothing closes the semaphore.
    async fn acquire(&self) -> Option<Turn> {
        Some(Turn {
            permit: Arc::clone(&self.permits).acquire_owned().await.ok()?,
            cycle: self.cycle,
        })
    }
}

/// The right to begin one attempt. If it is dropped, another journal gets it at once.
pub(super) struct Turn {
    permit: OwnedSemaphorePermit,
    cycle: Duration,
}

impl Turn {
    /// Call this when the attempt begins.
    pub(super) fn spend(self) {
        tokio::spawn(async move {
            sleep(self.cycle).await;
            drop(self.permit);
        });
    }
}
