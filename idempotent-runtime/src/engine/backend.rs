//! The three ways in which a request can hold its key.

use std::sync::Arc;

use super::circuit_breaker::CircuitBreaker;
use crate::{settings::Settings, store::Store, transaction::TransactionStore};

/// Where the claim of a request is, and what ends this claim after a crash.
#[derive(Clone)]
pub(super) enum Backend {
    /// In the memory of this process. The store always answers, and the claim ends with the
    /// process.
    InProcess(Arc<dyn Store>),
    /// On a server. The claim ends with its lease, so it is renewed while the handler runs.
    Leased(Arc<CircuitBreaker>),
    /// In the transaction of the handler. The claim ends with the connection.
    Transaction(Arc<dyn TransactionStore>),
}

impl Backend {
    /// The backend of requests without a transaction.
    pub(super) fn new(store: Arc<dyn Store>, settings: &Settings) -> Self {
        if store.is_in_process() {
            Self::InProcess(store)
        } else {
            Self::Leased(CircuitBreaker::new(store, settings))
        }
    }

    pub(super) fn store(&self) -> &dyn Store {
        match self {
            Self::InProcess(store) => &**store,
            Self::Leased(store) => &**store,
            Self::Transaction(transaction) => &**transaction,
        }
    }

    pub(super) fn into_store(self) -> Arc<dyn Store> {
        match self {
            Self::InProcess(store) => store,
            Self::Leased(store) => store,
            Self::Transaction(transaction) => transaction,
        }
    }

    pub(super) fn is_leased(&self) -> bool {
        matches!(self, Self::Leased(_))
    }
}
