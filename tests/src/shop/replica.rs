//! What a customer sends to a replica, and how a replica fails.

use axum::{Router, extract::Request};
use futures_util::future::BoxFuture;
use idempotent_runtime::{
    IdempotencyRuntime, Subject,
    store::{StorageKey, Store},
    testing::{Fault, FaultyStore, Operation},
};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::{
    http::{Reply, keyed, send},
    provider::{Order, Plan, Provider},
};

/// The caller of a request, unless a test names another one.
pub const CUSTOMER: &str = "ann";
/// The route of a payment, as operators see it.
pub const ROUTE: &str = "POST /checkout";

/// One replica. The number of an order is also its idempotency key.
#[derive(Clone)]
#[must_use = "the worker ends with its replica"]
pub struct Replica {
    /// The routes `/checkout` and `/invoices/{id}`, which have the same handler.
    pub app: Router,
    /// The runtime of the replica.
    pub runtime: IdempotencyRuntime,
    /// The connection to the store. A `MemoryStore` is used without one.
    pub link: FaultyStore<dyn Store>,
    pub(super) provider: Provider,
}

/// Requests. The futures are boxed, so that their code is not compiled into every test.
impl Replica {
    /// Returns the [`summary`] of the response. A request without a caller gets [`CUSTOMER`].
    pub fn send(&self, mut request: Request) -> BoxFuture<'static, String> {
        let extensions = request.extensions_mut();
        extensions.get_or_insert_with(|| Subject::new(CUSTOMER));
        let app = self.app.clone();
        Box::pin(async move { summary(&send(&app, request).await) })
    }

    /// Pays the total of the cart.
    pub fn pay(&self, order: &str) -> BoxFuture<'static, String> {
        self.send(payment(order))
    }

    /// Pays the total of the cart as another customer.
    pub fn pay_as(&self, customer: &str, order: &str) -> BoxFuture<'static, String> {
        self.send(from_user(customer, order))
    }

    /// Pays this amount. The payload differs from that of [`pay`](Self::pay).
    pub fn pay_with(&self, order: &str, amount: u32) -> BoxFuture<'static, String> {
        let number = order.into();
        let body = json!(Order { number, amount });
        self.send(keyed("/checkout", order, body.to_string()))
    }
}

/// Faults.
impl Replica {
    /// Sends a payment that fails at this step. Returns its id.
    pub async fn fail_at(&self, step: &str, order: &str, plan: Plan) -> StorageKey {
        self.provider.next(&format!("{step} {order}"), plan);
        assert_eq!(self.pay(order).await, "502 workflow-failed");
        self.id(order).await
    }

    /// Leaves payments that are charged, not shipped, and not in doubt. Returns their numbers.
    pub async fn abandon(&self, prefix: &str, count: usize) -> Vec<String> {
        let orders: Vec<_> = (0..count).map(|n| format!("{prefix}{n}")).collect();
        for order in &orders {
            self.fail_at("ship", order, Plan::RefuseConnection).await;
        }
        orders
    }

    /// Starts a payment, and returns when it has reached this call or point.
    pub async fn pay_until(&self, operation: &str, order: &str, plan: Plan) -> JoinHandle<String> {
        let selector = format!("{operation} {order}");
        let calls = self.provider.calls(&selector);
        self.provider.next(&selector, plan);
        let payment = tokio::spawn(self.pay(order));
        self.provider.wait_for_calls(&selector, calls + 1).await;
        payment
    }

    /// Starts a payment, and returns when the first workflow has reached the gate of the provider.
    pub async fn pay_until_gate(&self, order: &str) -> JoinHandle<String> {
        let payment = tokio::spawn(self.pay(order));
        self.provider.wait_for_arrivals(1).await;
        payment
    }

    /// Like [`pay_until_gate`](Self::pay_until_gate), but the lease is never renewed.
    pub async fn freeze_at_gate(&self, order: &str) -> JoinHandle<String> {
        self.link.always(Operation::Renew, Fault::Fail);
        self.pay_until_gate(order).await
    }

    /// The replica dies in this call or at this point of a payment. A call has taken effect by then.
    pub async fn crash_at(&self, operation: &str, order: &str) {
        let payment = self.pay_until(operation, order, Plan::Hang).await;
        self.kill();
        payment.abort();
    }

    /// The store never hears from this replica again.
    pub fn kill(&self) {
        self.link.down(Fault::Hang);
    }

    /// The number of commands that could have changed a journal.
    pub fn journal_writes(&self) -> usize {
        let operations = [Operation::Journal, Operation::Renew, Operation::Complete];
        operations.map(|kind| self.link.seen(kind)).iter().sum()
    }
}

/// A payment without a caller.
pub fn payment(order: &str) -> Request {
    keyed("/checkout", order, json!(order).to_string())
}

/// A payment of this customer.
pub fn from_user(customer: &str, order: &str) -> Request {
    let mut request = payment(order);
    request.extensions_mut().insert(Subject::new(customer));
    request
}

/// The status, followed by `replay`, `unfinished` or the name of a problem.
///
/// A problem must let the client keep its key. Only a 400 and a 422 may have another `retry` field,
/// which is then shown.
pub fn summary(reply: &Reply) -> String {
    let status = reply.status.as_u16();
    if let Some(problem) = reply.problem().strip_prefix("urn:idempotency:") {
        let body: Value = serde_json::from_slice(&reply.body).unwrap();
        match (body["retry"].as_str().unwrap(), status) {
            ("same-key", _) => format!("{status} {problem}"),
            (retry, 400 | 422) => format!("{status} {problem}, retry: {retry}"),
            _ => panic!("the client may not keep its key: {body}"),
        }
    } else if reply.headers.contains_key("x-idempotent-unfinished") {
        format!("{status} unfinished")
    } else if reply.is_replay() {
        format!("{status} replay")
    } else {
        status.to_string()
    }
}
