//! Sends the receipt of an order, after the order has committed.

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
        let send = async |key: String| match mailer.post(&key, &mail).await {
            // No retry can repair a wrong address.
            Err(error) if has_status(&error, &[400, 422]) => {
                tracing::warn!(self.order, "the mail service has rejected a receipt");
                Ok(())
            }
            answer => answer.map(drop),
        };
        // If the mail service ignores the key, a crash or a timeout can send the receipt twice.
        let safety = CallSafety::SafeToRepeat;
        Ok(steps.call("send", &mail, safety, send).await?)
    }
}
