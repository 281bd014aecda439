//! The emulator has no Checkout Sessions. This adds them by Stripe's documents, with their intents
//! and refunds:
//!
//! - A session is `open`, and then `complete` or `expired`. Only an open one has a `url`, can be
//!   paid, and can be expired.
//! - A debit completes the session at once, but leaves it `unpaid` until the bank has paid.
//! - A free session has no intent.
//! - With Managed Payments, a product needs a tax code.
//! - A read has only the id of the intent, unless it asks to expand it.
//! - Refunds that have not failed cannot exceed the payment.

use std::time::{Duration, UNIX_EPOCH};

use axum::http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{
    World,
    account::{Request, error, parameter_error},
    emulator::{Answer, Method},
    faults::Call,
};

const SESSIONS: &str = "/v1/checkout/sessions";
const PAGE: &str = "https://checkout.stripe.test/";

#[derive(Default)]
pub(crate) struct Sessions(Mutex<State>);

#[derive(Default)]
struct State {
    sessions: Vec<Value>,
    refunds: Vec<Value>,
    are_refunds_pending: bool,
    has_managed_payments: bool,
}

impl Sessions {
    /// Each session of this order, with its intent expanded.
    pub(crate) fn of_order(&self, order: i64) -> Vec<Value> {
        let mut sessions = self.0.lock().sessions.clone();
        sessions.retain(|session| session["client_reference_id"] == order.to_string().as_str());
        sessions
    }

    /// The status of each refund of this order.
    pub(crate) fn refunds(&self, order: i64) -> Vec<String> {
        let sessions = self.of_order(order);
        let state = self.0.lock();
        let intents = sessions.iter().map(|it| &it["payment_intent"]["id"]);
        let refunds = intents.flat_map(|intent| state.refunds_of(intent.as_str().unwrap_or("")));
        let status = |refund: Value| refund["status"].as_str().unwrap().to_owned();
        refunds.map(status).collect()
    }

    pub(crate) fn status(&self, link: &str) -> Value {
        self.0.lock().session(link)["status"].clone()
    }

    pub(crate) fn make_older(&self, link: &str, age: Duration) {
        self.0.lock().session(link)["created"] = (now() - age.as_secs()).into();
    }

    /// Replaces these fields of a session, and sends no event.
    pub(crate) fn overwrite(&self, link: &str, fields: &Value) {
        let mut state = self.0.lock();
        let session = state.session(link).as_object_mut().unwrap();
        session.extend(fields.as_object().unwrap().clone());
    }

    pub(crate) fn set_last_refund_status(&self, status: Option<&str>) {
        self.0.lock().refunds.last_mut().unwrap()["status"] = status.into();
    }

    /// Makes Managed Payments the default of the account.
    pub(crate) fn enable_managed_payments(&self) {
        self.0.lock().has_managed_payments = true;
    }

    /// From now on, a new refund is pending until the test ends it.
    pub(crate) fn delay_refunds(&self) {
        self.0.lock().are_refunds_pending = true;
    }

    /// A person refunds in Stripe's Dashboard.
    pub(crate) fn refund_by_hand(&self, link: &str) {
        let mut state = self.0.lock();
        let id = state.session(link)["id"].clone();
        assert_eq!(state.refund(id.as_str().unwrap()).0, 200);
    }
}

impl State {
    /// Finds a session by its id, its link or the id of its intent.
    fn session(&mut self, text: &str) -> &mut Value {
        let (_, rest) = text.split_once("cs_test_").unwrap();
        let number = rest.split(['/', '?', '&']).next().unwrap();
        &mut self.sessions[number.parse::<usize>().unwrap()]
    }

    fn create(&mut self, request: &Request) -> Answer {
        let fields = [
            "mode",
            "success_url",
            "line_items[0][quantity]",
            "line_items[0][price_data][currency]",
            "line_items[0][price_data][product_data][name]",
        ];
        if fields.iter().any(|name| request.field(name).is_none()) {
            return error(400, "parameter_missing");
        }
        let is_managed = request.field("managed_payments[enabled]");
        if is_managed.map_or(self.has_managed_payments, |value| value != "false") {
            return parameter_error("parameter_missing", "line_items[0]");
        }
        if request
            .field("line_items[0][price_data][product_data][name]")
            .as_deref()
            == Some("")
        {
            return parameter_error("parameter_invalid_empty", "line_items[0]");
        }
        let cents = request.field("line_items[0][price_data][unit_amount]");
        let id = format!("cs_test_{}", self.sessions.len());
        let session = json!({
            "id": id,
            "object": "checkout.session",
            "amount_total": cents.unwrap().parse::<i64>().unwrap(),
            "client_reference_id": request.field("client_reference_id"),
            "created": now(),
            "metadata": request.field("metadata[shop]").map(|shop| json!({ "shop": shop })),
            "payment_intent": null,
            "payment_status": "unpaid",
            "status": "open",
            "url": format!("{PAGE}{id}"),
        });
        self.sessions.push(session.clone());
        (StatusCode::OK, session)
    }

    fn read(&mut self, path: &str) -> Value {
        let mut session = self.session(path).clone();
        if !path.ends_with("?expand%5B%5D=payment_intent") {
            session["payment_intent"] = session["payment_intent"]["id"].clone();
        }
        session
    }

    fn refunds_of(&self, intent: &str) -> Vec<Value> {
        let mut refunds = self.refunds.clone();
        refunds.retain(|refund| refund["payment_intent"] == intent);
        refunds
    }

    fn refund(&mut self, session: &str) -> Answer {
        let intent = self.session(session)["payment_intent"].clone();
        if intent["status"] != "succeeded" {
            return error(400, "payment_intent_unexpected_state");
        }
        let earlier = self.refunds_of(intent["id"].as_str().unwrap());
        if earlier.iter().any(|refund| refund["status"] != "failed") {
            return error(400, "charge_already_refunded");
        }
        let refund = json!({
            "id": format!("re_{}", self.refunds.len()),
            "amount": intent["amount"],
            "payment_intent": intent["id"],
            "status": if self.are_refunds_pending { "pending" } else { "succeeded" },
        });
        self.refunds.push(refund.clone());
        (StatusCode::OK, refund)
    }
}

impl World {
    /// Returns `None` for a request that the emulator knows.
    pub(super) async fn execute_for_session(&self, request: &Request) -> Option<Answer> {
        let subject = request.field("payment_intent");
        let subject = subject.as_ref().unwrap_or(&request.path);
        if subject != SESSIONS && !subject.contains("cs_test_") {
            return None;
        }
        if request.call == Call::Cancel && !self.expire_session(subject).await {
            return Some(error(400, "invalid_request_error"));
        }
        let mut state = self.sessions.0.lock();
        Some(match request.call {
            Call::Create => state.create(request),
            Call::FullRefund => state.refund(subject),
            Call::ListRefunds => {
                let intent = state.session(subject)["payment_intent"]["id"].clone();
                let refunds = state.refunds_of(intent.as_str().unwrap());
                (StatusCode::OK, json!({ "data": refunds }))
            }
            _ => (StatusCode::OK, state.read(subject)),
        })
    }

    /// Stripe also does this by itself, after a day. Returns false if the session is not open.
    pub(crate) async fn expire_session(&self, link: &str) -> bool {
        self.change_session(link, "open", |session| {
            session["status"] = "expired".into();
            session["url"] = Value::Null;
        })
        .await
    }

    /// The customer submits Stripe's page. Returns false if the link is dead.
    pub(crate) async fn pay_session(&self, link: &str, method: Method) -> bool {
        self.change_session(link, "open", |session| {
            let status = match method {
                Method::Card => "succeeded",
                Method::Debit => "processing",
                _ => "requires_payment_method",
            };
            if session["amount_total"] != 0 {
                set_intent(session, status);
            }
            if status != "requires_payment_method" {
                session["status"] = "complete".into();
                session["url"] = Value::Null;
            }
        })
        .await
    }

    /// The bank pays or returns a debit.
    pub(crate) async fn settle_session(&self, link: &str, is_paid: bool) {
        let status = if is_paid {
            "succeeded"
        } else {
            "requires_payment_method"
        };
        let settle = |session: &mut Value| set_intent(session, status);
        assert!(self.change_session(link, "complete", settle).await);
    }

    /// Changes a session that has this status, and sends its event.
    async fn change_session(
        &self,
        link: &str,
        status: &str,
        change: impl FnOnce(&mut Value),
    ) -> bool {
        let session = {
            let mut state = self.sessions.0.lock();
            let session = state.session(link);
            if session["status"] != status {
                return false;
            }
            change(session);
            session.clone()
        };
        if session["status"] != "open" {
            self.webhooks.send(&session).await;
        }
        true
    }
}

fn set_intent(session: &mut Value, status: &str) {
    let id = format!("pi_{}", session["id"].as_str().unwrap());
    if session["payment_intent"]["status"] == "processing" {
        session["is_delayed"] = true.into();
    }
    let intent = json!({ "id": id, "amount": session["amount_total"], "status": status });
    session["payment_intent"] = intent;
    if status == "succeeded" {
        session["payment_status"] = "paid".into();
    }
}

/// The event that reports the last change of a session. `None` for any other object.
pub(super) fn event_type(object: &Value) -> Option<&'static str> {
    if object["object"] != "checkout.session" {
        return None;
    }
    Some(if object["status"] == "expired" {
        "checkout.session.expired"
    } else if object["is_delayed"] != true {
        "checkout.session.completed"
    } else if object["payment_status"] == "paid" {
        "checkout.session.async_payment_succeeded"
    } else {
        "checkout.session.async_payment_failed"
    })
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}
