//! Helps to test handlers, a store of your own, and a service whose store fails
//! (feature `testing`).
//!
//! * [`assert_idempotent`] sends duplicates of a request, and explains what is wrong with a route.
//! * [`crash_test`] crashes a handler at each point of its steps, and retries the request.
//! * [`contract`] checks that a store follows the rules of the `Store` trait.
//! * [`Faulty`] wraps a store, and makes it fail when a test says so.
//! * [`LeasedStore`] behaves like a store on a server: several replicas can share it.

mod duplicates;
mod crash;
mod contract;
mod faulty;
mod leased;

pub use self::{
    contract::contract,
    crash::crash_test,
    duplicates::assert_idempotent,
    faulty::{Fault, Faulty, Operation},
    leased::LeasedStore,
};
