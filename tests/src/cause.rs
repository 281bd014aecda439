//! Finds the cause of an error.

use std::{error::Error, iter::successors};

/// Returns `error` or the first of its sources that has the type `T`.
///
/// # Panics
///
/// There is no such error.
#[track_caller]
pub fn find<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> &'a T {
    let mut causes = successors(Some(error), |&error| error.source());
    let found = causes.find_map(|cause| cause.downcast_ref());
    found.unwrap_or_else(|| panic!("{error:?} has no source of this type"))
}
