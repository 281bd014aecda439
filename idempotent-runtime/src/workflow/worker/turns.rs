//! Spreads the attempts of a workflow evenly, so that they keep to its rate.
//!
//! A turn is a permit of a semaphore. It comes back some time after its attempt has begun, or at once
//! if no attempt begins. Counting from the beginning means that a store that stalls causes no burst.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::sleep,
};
use tokio_util::task::TaskTracker;

use crate::workflow::Rate;

/// A high rate has several turns, which are each spent for about this time. With only one, the
/// round trips of each takeover would keep the worker far below the rate.
const SHORTEST_CYCLE: Duration = Duration::from_millis(100);
/// After this many urgent attempts in a row, an ordinary journal gets a turn. Otherwise calls that
/// always fail could take all turns.
const MAX_URGENT_STREAK: u32 = 9;

/// For how long the oldest due journal can wait for its turn while a worker runs. A journal that this
/// process has just started may come first, and two urgent ones may already be in line each time.
pub(super) fn longest_wait_for_turn(rate: Rate) -> Duration {
    rate.interval().saturating_mul(2 * (MAX_URGENT_STREAK + 3))
}

pub(super) struct Turns {
    permits: Arc<Semaphore>,
    /// For how long a turn stays spent.
    cycle: Duration,
    /// Counts the urgent journals that wait for a turn.
    urgent: TaskTracker,
    /// How many urgent attempts have begun since the last ordinary one.
    urgent_streak: Arc<AtomicU32>,
}

impl Turns {
    pub(super) fn new(rate: Rate) -> Self {
        let turns = SHORTEST_CYCLE
            .as_nanos()
            .div_ceil(rate.interval().as_nanos());
        let turns = u32::try_from(turns).unwrap_or(u32::MAX).min(rate.attempts);
        // A period has a whole number of cycles, so that no period can contain too many attempts.
        let cycles = rate.attempts / turns;
        Self {
            permits: Arc::new(Semaphore::new(turns as usize)),
            cycle: rate.period / cycles,
            urgent: TaskTracker::new(),
            urgent_streak: Arc::default(),
        }
    }

    pub(super) async fn next_urgent(&self) -> Option<Turn> {
        let _waiting = self.urgent.token();
        self.acquire(Priority::Urgent).await
    }

    pub(super) async fn next(&self) -> Option<Turn> {
        for _ in 0..MAX_URGENT_STREAK {
            // The semaphore is fair, so a turn that is dropped here goes to the next in line.
            let turn = self.acquire(Priority::Ordinary).await;
            if self.urgent.is_empty() || self.urgent_streak.load(Relaxed) >= MAX_URGENT_STREAK {
                return turn;
            }
        }
        self.acquire(Priority::Ordinary).await
    }

    /// Never returns `None`, because nothing closes the semaphore.
    async fn acquire(&self, priority: Priority) -> Option<Turn> {
        Some(Turn {
            permit: Arc::clone(&self.permits).acquire_owned().await.ok()?,
            cycle: self.cycle,
            priority,
            urgent_streak: Arc::clone(&self.urgent_streak),
        })
    }
}

#[derive(Clone, Copy)]
enum Priority {
    Urgent,
    Ordinary,
}

/// The right to begin one attempt. If it is dropped, another journal gets it at once.
pub(super) struct Turn {
    permit: OwnedSemaphorePermit,
    cycle: Duration,
    priority: Priority,
    urgent_streak: Arc<AtomicU32>,
}

impl Turn {
    /// Call this when the attempt begins.
    pub(super) fn spend(self) {
        match self.priority {
            Priority::Urgent => _ = self.urgent_streak.fetch_add(1, Relaxed),
            Priority::Ordinary => self.urgent_streak.store(0, Relaxed),
        }
        tokio::spawn(async move {
            sleep(self.cycle).await;
            drop(self.permit);
        });
    }
}
