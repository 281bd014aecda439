//! Checkouts that end without a client, an operator or a job, while replicas and servers fail.

mod random_kills;
mod recovery;
mod shop;
mod replica;
mod workflow;
mod provider;
mod order;
