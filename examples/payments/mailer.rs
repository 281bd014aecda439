//! A stand-in for the service that sends receipts. It fails for two customers, so that the outbox
//! has events for an operator.

use idempotent_runtime::{
    async_trait,
    messages::{Failure, Message, Outcome, Publisher},
};

pub(crate) struct Mailer;

#[async_trait]
impl Publisher for Mailer {
    async fn publish(&self, messages: &[Message]) -> Result<Vec<Outcome>, Failure> {
        let send = |message: &Message| match message.ordering_key.as_deref() {
            Some("Ada") => Err(Failure::temporary("the mailbox is full")),
            Some("Cleo") => Err(Failure::permanent(
                "the mail server has rejected the address",
            )),
            _ => Ok(()),
        };
        Ok(messages.iter().map(send).collect())
    }
}
