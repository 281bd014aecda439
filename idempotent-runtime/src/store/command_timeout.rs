//! The timeout of one command. It measures for how long the server is silent, so a store can leave
//! out the time that a command spends in a queue of this process.

#![cfg_attr(
    not(feature = "redis"),
    allow(dead_code, reason = "only Redis changes the timer")
)]

use std::{cell::Cell, time::Duration};

use crate::clock::{self, Instant};

tokio::task_local! {
    /// A task-local value also reaches a store that is wrapped in other stores.
    static TIMER: Cell<Timer>;
}

#[derive(Clone, Copy)]
enum Timer {
    Running,
    Paused,
    RestartedAt(Instant),
}

/// Returns `None` if `command` gets no answer within `limit`. While its timer is paused, the command
/// ends only if the circuit is open.
pub(super) async fn with_timeout<F: Future + Unpin>(
    limit: Duration,
    mut command: F,
    is_circuit_open: impl Fn() -> bool,
) -> Option<F::Output> {
    let answer = async {
        let mut time_left = limit;
        loop {
            if let Some(answer) = clock::suspend_aware_timeout(time_left, &mut command).await {
                return Some(answer);
            }
            time_left = match TIMER.with(Cell::get) {
                Timer::Paused if !is_circuit_open() => limit,
                Timer::RestartedAt(at) if at.elapsed() < limit => {
                    limit.saturating_sub(at.elapsed())
                }
                _ => return None,
            };
        }
    };
    TIMER.scope(Cell::new(Timer::Running), answer).await
}

/// Stops the timer of the running command until [`restart`].
pub(super) fn pause() {
    set(Timer::Paused);
}

/// Gives the running command its whole time again.
pub(super) fn restart() {
    set(Timer::RestartedAt(clock::now()));
}

/// Does nothing if the store is used without a runtime.
fn set(state: Timer) {
    TIMER.try_with(|timer| timer.set(state)).unwrap_or_default();
}
