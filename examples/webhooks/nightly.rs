//! A nightly job. Every replica calls this function, but only one does the work. The others get its
//! result, if all replicas use the same store.
//!
//! After a crash, the work runs again from its beginning. So a job that charges customers starts a
//! workflow for each invoice instead, with `IdempotencyRuntime::start`.

use std::{
    io,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use idempotent_runtime::{IdempotencyRuntime, once::OnceError};

/// The job is due at 23:00 UTC.
const DUE_AT: Duration = Duration::from_hours(23);
/// A timer can fire a little early, and the clocks of replicas differ.
const MARGIN: Duration = Duration::from_mins(5);

/// Builds the report that was last due, and returns the number of its lines. Pass
/// `SystemTime::now()` as `now`.
///
/// # Errors
///
/// If the report could not be built, the next replica tries again, also one that waits already.
pub(crate) async fn nightly_report(
    runtime: &IdempotencyRuntime,
    now: SystemTime,
) -> Result<u64, OnceError<io::Error>> {
    // The day on which the job was last due, counted from 1970.
    let since_first_run = (now + MARGIN).duration_since(UNIX_EPOCH + DUE_AT);
    let day = since_first_run.unwrap_or_default().as_secs() / 86_400;
    let key = format!("nightly-report/{day}");
    let retention = Duration::from_hours(48);
    runtime.once(&key, retention, move || build(day)).await
}

async fn build(day: u64) -> io::Result<u64> {
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(day)
}
