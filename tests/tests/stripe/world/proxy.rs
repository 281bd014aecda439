//! The emulator ignores `Idempotency-Key`. This proxy adds the rules that Stripe documents for it:
//! the first answer is stored, also a 500, and its repeat is marked. A key in flight gets a 409,
//! and a key with other parameters gets a 400. So does a parameter that the API version lacks.

use std::{collections::HashMap, sync::Arc};

use axum::{
    Json,
    extract::State,
    http::{self, HeaderMap, StatusCode, Uri, header},
    response::{IntoResponse as _, Response},
};
use serde_json::{Value, json};

use super::{
    World,
    account::{Request, error, parameter_error},
    emulator::Answer,
    faults::{Call, Fault},
};

const PINNED_VERSION: &str = "2026-12-16.endive";

#[derive(Default)]
pub(super) struct Keys {
    /// A request in flight has no answer yet.
    entries: HashMap<String, (Request, Option<Answer>)>,
    conflicts: usize,
    mismatches: Vec<Request>,
    interrupted: usize,
    doubtful_refunds: Vec<Request>,
    /// The emulator does not know these. Each list of refunds has them.
    faked_refunds: Vec<Value>,
}

impl World {
    /// How many requests have found their key in flight.
    pub(crate) fn conflicts(&self) -> usize {
        self.keys.lock().conflicts
    }

    /// How many requests have lost their client before the answer.
    pub(crate) fn interrupted(&self) -> usize {
        self.keys.lock().interrupted
    }

    /// The intent and the amount of each partial refund that has got a 500 without an effect.
    pub(crate) fn doubtful_refunds(&self) -> Vec<(String, i64)> {
        let summary = |request: &Request| {
            let amount = request.field("amount").unwrap().parse().unwrap();
            (request.intent(), amount)
        };
        let keys = self.keys.lock();
        keys.doubtful_refunds.iter().map(summary).collect()
    }

    pub(crate) fn end_pending_refund(&self, status: &str) {
        self.change_pending_refund("status", status.into());
    }

    pub(crate) fn change_pending_refund(&self, field: &str, value: Value) {
        self.keys.lock().faked_refunds.last_mut().unwrap()[field] = value;
    }

    pub(crate) fn assert_no_key_had_other_parameters(&self) {
        assert_eq!(self.keys.lock().mismatches, []);
    }
}

pub(super) async fn handle(
    State(world): State<Arc<World>>,
    method: http::Method,
    uri: Uri,
    headers: HeaderMap,
    form: String,
) -> Response {
    let text = |name| Some(headers.get(name)?.to_str().unwrap().to_owned());
    if text(header::AUTHORIZATION.as_str()).as_deref() != Some("Bearer sk_test_shop") {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    let request = Request::new(&method, uri.to_string(), form);
    // Any other version counts as an old one.
    let unknown: &[_] = match text("stripe-version").as_deref() {
        Some(PINNED_VERSION) => &["payment_method_types"],
        _ => &["allowed_payment_method_types", "managed_payments"],
    };
    if let Some(name) = unknown.iter().find(|name| request.has_parameter(name)) {
        let (status, body) = parameter_error("parameter_unknown", name);
        return (status, Json(body)).into_response();
    }
    let key = text("idempotency-key");
    let stored = (key.as_ref()).and_then(|key| world.keys.lock().entries.get(key)?.1.clone());
    // The task continues when the client is killed.
    let (sender, answer) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        let answer = answer_with_faults(&world, &request, key).await;
        world.faults.latency().await;
        world.keys.lock().interrupted += usize::from(sender.send(answer).is_err());
    });
    let answer = answer.await.unwrap();
    let mark = (stored.as_ref() == Some(&answer)).then_some([("Idempotent-Replayed", "true")]);
    (answer.0, mark, Json(answer.1)).into_response()
}

async fn answer_with_faults(world: &World, request: &Request, key: Option<String>) -> Answer {
    let is_known = |key| world.keys.lock().entries.contains_key(key);
    let is_repeat = key.as_ref().is_some_and(is_known);
    let fault = world.faults.next(request.call, is_repeat);
    match fault {
        Some(Fault::Rejected(status)) => return error(status, "rejected"),
        Some(Fault::TemporaryDecline) => {
            world
                .fake_status(&request.intent(), "requires_payment_method")
                .await;
            let (status, mut body) = error(402, "card_declined");
            body["error"]["type"] = "card_error".into();
            body["error"]["decline_code"] = "try_again_later".into();
            return (status, body);
        }
        Some(Fault::FailedRefund | Fault::PendingRefund) => {
            let is_pending = fault == Some(Fault::PendingRefund);
            let refund = json!({
                "id": "re_1",
                "amount": world.intent(&request.intent())["amount"],
                "status": if is_pending { "pending" } else { "failed" },
                "metadata": { "key": request.field("metadata[key]") },
            });
            world.keys.lock().faked_refunds.push(refund.clone());
            return (StatusCode::OK, refund);
        }
        _ => {}
    }
    let answer = match key {
        Some(key) => run_once(world, request, key, fault).await,
        None => run(world, request, fault).await,
    };
    match fault {
        Some(Fault::LostAnswer) => (StatusCode::GATEWAY_TIMEOUT, Value::Null),
        _ => answer,
    }
}

async fn run_once(world: &World, request: &Request, key: String, fault: Option<Fault>) -> Answer {
    {
        let mut keys = world.keys.lock();
        match keys.entries.get(&key) {
            Some((first, _)) if first != request => {
                keys.mismatches.push(request.clone());
                return error(400, "idempotency_error");
            }
            Some((_, Some(answer))) => return answer.clone(),
            Some((_, None)) => {
                keys.conflicts += 1;
                return error(409, "idempotency_key_in_use");
            }
            None => keys.entries.insert(key.clone(), (request.clone(), None)),
        };
    }
    let answer = run(world, request, fault).await;
    let entry = (request.clone(), Some(answer.clone()));
    world.keys.lock().entries.insert(key, entry);
    answer
}

async fn run(world: &World, request: &Request, fault: Option<Fault>) -> Answer {
    world.faults.latency().await;
    match fault {
        Some(Fault::Stored500WithoutEffect) => {
            if request.call == Call::PartialRefund {
                world.keys.lock().doubtful_refunds.push(request.clone());
            }
            return error(500, "api_error");
        }
        Some(Fault::Disputed) => return error(400, "charge_disputed"),
        Some(Fault::CustomerPaysFirst) => world.pay_during_cancel(&request.intent()).await,
        Some(Fault::Held) => world.faults.until_unblocked().await,
        _ => {}
    }
    let mut answer = world.execute(request).await;
    if request.call == Call::ListRefunds {
        let faked = world.keys.lock().faked_refunds.clone();
        answer.1["data"].as_array_mut().unwrap().extend(faked);
    }
    match fault {
        Some(Fault::Stored500WithEffect) => error(500, "api_error"),
        Some(Fault::Stored503WithEffect) => error(503, "api_error"),
        _ => answer,
    }
}
