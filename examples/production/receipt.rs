//! Sends the receipt of an order, after the order has committed.

use std::time::Duration;

use idempotent_runtime::{
    BoxError,
    workflow::{CallSafety, Steps, Workflow},
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::provider::{Provider, has_status};

#[derive(Serialize, Deserialize)]
pub(crate) struct SendReceipt {
    pub(crate) customer: i64,
    pub(crate) order: i64,
}

impl Workflow for SendReceipt {
    const NAME: &str = "send-receipt";
    type State = Provider;
    type Response = ();

    async fn run(self, mailer: &Provider, steps: &mut Steps) -> Result<(), BoxError> {
        let mail = json!({ "customer": self.customer, "order": self.order });
        let send = async |key: String| mailer.post(&key, &mail).await.map(drop);
        let outcome = steps
            // If the mail service ignores the key, a crash or a timeout can send the receipt twice.
            .call("send", &mail, CallSafety::SafeToRepeat, send)
            // The cause may be a wrong address, or a broken template that you can still repair.
            .no_effect_if(|error| has_status(error, &[400, 422]))
            .skip_after(Duration::from_hours(72))
            .await?;
        if outcome.is_err() {
            tracing::error!(self.order, "a receipt was not sent");
        }
        Ok(())
    }
}
