//! A fake mail provider, which each job calls once.

use std::{
    error::Error,
    fmt,
    time::{Duration, UNIX_EPOCH},
};

use parking_lot::Mutex;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug)]
pub(crate) struct Provider {
    call_time: Duration,
    rate_limit: Option<Mutex<RateLimit>>,
    /// The order of each accepted call.
    receipts: Mutex<Vec<i64>>,
}

/// Counts the calls in each second of the system clock.
#[derive(Debug, Default)]
struct RateLimit {
    calls_per_second: u32,
    second: u64,
    calls_in_second: u32,
    rejected_calls: i64,
}

#[derive(Debug)]
pub(crate) struct TooManyRequests;

impl Provider {
    pub(crate) fn new(call_time: Duration) -> Self {
        Self {
            call_time,
            rate_limit: None,
            receipts: Mutex::default(),
        }
    }

    /// Returns a provider that answers at once, and rejects the calls above its limit.
    pub(crate) fn with_rate_limit(calls_per_second: u32) -> Self {
        let limit = RateLimit {
            calls_per_second,
            ..RateLimit::default()
        };
        Self {
            rate_limit: Some(Mutex::new(limit)),
            ..Self::new(Duration::ZERO)
        }
    }

    pub(crate) async fn send(&self, order: i64) -> Result<(), TooManyRequests> {
        if let Some(limit) = &self.rate_limit {
            limit.lock().admit()?;
        }
        // Even a sleep of zero would wait for the next tick of the timer.
        if !self.call_time.is_zero() {
            sleep(self.call_time).await;
        }
        self.receipts.lock().push(order);
        Ok(())
    }

    pub(crate) fn accepted_calls(&self) -> i64 {
        self.receipts.lock().len() as i64
    }

    pub(crate) fn rejected_calls(&self) -> i64 {
        self.rate_limit
            .as_ref()
            .map_or(0, |limit| limit.lock().rejected_calls)
    }

    pub(crate) async fn wait_for_calls(&self, accepted_calls: i64) {
        while self.accepted_calls() < accepted_calls {
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) fn assert_no_duplicates(&self) {
        let mut receipts = self.receipts.lock();
        receipts.sort_unstable();
        for pair in receipts.windows(2) {
            assert_ne!(pair[0], pair[1], "this order got two receipts");
        }
    }
}

impl RateLimit {
    fn admit(&mut self) -> Result<(), TooManyRequests> {
        let second = UNIX_EPOCH.elapsed().expect("a time after 1970").as_secs();
        if second != self.second {
            self.second = second;
            self.calls_in_second = 0;
        }
        if self.calls_in_second == self.calls_per_second {
            self.rejected_calls += 1;
            return Err(TooManyRequests);
        }
        self.calls_in_second += 1;
        Ok(())
    }
}

impl fmt::Display for TooManyRequests {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("429 Too Many Requests")
    }
}

impl Error for TooManyRequests {}
