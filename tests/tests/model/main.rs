//! A model of the protocol for one idempotency key. The tests visit every state that it can reach.
//!
//! The model has one key, its entry in the store, up to four requests in two processes, and a
//! limited number of faults. The tests try every order of their steps. So what they do not find
//! cannot happen with these faults. For what they find, they print the shortest way to it.
//! `rules::Rule` lists the rules that the engine keeps. The tests show what is promised with all of
//! them, and what goes wrong without each one.
//!
//! # What is modelled
//!
//! * **Store**: no entry, a claim or a record. Each command is one step.
//! * **Requests**: a first one, duplicates of it, and requests with the same key and another body.
//!   Each can arrive at any time. A run can succeed or fail.
//! * **Faults**: see `faults::Faults`.
//! * **Time**: a lease has two ticks. It expires if the request has ended or its process has
//!   crashed. While the request runs, only the fault `pause` can end its lease. A waiting request
//!   can reach its time limit at any time.
//!
//! # What it shows
//!
//! A second run has one of five causes: the first process has crashed, the first request has lost
//! its lease, the store has lost data, the retention was over, or one of the two requests ran
//! without a claim. Without these causes, a key has one run and one answer on every network. Only a
//! store that commits the record together with the writes of the handler can promise more.
//!
//! # What is not modelled
//!
//! Two primary servers at the same time, a failover that loses more than one write, clocks, claims
//! that are removed because the memory is full, more than four requests, and a second run with the
//! same token.

mod ablation;
mod explorer;
mod four;
mod promises;
mod check;
mod properties;
mod steps;
mod engine;
mod store;
mod state;
mod request;
mod cast;
mod faults;
mod rules;
mod explore;
mod flags;
