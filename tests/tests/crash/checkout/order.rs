//! The orders of the customers, and how each must end.

use axum::http::StatusCode;
use idempotent_tests::provider::Call;
use serde::{Deserialize, Serialize};

/// Each order has its own customer. The number decides what the provider answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Order(pub(super) u16);

/// The steps of a checkout, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    Reserve,
    Charge,
    Ship,
    Refund,
    Release,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Shipped,
    /// The provider has declined the card.
    NotPaid,
    /// The provider cannot ship to the address.
    Refunded,
}

impl Order {
    pub(super) const SHIPPED: Self = Self(0);
    pub(super) const NOT_PAID: Self = Self(3);
    pub(super) const REFUNDED: Self = Self(5);
    /// The workflow kills its process after the charge.
    pub(super) const KILLS: Self = Self(7000);
    /// The workflow panics after the charge.
    pub(super) const PANICS: Self = Self(7001);

    /// The order that this call is for.
    pub(super) fn of(call: &Call) -> Self {
        Self(call.order.number.parse().unwrap())
    }

    /// The only correct outcome.
    pub(super) fn outcome(self) -> Outcome {
        match self.0 % 7 {
            3 => Outcome::NotPaid,
            5 => Outcome::Refunded,
            _ => Outcome::Shipped,
        }
    }
}

impl Step {
    pub(super) fn named(name: &str) -> Self {
        let steps = [
            Self::Reserve,
            Self::Charge,
            Self::Ship,
            Self::Refund,
            Self::Release,
        ];
        steps.into_iter().find(|step| step.name() == name).unwrap()
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Reserve => "reserve",
            Self::Charge => "charge",
            Self::Ship => "ship",
            Self::Refund => "refund",
            Self::Release => "release",
        }
    }
}

impl Outcome {
    pub(super) fn status(self) -> StatusCode {
        match self {
            Self::Shipped => StatusCode::CREATED,
            Self::NotPaid => StatusCode::PAYMENT_REQUIRED,
            Self::Refunded => StatusCode::GONE,
        }
    }

    /// With these effects, each charge and each reservation is either shipped or undone.
    pub(super) fn effects(self) -> &'static [Step] {
        match self {
            Self::Shipped => &[Step::Reserve, Step::Charge, Step::Ship],
            Self::NotPaid => &[Step::Reserve, Step::Release],
            Self::Refunded => &[Step::Reserve, Step::Charge, Step::Refund, Step::Release],
        }
    }
}
