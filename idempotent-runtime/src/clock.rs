//! The current time, backoff and timeouts.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use once_cell::sync::Lazy;
use tokio::time;
pub(crate) use tokio::time::Instant;

use crate::random;

/// 100 years, which stand for no limit. Clocks, databases and Redis can all add this to the current
/// time without an overflow.
pub(crate) const FOREVER: Duration = Duration::from_hours(100 * 365 * 24);

/// If a timer fires later than this, the process was suspended or overloaded.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(20);

/// The current time. Tests can stop this clock with `tokio::time::pause`.
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// Returns the time `limit` from now. If an [`Instant`] cannot hold this time, returns the time ten
/// years from now.
pub(crate) fn after(limit: Duration) -> Instant {
    const TEN_YEARS: Duration = Duration::from_hours(10 * 365 * 24);
    let now = now();
    now.checked_add(limit).unwrap_or_else(|| now + TEN_YEARS)
}

/// The date and the time of day. Do not measure durations with this clock: it jumps when somebody
/// sets it.
#[expect(
    clippy::disallowed_methods,
    reason = "all other code takes the time from here"
)]
pub(crate) fn system_time() -> SystemTime {
    SystemTime::now()
}

/// A time on the clock of a store, in milliseconds since the Unix epoch.
pub type UnixMillis = i64;

/// Rounds down, and saturates.
pub(crate) fn to_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// A negative number gives zero.
pub(crate) fn from_millis(millis: i64) -> Duration {
    Duration::from_millis(millis.try_into().unwrap_or_default())
}

/// Limits the time to the years 1970 to 9999, which RFC 3339 can show.
pub(crate) fn to_system_time(millis: UnixMillis) -> SystemTime {
    const LATEST: UnixMillis = 253_402_300_799_000;
    UNIX_EPOCH + from_millis(millis.min(LATEST))
}

pub(crate) fn unix_millis() -> UnixMillis {
    to_millis(system_time().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// Like [`unix_millis`], but also advances with the paused time of a test.
#[expect(
    clippy::disallowed_methods,
    reason = "compares the clock of Tokio with the real one"
)]
#[cfg_attr(
    not(any(feature = "client", feature = "operator", test)),
    expect(dead_code, reason = "intents and operators")
)]
pub(crate) fn pausable_unix_millis() -> UnixMillis {
    // Adding the skipped time to the real one would let a paused clock go back now and then, because
    // two clocks cannot be read at the same moment.
    static PAUSED: Lazy<StoreClock> = Lazy::new(|| StoreClock {
        started: std::time::Instant::now().into(),
        started_at: unix_millis(),
    });
    if now() > std::time::Instant::now().into() {
        PAUSED.now()
    } else {
        unix_millis()
    }
}

/// The clock of a store in this process. It also advances with the paused time of a test.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StoreClock {
    started: Instant,
    started_at: UnixMillis,
}

impl Default for StoreClock {
    fn default() -> Self {
        Self {
            started: now(),
            started_at: unix_millis(),
        }
    }
}

impl StoreClock {
    pub(crate) fn now(&self) -> UnixMillis {
        self.started_at + to_millis(self.started.elapsed())
    }
}

/// Waits for `future`, for at most `limit`. Returns `None` after this time.
///
/// If the process was suspended meanwhile, this function waits once more for `limit`. An answer may
/// have arrived during the suspension, and the process needs time to read it.
pub(crate) async fn suspend_aware_timeout<F: Future + Unpin>(
    limit: Duration,
    mut future: F,
) -> Option<F::Output> {
    let deadline = after(limit);
    match time::timeout_at(deadline, &mut future).await {
        Ok(output) => Some(output),
        Err(_) if now() < deadline + MAX_TIMER_DELAY => None,
        Err(_) => time::timeout(limit, future).await.ok(),
    }
}

/// Exponential backoff with jitter: up to `min` after the first failure, then twice as long after
/// each further failure in a row, and at most `max`.
pub(crate) fn backoff(min: Duration, max: Duration, failures: u32) -> Duration {
    jittered(backoff_without_jitter(min, max, failures))
}

pub(crate) fn backoff_without_jitter(min: Duration, max: Duration, failures: u32) -> Duration {
    let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
    min.saturating_mul(factor).min(max)
}

/// A random time between half of `delay` and `delay`. Otherwise clients that failed at the same
/// moment would all try again at the same moment.
pub(crate) fn jittered(delay: Duration) -> Duration {
    delay * (256 + u32::from(random::jitter())) / 512
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_paused_clock_stands_still() {
        time::advance(Duration::from_hours(1)).await;
        let first = pausable_unix_millis();
        assert!(first - unix_millis() > to_millis(Duration::from_mins(50)));
        assert!((0..100_000).all(|_| pausable_unix_millis() == first));
    }

    #[test]
    fn the_backoff_doubles_and_never_overflows() {
        let (min, max) = (Duration::from_secs(1), Duration::from_hours(1));
        for (failures, longest) in [(1, min), (3, 4 * min), (33, max), (u32::MAX, max)] {
            let backoff = backoff(min, max, failures);
            assert!((longest / 2..=longest).contains(&backoff), "{backoff:?}");
        }
    }
}
