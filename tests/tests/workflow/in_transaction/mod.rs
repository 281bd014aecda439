//! `Tx::start` starts a workflow if, and only if, its transaction commits.

mod outcomes;
mod rejections;
#[cfg(feature = "servers")]
mod postgres;
mod test_tools;
mod service;
