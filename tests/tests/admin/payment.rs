//! A payment that always fails. The name of the customer selects how.

use std::time::Duration;

use axum::http::StatusCode;
use idempotent_runtime::{
    BoxError, idempotent,
    workflow::{CallSafety, PaymentStatus, Steps, Workflow},
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

/// The provider has no idempotency keys.
pub(crate) const KEYLESS: &str = "keyless";
/// The charge fails without an effect.
pub(crate) const REFUSED: &str = "refused";
/// The charge fails after a second.
pub(crate) const SLOW: &str = "slow";
/// The charge is the first step.
pub(crate) const UNRESERVED: &str = "unreserved";
/// The workflow fills its journal before the charge.
pub(crate) const ENDLESS: &str = "endless";

/// The workflow waits for an approval instead of the charge, and its check never has a result.
pub(crate) const UNAPPROVED: &str = "unapproved";
/// The workflow waits for a payment that is open, and whose cancel always gets a 403.
pub(crate) const UNCANCELLABLE: &str = "uncancellable";
/// The charge succeeds, and the shipment fails without an effect.
pub(crate) const UNSHIPPABLE: &str = "unshippable";
/// The charge is idempotent by itself.
pub(crate) const REPEATABLE: &str = "repeatable";

/// The error of the charge has a URL with [`TOKEN`].
pub(crate) const LEAKING: &str = "leaking";
pub(crate) const TOKEN: &str = "s3cr3t";

/// If this is the result of the charge, the response is a 402.
pub(crate) const DECLINED: &str = "declined";

/// Only the input has this value.
pub(crate) const CARD: &str = "tok_visa";

const DAY: Duration = Duration::from_hours(24);

#[derive(Serialize, Deserialize)]
pub(crate) struct Payment {
    customer: String,
    card: String,
}

#[idempotent(workflow)]
pub(crate) async fn pay(customer: String) -> Payment {
    Payment::of(customer)
}

impl Payment {
    pub(crate) fn of(customer: impl Into<String>) -> Self {
        Self {
            customer: customer.into(),
            card: CARD.to_owned(),
        }
    }
}

impl Workflow for Payment {
    const NAME: &str = "payment";
    type State = ();
    type Response = (StatusCode, String);

    async fn run(self, (): &(), steps: &mut Steps) -> Result<Self::Response, BoxError> {
        let result = self.run_steps(steps).await?;
        let status = match result.as_str() {
            DECLINED => StatusCode::PAYMENT_REQUIRED,
            _ => StatusCode::OK,
        };
        Ok((status, result))
    }
}

impl Payment {
    async fn run_steps(self, steps: &mut Steps) -> Result<String, BoxError> {
        let customer = self.customer.as_str();
        steps.set_reference(format!("order of {customer}"));
        let reservations = match customer {
            UNRESERVED => 0,
            ENDLESS => usize::MAX,
            _ => 1,
        };
        for _ in 0..reservations {
            let reserve = async |_| Ok::<_, String>(format!("stock for {customer}"));
            steps
                .call("reserve", &(), CallSafety::KeyValidFor(DAY), reserve)
                .await?;
        }

        if customer == UNAPPROVED {
            let check = async |_| Ok::<Option<String>, String>(None);
            return Ok(steps.wait("approval", &(), DAY, check).await?);
        }

        if customer == UNCANCELLABLE {
            let read = || async { Ok::<_, BoxError>(PaymentStatus::Open) };
            let cancel = async |_| Err("403 Forbidden");
            let outcome = steps
                .wait_for_payment("payment", &(), DAY, read, cancel)
                .await?;
            return Ok(format!("{outcome:?}"));
        }

        if customer == UNSHIPPABLE {
            return charge_and_ship(steps).await;
        }

        let safety = match customer {
            REPEATABLE => CallSafety::SafeToRepeat,
            KEYLESS => CallSafety::AtMostOnce,
            _ => CallSafety::KeyValidFor(DAY),
        };
        let charge = async |_| {
            if customer == SLOW {
                sleep(Duration::from_secs(1)).await;
            }
            if customer == LEAKING {
                return Err(format!("503 for url (https://bank.example/?token={TOKEN})"));
            }
            Err::<String, _>(format!("no answer for {customer}"))
        };
        let is_refused = customer == REFUSED;
        let charge_id = steps
            .call("charge", &self.card, safety, charge)
            .no_effect_if(move |_| is_refused)
            .skip_after(DAY)
            .await?;
        Ok(charge_id.unwrap_or_else(|_| "not paid".to_owned()))
    }
}

async fn charge_and_ship(steps: &mut Steps) -> Result<String, BoxError> {
    let safety = CallSafety::KeyValidFor(DAY);
    let charge = async |_| Ok::<_, String>("ch_77".to_owned());
    let charge_id = steps.call("charge", &(), safety, charge).await?;
    let ship = async |_| Err::<String, _>("the carrier is down".to_owned());
    let parcel = steps
        .call("ship", &charge_id, safety, ship)
        .no_effect_if(|_| true)
        .skip_after(DAY)
        .await?;
    Ok(parcel.unwrap_or_else(|_| format!("refunded {charge_id}")))
}
