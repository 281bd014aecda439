//! A message broker that answers as a test wants.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use idempotent_runtime::messages::{Failure, Message, Outcome, Publisher};
use parking_lot::Mutex;
use tokio::time::sleep;

type Rule = dyn Fn(&Message) -> Outcome + Send + Sync;

#[derive(Clone)]
pub(crate) struct Broker {
    rule: Arc<Rule>,
    time: Duration,
    /// If this is set, only a batch with this message takes the time.
    slow_message: Option<&'static str>,
    prefers_batches: bool,
    sent: Arc<Mutex<Vec<Message>>>,
    accepted: Arc<Mutex<Vec<Message>>>,
}

impl Broker {
    /// A broker that accepts every message.
    pub(crate) fn new() -> Self {
        Self::answering(|_| Ok(()))
    }

    /// A broker with this answer to each message. If every answer is an outage, the whole batch
    /// fails.
    pub(crate) fn answering(rule: impl Fn(&Message) -> Outcome + Send + Sync + 'static) -> Self {
        Self {
            rule: Arc::new(rule),
            time: Duration::ZERO,
            slow_message: None,
            prefers_batches: false,
            sent: Arc::default(),
            accepted: Arc::default(),
        }
    }

    /// Each batch takes this time.
    pub(crate) fn slow(mut self, time: Duration) -> Self {
        self.time = time;
        self
    }

    /// Only a batch with this message takes the time.
    pub(crate) fn only_for(mut self, body: &'static str) -> Self {
        self.slow_message = Some(body);
        self
    }

    pub(crate) fn in_batches(mut self) -> Self {
        self.prefers_batches = true;
        self
    }

    /// The bodies of all messages that the broker has received.
    pub(crate) fn sent(&self) -> Vec<String> {
        texts(&self.sent.lock())
    }

    /// The bodies of the messages that the broker has accepted, in their order.
    pub(crate) fn accepted(&self) -> Vec<String> {
        texts(&self.accepted.lock())
    }

    pub(crate) fn messages(&self) -> Vec<Message> {
        self.accepted.lock().clone()
    }
}

fn texts(messages: &[Message]) -> Vec<String> {
    let bodies = messages.iter().map(|message| message.body.to_vec());
    bodies
        .map(|body| String::from_utf8(body).unwrap())
        .collect()
}

#[async_trait]
impl Publisher for Broker {
    async fn publish(&self, messages: &[Message]) -> Result<Vec<Outcome>, Failure> {
        self.sent.lock().extend(messages.iter().cloned());
        if self
            .slow_message
            .is_none_or(|slow| texts(messages).iter().any(|body| body == slow))
        {
            sleep(self.time).await;
        }
        let outcomes: Vec<_> = messages
            .iter()
            .map(|message| {
                (self.rule)(message)?;
                self.accepted.lock().push(message.clone());
                Ok(())
            })
            .collect();
        match &outcomes[0] {
            Err(outage @ Failure::Outage { .. }) if outcomes.iter().all(Result::is_err) => {
                Err(outage.clone())
            }
            _ => Ok(outcomes),
        }
    }

    fn prefers_batches(&self) -> bool {
        self.prefers_batches
    }
}
