//! Utilities for testing handlers, custom stores and store failures
//! (feature `testing`).
//!
//! * [`assert_idempotent`] sends duplicates of a request, and explains what is wrong with a route.
//! * [`assert_routes_protected`] finds a route that can write, and that nothing protects.
//! * `assert_atomic` checks that the writes of a request commit together with its record. It also
//!   needs the feature `postgres`.
//! * [`crash_test`] crashes a workflow at each point of its steps, and finishes it. It also needs
//!   the feature `workflow`.
//! * [`finish_workflows`] runs the started workflows to their end. It needs that feature too.
//! * [`contract`] checks that a store follows the rules of the `Store` trait.
//! * [`FaultyStore`] injects faults into a store.
//! * [`LeasedStore`] behaves like a store on a server: several replicas can share it.

mod duplicates;
mod routes;
#[cfg(feature = "postgres")]
mod atomic;
mod response;
#[cfg(feature = "workflow")]
mod crash;
#[cfg(feature = "workflow")]
mod workflows;
mod contract;
mod faulty;
mod leased;

#[cfg(feature = "postgres")]
pub use self::atomic::{AssertAtomic, assert_atomic};
pub use self::{
    contract::contract,
    duplicates::assert_idempotent,
    faulty::{Fault, FaultyStore, Operation},
    leased::LeasedStore,
    routes::{AssertRoutesProtected, assert_routes_protected},
};
#[cfg(feature = "workflow")]
pub use self::{
    crash::{CrashTest, crash_test},
    workflows::finish_workflows,
};
#[doc(hidden)]
pub use crate::random::seed_jitter;
