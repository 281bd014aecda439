//! Lets the publishers of this process wait until its consumers have bound their queues.
//!
//! RabbitMQ confirms an event as soon as one queue has stored it. A queue that is bound a moment
//! later never gets this event, and nothing reports the loss. RabbitMQ may also come back without
//! its queues, so a queue counts as bound only while the connection that has bound it is open.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use lapin::{Connection, uri::AMQPUri};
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

/// Each time a consumer has bound its queue, it sends its connection here. If this value is
/// dropped, publishers no longer wait for the queue.
pub(super) type Registration = watch::Sender<Weak<Connection>>;

/// The queue of a consumer that runs in this process.
#[derive(Clone)]
struct LocalQueue {
    uri: AMQPUri,
    name: String,
    exchanges: Vec<String>,
    bound_by: watch::Receiver<Weak<Connection>>,
}

impl LocalQueue {
    fn has_consumer(&self) -> bool {
        self.bound_by.has_changed().is_ok()
    }

    /// Returns `None` if the queue may not be bound.
    fn connection(&self) -> Option<Arc<Connection>> {
        if_open(&self.bound_by.borrow())
    }

    /// Ignores the credentials, because a publisher and a consumer may have different users.
    fn receives_from(&self, uri: &AMQPUri, exchange: &str) -> bool {
        self.uri.authority.host == uri.authority.host
            && self.uri.authority.port == uri.authority.port
            && self.uri.vhost == uri.vhost
            && self.exchanges.iter().any(|other| other == exchange)
    }
}

/// Registers a queue that is not bound yet.
pub(super) fn register(uri: &AMQPUri, name: &str, bindings: &[Binding]) -> Registration {
    let (registration, bound_by) = watch::channel(Weak::new());
    let exchanges = bindings.iter().map(|binding| binding.exchange.clone());
    let mut queues = QUEUES.lock();
    queues.retain(LocalQueue::has_consumer);
    queues.push(LocalQueue {
        uri: uri.clone(),
        name: name.to_owned(),
        exchanges: exchanges.collect(),
        bound_by,
    });
    registration
}

/// Waits until all queues that are registered for this exchange are bound.
///
/// # Errors
///
/// A queue is not bound in time, or its consumer has ended meanwhile. In the second case the relay
/// backs off, so a program that now exits keeps its events in the outbox. Later calls do not wait
/// for that consumer.
pub(super) async fn wait_until_bound(uri: &AMQPUri, exchange: &str) -> Outcome {
    let deadline = clock::after(BINDING_TIMEOUT);
    let is_unbound = |queue: &LocalQueue| queue.connection().is_none();
    while let Some(mut queue) = queues_of(uri, exchange).into_iter().find(is_unbound) {
        let reason = format!(
            "the consumer `{}` of this process has not bound its queue to the exchange \
             `{exchange}` yet, and would miss events",
            queue.name
        );
        tracing::info!("the publisher waits, because {reason}");
        let bound = queue
            .bound_by
            .wait_for(|bound_by| if_open(bound_by).is_some());
        if !matches!(timeout_at(deadline, bound).await, Ok(Ok(_))) {
            return Err(Failure::outage(reason));
        }
    }
    Ok(())
}

/// Checks that RabbitMQ still answers on the connections that have bound the queues of this
/// exchange. After a failover, a publisher can reach the new broker before a consumer has missed
/// the heartbeats of the old one.
pub(super) async fn check_connections(uri: &AMQPUri, exchange: &str) -> Outcome {
    let deadline = clock::after(BINDING_TIMEOUT);
    for queue in queues_of(uri, exchange) {
        let Some(connection) = queue.connection() else {
            continue;
        };
        let answer = timeout_at(deadline, connection.create_channel()).await;
        if !matches!(answer, Ok(Ok(_))) && queue.has_consumer() {
            return Err(Failure::outage(format!(
                "RabbitMQ does not answer the consumer `{}` of this process, whose queue may no \
                 longer be bound",
                queue.name
            )));
        }
    }
    Ok(())
}

fn if_open(connection: &Weak<Connection>) -> Option<Arc<Connection>> {
    let connection = connection.upgrade()?;
    connection.status().connected().then_some(connection)
}

fn queues_of(uri: &AMQPUri, exchange: &str) -> Vec<LocalQueue> {
    let mut queues = QUEUES.lock().clone();
    queues.retain(|queue| queue.has_consumer() && queue.receives_from(uri, exchange));
    queues
}
