//! The example `hosted-checkout`.

mod answers;
mod clicks;
mod endings;
mod faults;
mod late_writes;
mod model;
mod shop;
