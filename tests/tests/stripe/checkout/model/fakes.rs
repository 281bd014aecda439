//! One order, as Stripe, the warehouse and the database know it. The workflow of the example finds
//! this model under the names of all three.

use std::{collections::HashSet, sync::Arc};

use idempotent_runtime::{BoxError, workflow::PaymentStatus};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::world::Call;

pub(crate) type Orders = Model;
pub(crate) type Stripe = Model;
pub(crate) type Warehouse = Model;

#[derive(Clone)]
pub(crate) struct Model(pub(super) Arc<Mutex<State>>);

pub(super) struct State {
    pub(super) order: &'static str,
    pub(super) is_closed: bool,
    pub(super) payment: PaymentStatus,
    pub(super) refund: RefundStatus,
    pub(super) parcels: HashSet<String>,
    /// Each request of this kind gets this status.
    pub(super) fault: Option<(Call, u16)>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum RefundStatus {
    Missing,
    Pending,
    Succeeded,
    Failed,
}

#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) enum Shipment {
    Sent,
    Refused,
}

pub(crate) fn is_invalid(error: &BoxError) -> bool {
    error.to_string() == "400"
}

/// The text of an error is its status.
pub(crate) fn had_no_effect(error: &BoxError) -> bool {
    ["401", "403", "429"].contains(&error.to_string().as_str())
}

impl Model {
    pub(super) fn new(payment: PaymentStatus) -> Self {
        Self(Arc::new(Mutex::new(State {
            order: "unpaid",
            is_closed: false,
            payment,
            refund: RefundStatus::Missing,
            parcels: HashSet::new(),
            fault: None,
        })))
    }

    fn request<T>(&self, call: Call, run: impl FnOnce(&mut State) -> T) -> Result<T, BoxError> {
        let mut state = self.0.lock();
        match state.fault {
            Some((faulty, status)) if faulty == call => Err(status.to_string().into()),
            _ => Ok(run(&mut state)),
        }
    }

    pub(crate) async fn payment_status(&self, _: &str) -> Result<PaymentStatus, BoxError> {
        self.request(Call::Read, |state| state.payment)
    }

    pub(crate) async fn expire_session(&self, _: String, _: &str) -> Result<(), BoxError> {
        self.request(Call::Cancel, |state| {
            if state.payment == PaymentStatus::Open {
                state.payment = PaymentStatus::Closed;
            }
        })
    }

    pub(crate) async fn payment(&self, _: &str) -> Result<Option<String>, BoxError> {
        self.request(Call::Read, |_| Some("pi_1".to_owned()))
    }

    pub(crate) async fn refund(&self, _: String, _: &str) -> Result<(), BoxError> {
        self.request(Call::FullRefund, |state| {
            assert_eq!(state.payment, PaymentStatus::Paid);
            if state.refund == RefundStatus::Missing {
                state.refund = RefundStatus::Succeeded;
            }
        })
    }

    pub(crate) async fn refund_status(&self, _: &str) -> Result<RefundStatus, BoxError> {
        self.request(Call::ListRefunds, |state| state.refund)
    }

    pub(crate) async fn ship(
        &self,
        key: String,
        _order: i64,
        _customer: i64,
        item: &str,
    ) -> Result<Shipment, BoxError> {
        self.request(Call::Ship, |state| {
            if item == "vase" {
                return Shipment::Refused;
            }
            state.parcels.insert(key);
            Shipment::Sent
        })
    }

    pub(crate) async fn close_session(&self, _: &str) -> Result<(), BoxError> {
        self.0.lock().is_closed = true;
        Ok(())
    }

    pub(crate) async fn is_cancelled(&self, _: i64) -> Result<bool, BoxError> {
        Ok(self.0.lock().order == "cancelled")
    }

    pub(crate) async fn mark_paid(&self, _: i64) -> Result<bool, BoxError> {
        Ok(self.advance(&["unpaid"], "paid"))
    }

    pub(crate) async fn mark_cancelled(&self, _: i64) -> Result<bool, BoxError> {
        Ok(self.advance(&["unpaid"], "cancelled"))
    }

    pub(crate) async fn mark_shipped(&self, _: i64) -> Result<(), BoxError> {
        self.advance(&["paid"], "shipped");
        Ok(())
    }

    pub(crate) async fn mark_refunded(&self, _: i64) -> Result<(), BoxError> {
        self.advance(&["paid", "cancelled"], "refunded");
        Ok(())
    }

    fn advance(&self, from: &[&str], to: &'static str) -> bool {
        let mut state = self.0.lock();
        if from.contains(&state.order) {
            state.order = to;
        }
        state.order == to
    }
}
