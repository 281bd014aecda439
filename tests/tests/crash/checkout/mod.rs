//! Checkouts that end without a client, an operator or a job, while replicas and servers fail.

mod random_kills;
mod recovery;
mod deployment;
mod replica;
mod workflow;
mod order;
