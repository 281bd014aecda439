//! Runs a request in the emulator, with the rules of Stripe that the emulator lacks. A debit needs a
//! mandate, and is `processing` until the test settles it. Refunds cannot exceed the payment. Each
//! change of an intent sends an event.

use std::collections::HashSet;

use axum::http::{self, StatusCode};
use idempotent_tests::wait::eventually;
use reqwest::Url;
use serde_json::{Value, json};

use super::{World, emulator::Answer, faults::Call};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) call: Call,
    pub(super) path: String,
    form: String,
}

impl Request {
    pub(super) fn new(method: &http::Method, path: String, form: String) -> Self {
        let call = match (method.as_str(), path.as_str()) {
            ("GET", path) if path.starts_with("/v1/refunds?") => Call::ListRefunds,
            ("GET", _) => Call::Read,
            (_, "/v1/refunds") if form.contains("amount=") => Call::PartialRefund,
            (_, "/v1/refunds") => Call::FullRefund,
            (_, path) if path.ends_with("/confirm") => Call::Confirm,
            (_, path) if path.ends_with("/cancel") => Call::Cancel,
            (_, path) if path.ends_with("/expire") => Call::Cancel,
            _ => Call::Create,
        };
        Self { call, path, form }
    }

    pub(super) fn field(&self, name: &str) -> Option<String> {
        let url = Url::parse(&format!("form:?{}", self.form)).unwrap();
        let (_, value) = url.query_pairs().find(|(key, _)| key == name)?;
        Some(value.into_owned())
    }

    /// This also finds a list or an object, such as `name[0]`.
    pub(super) fn has_parameter(&self, name: &str) -> bool {
        let url = Url::parse(&format!("form:?{}", self.form)).unwrap();
        let mut pairs = url.query_pairs();
        pairs.any(|(key, _)| key.split('[').next() == Some(name))
    }

    /// The emulator has an old API version, with another name for the list of payment types.
    fn for_emulator(&self) -> Self {
        let form = (self.form).replace("allowed_payment_method_types", "payment_method_types");
        Self::new(&http::Method::POST, self.path.clone(), form)
    }

    pub(super) fn intent(&self) -> String {
        let in_path = || self.path.split('/').nth(3).unwrap().to_owned();
        self.field("payment_intent").unwrap_or_else(in_path)
    }
}

#[derive(Default)]
pub(super) struct Account {
    debits: HashSet<String>,
    /// The emulator gets the confirmation of these debits when the test settles them.
    processing: HashSet<String>,
    paid_during_cancel: usize,
}

pub(super) fn error(status: u16, code: &str) -> Answer {
    let body = json!({ "error": { "code": code } });
    (StatusCode::from_u16(status).unwrap(), body)
}

pub(super) fn parameter_error(code: &str, parameter: &str) -> Answer {
    let body = json!({ "error": { "code": code, "param": parameter } });
    (StatusCode::BAD_REQUEST, body)
}

impl World {
    pub(super) async fn execute(&self, request: &Request) -> Answer {
        if let Some(answer) = self.execute_for_session(request).await {
            return answer;
        }
        match request.call {
            Call::ListRefunds => return self.emulator.get(&request.path).await,
            Call::Read => return (StatusCode::OK, self.intent(&request.intent())),
            _ => {}
        }
        let mut account = self.account.lock().await;
        let (answer, intent) = match request.call {
            Call::FullRefund | Call::PartialRefund => return self.refund(request).await,
            Call::Create => {
                let request = request.for_emulator();
                let answer = self.emulator.post(&request.path, &request.form).await;
                let Some(intent) = answer.1["id"].as_str().map(str::to_owned) else {
                    return answer;
                };
                if request.field("payment_method_types[]").unwrap() == "sepa_debit" {
                    account.debits.insert(intent.clone());
                }
                (answer, intent)
            }
            _ => (self.change(&mut account, request).await, request.intent()),
        };
        self.refresh(account, &intent).await;
        answer
    }

    /// The customer passes or fails 3-D Secure. Returns false if the intent does not wait for it.
    pub(crate) async fn authenticate(&self, client_secret: &str, success: bool) -> bool {
        let (intent, _) = client_secret.split_once("_secret_").unwrap();
        let account = self.account.lock().await;
        let path = format!("/v1/payment_intents/{intent}/_authenticate");
        let form = format!("client_secret={client_secret}&success={success}");
        let (status, _) = self.emulator.post(&path, &form).await;
        self.refresh(account, intent).await;
        status.is_success()
    }

    pub(super) async fn pay_during_cancel(&self, intent: &str) {
        let intent = self.intent(intent);
        let secret = intent["client_secret"].as_str().unwrap();
        if self.authenticate(secret, true).await {
            self.account.lock().await.paid_during_cancel += 1;
        }
    }

    pub(crate) async fn paid_during_cancel(&self) -> usize {
        self.account.lock().await.paid_during_cancel
    }

    /// Reads return this status until the next change of the intent.
    pub(crate) async fn fake_status(&self, intent: &str, status: &str) {
        self.intents.lock().get_mut(intent).unwrap()["status"] = status.into();
        self.webhooks.send(&self.intent(intent)).await;
    }

    pub(crate) fn is_processing(&self, intent: &str) -> bool {
        self.intent(intent)["status"] == "processing"
    }

    /// The bank pays or returns a debit that is processing.
    pub(crate) async fn settle(&self, intent: &str) {
        let path = intent_path(intent);
        self.emulator.post(&format!("{path}/confirm"), "").await;
        let has_ended = async || self.emulator.get(&path).await.1["status"] != "processing";
        eventually("the emulator ends the debit", has_ended).await;
        let mut account = self.account.lock().await;
        assert!(account.processing.remove(intent));
        self.refresh(account, intent).await;
    }

    /// Confirms or cancels. The emulator accepts no parameter of these requests.
    async fn change(&self, account: &mut Account, request: &Request) -> Answer {
        let intent = request.intent();
        if account.processing.contains(&intent) {
            return error(400, "payment_intent_unexpected_state");
        }
        let is_debit = request.call == Call::Confirm && account.debits.contains(&intent);
        if !is_debit || self.intent(&intent)["status"] != "requires_confirmation" {
            return self.emulator.post(&request.path, "").await;
        }
        let mandate = ["[type]", "[online][ip_address]", "[online][user_agent]"];
        let has = |name| request.field(&format!("mandate_data[customer_acceptance]{name}"));
        if mandate.into_iter().map(has).any(|value| value.is_none()) {
            return error(400, "parameter_missing");
        }
        let mut object = self.intent(&intent);
        object["status"] = "processing".into();
        account.processing.insert(intent);
        (StatusCode::OK, object)
    }

    async fn refund(&self, request: &Request) -> Answer {
        let id = request.intent();
        let intent = self.intent(&id);
        if intent["status"] != "succeeded" {
            return error(400, "payment_intent_unexpected_state");
        }
        let path = format!("/v1/refunds?payment_intent={id}");
        let amount = |object: &Value| object["amount"].as_i64().unwrap();
        let refunded: i64 = self.emulator.list(&path).await.iter().map(amount).sum();
        let left = amount(&intent) - refunded;
        if left == 0 {
            return error(400, "charge_already_refunded");
        }
        let form = match request.field("amount") {
            Some(cents) if cents.parse::<i64>().unwrap() > left => {
                return parameter_error("amount_too_large", "amount");
            }
            Some(_) => request.form.clone(),
            None => format!("{}&amount={left}", request.form),
        };
        self.emulator.post(&request.path, &form).await
    }

    pub(super) fn intent(&self, id: &str) -> Value {
        self.intents.lock()[id].clone()
    }

    /// Call this after each change. It sends an event for a new status. The shop may call back
    /// before it answers the event, so this releases the lock first.
    async fn refresh(&self, account: tokio::sync::MutexGuard<'_, Account>, id: &str) {
        let (_, mut intent) = self.emulator.get(&intent_path(id)).await;
        if account.processing.contains(id) {
            intent["status"] = "processing".into();
        }
        let before = self.intents.lock().insert(id.to_owned(), intent.clone());
        drop(account);
        if before.is_none_or(|before| before["status"] != intent["status"]) {
            self.webhooks.send(&intent).await;
        }
    }
}

fn intent_path(intent: &str) -> String {
    format!("/v1/payment_intents/{intent}")
}
