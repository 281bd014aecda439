//! The timeout of one command. It measures for how long the server is silent, so a store can leave
//! out the time that a command spends in a queue of this process.

#![cfg_attr(
    not(feature = "redis"),
    allow(dead_code, reason = "only Redis changes the timer")
)]

use std::{cell::Cell, pin::pin, time::Duration};

use scopeguard::defer;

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
/// ends only if it `should_give_up`. Nested timeouts share one timer.
pub(crate) async fn with_timeout<F: Future + Unpin>(
    limit: Duration,
    mut command: F,
    should_give_up: impl Fn() -> bool,
) -> Option<F::Output> {
    let answer = pin!(async {
        let mut time_left = limit;
        loop {
            if let Some(answer) = clock::suspend_aware_timeout(time_left, &mut command).await {
                return Some(answer);
            }
            time_left = match TIMER.with(Cell::get) {
                Timer::Paused if !should_give_up() => limit,
                Timer::RestartedAt(at) if at.elapsed() < limit => {
                    limit.saturating_sub(at.elapsed())
                }
                _ => return None,
            };
        }
    });
    if TIMER.try_with(Cell::get).is_ok() {
        return answer.await;
    }
    TIMER.scope(Cell::new(Timer::Running), answer).await
}

/// Stops the timer of the running command while it waits for its `turn`, and then restarts it.
pub(super) async fn pause_for<T>(turn: impl Future<Output = T>) -> T {
    set(Timer::Paused);
    defer! { restart() }
    turn.await
}

/// Gives the running command its whole time again.
pub(super) fn restart() {
    set(Timer::RestartedAt(clock::now()));
}

/// Does nothing if the store is used without a runtime.
fn set(state: Timer) {
    TIMER.try_with(|timer| timer.set(state)).unwrap_or_default();
}
