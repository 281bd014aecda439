//! Measures CPU time.

use std::{future::poll_fn, pin::pin, time::Duration};

use cpu_time::{ProcessTime, ThreadTime};

/// The CPU seconds of this process while `work` runs.
pub(crate) async fn cpu_seconds(work: impl Future<Output = ()>) -> f64 {
    let start = ProcessTime::now();
    Box::pin(work).await;
    start.elapsed().as_secs_f64()
}

/// The CPU seconds of the longest poll of `work`.
pub(crate) async fn longest_poll(work: impl Future<Output = ()>) -> f64 {
    let (mut work, mut longest) = (pin!(work), Duration::ZERO);
    poll_fn(|cx| {
        let start = ThreadTime::now();
        let poll = work.as_mut().poll(cx);
        longest = longest.max(start.elapsed());
        poll
    })
    .await;
    longest.as_secs_f64()
}
