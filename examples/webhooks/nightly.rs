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

/// Builds the report of a day, and returns the number of its lines. All replicas get the same
/// number.
///
/// # Errors
///
/// If the report could not be built, the next replica tries again, also one that waits already.
pub(crate) async fn nightly_report(
    runtime: &IdempotencyRuntime,
) -> Result<u64, OnceError<io::Error>> {
    let today = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
        / 86_400;
    let key = format!("nightly-report/{today}");
    let retention = Duration::from_hours(48);
    runtime.once(&key, retention, move || build(today)).await
}

async fn build(day: u64) -> io::Result<u64> {
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(day)
}
