//! Lets the publishers of this process wait until its consumers have bound their queues.
//!
//! RabbitMQ confirms an event as soon as one queue has stored it. A queue that is bound a moment
//! later never gets this event, and nothing reports the loss.

use std::time::Duration;

use lapin::uri::AMQPUri;
use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout_at};

use super::topology::Binding;
use crate::{
    clock,
    messages::outcome::{Failure, Outcome},
};

/// A publisher reports an outage if a queue is not bound after this time. A normal start is faster,
/// and so causes neither a warning nor a backoff.
const BINDING_TIMEOUT: Duration = Duration::from_secs(5);

static QUEUES: Mutex<Vec<LocalQueue>> = Mutex::new(Vec::new());

/// The queue of a consumer that runs in this process.
#[derive(Clone)]
struct LocalQueue {
    uri: AMQPUri,
    name: String,
    exchanges: Vec<String>,
    is_bound: watch::Receiver<bool>,
}

impl LocalQueue {
    fn has_consumer(&self) -> bool {
        self.is_bound.has_changed().is_ok()
    }

    /// Ignores the credentials, because a publisher and a consumer may have different users.
    fn receives_from(&self, uri: &AMQPUri, exchange: &str) -> bool {
        self.uri.authority.host == uri.authority.host
            && self.uri.authority.port == uri.authority.port
            && self.uri.vhost == uri.vhost
            && self.exchanges.iter().any(|other| other == exchange)
    }
}

/// Registers a queue that is not bound yet. Its consumer reports through the returned sender
/// whether the queue is bound. The registration ends when the sender is dropped.
pub(super) fn register(uri: &AMQPUri, name: &str, bindings: &[Binding]) -> watch::Sender<bool> {
    let (sender, is_bound) = watch::channel(false);
    let exchanges = bindings.iter().map(|binding| binding.exchange.clone());
    let mut queues = QUEUES.lock();
    queues.retain(LocalQueue::has_consumer);
    queues.push(LocalQueue {
        uri: uri.clone(),
        name: name.to_owned(),
        exchanges: exchanges.collect(),
        is_bound,
    });
    sender
}

/// Waits until all queues that are registered for this exchange are bound.
///
/// # Errors
///
/// A queue is not bound in time, or its consumer has ended meanwhile. In the second case the
/// relay backs off, so a program that now exits keeps its events in the outbox. Later calls do not
/// wait for that consumer.
pub(super) async fn wait_until_bound(uri: &AMQPUri, exchange: &str) -> Outcome {
    let deadline = clock::after(BINDING_TIMEOUT);
    while let Some(mut queue) = find_unbound(uri, exchange) {
        let reason = format!(
            "the consumer `{}` of this process has not bound its queue to the exchange \
             `{exchange}` yet, and would miss events",
            queue.name
        );
        tracing::info!("the publisher waits, because {reason}");
        let bound = queue.is_bound.wait_for(|is_bound| *is_bound);
        if !matches!(timeout_at(deadline, bound).await, Ok(Ok(_))) {
            return Err(Failure::outage(reason));
        }
    }
    Ok(())
}

fn find_unbound(uri: &AMQPUri, exchange: &str) -> Option<LocalQueue> {
    let is_unbound = |queue: &&LocalQueue| {
        !*queue.is_bound.borrow() && queue.has_consumer() && queue.receives_from(uri, exchange)
    };
    QUEUES.lock().iter().find(is_unbound).cloned()
}
