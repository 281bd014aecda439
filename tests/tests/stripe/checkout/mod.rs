//! The example `hosted-checkout`.

mod clicks;
mod endings;
mod faults;
mod late_writes;
mod model;
mod shop;
