//! The guide's recipe for a call to a bank that has no idempotency keys.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    BoxError, Extension, Router,
    http::StatusCode,
    routing::{get, post},
};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, MemoryStore, Settings, idempotent,
    operator::{JournalFilter, OpenJournal},
    workflow::{CallSafety, Steps, Workflow},
};
use idempotent_tests::{
    black_hole::BlackHole,
    http::{keyed, send},
    log::Log,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::net::TcpListener;

struct Bank {
    http: reqwest::Client,
    url: String,
}

// A handler with the option `workflow` returns this value.
#[derive(Serialize, Deserialize)]
struct Payout {
    user: u64,
    cents: u64,
}

#[derive(Deserialize)]
struct Wire {
    id: String,
    status: String,
}

impl Workflow for Payout {
    const NAME: &str = "payout";
    type State = Bank;
    type Response = StatusCode;

    async fn run(self, bank: &Bank, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        let send = async |key: String| {
            // An operator finds the wire by this reference.
            let body = json!({ "user": self.user, "cents": self.cents, "reference": key });
            let request = bank.http.post(&bank.url).json(&body);
            let response = request.send().await?;
            if let Err(error) = response.error_for_status_ref() {
                // `or_result` drops the error, so only the log keeps the answer.
                let status = response.status();
                let reason = response.text().await.unwrap_or_default();
                tracing::warn!(key, %status, ?reason, "the bank has answered with an error");
                return Err(error);
            }
            response.json().await.map(|wire: Wire| Some(wire.id))
        };
        let input = (self.user, self.cents);
        let wire = steps
            .call("wire", &input, CallSafety::AtMostOnce, send)
            // The bank has refused this payout for good, so the call ends with a result.
            .no_effect_if(|error| has_status(error, &[400, 422]))
            .or_result(None)
            // The bank has wired nothing, and the call is tried again later.
            .no_effect_if(|error| error.is_connect() || has_status(error, &[401, 403, 429]))
            // If nothing was wired after ten minutes, or an operator has cancelled, give up.
            .skip_after(Duration::from_mins(10))
            .await?;
        // The bank can still refuse or fail a wire that it has accepted with a 2xx.
        if let Ok(Some(id)) = wire {
            let late_after = Duration::from_hours(7 * 24);
            let check = |is_late| is_paid(bank, &id, is_late);
            if steps.wait("result", &id, late_after, check).await? {
                return Ok(StatusCode::CREATED);
            }
        }
        // If an earlier step has reserved the money, free it here in another step.
        Ok(StatusCode::PAYMENT_REQUIRED)
    }
}

/// Returns `None` while the wire is pending.
async fn is_paid(bank: &Bank, id: &str, is_late: bool) -> Result<Option<bool>, BoxError> {
    let response = bank.http.get(format!("{}/{id}", bank.url)).send().await?;
    let wire: Wire = response.error_for_status()?.json().await?;
    match wire.status.as_str() {
        "paid" => Ok(Some(true)),
        "refused" | "failed" => Ok(Some(false)),
        "pending" if !is_late => Ok(None),
        status => Err(format!("the wire has the status {status:?}: ask the bank").into()),
    }
}

fn has_status(error: &reqwest::Error, statuses: &[u16]) -> bool {
    let status = error.status();
    status.is_some_and(|status| statuses.contains(&status.as_u16()))
}

fn http_client() -> reqwest::Result<reqwest::Client> {
    reqwest::Client::builder()
        // A redirect becomes an error. With `Policy::none()`, `error_for_status` would accept it.
        .redirect(reqwest::redirect::Policy::limited(0))
        .retry(reqwest::retry::never())
        // Without this, an address that drops packets ends in `call_timeout`, and so in doubt.
        .connect_timeout(Duration::from_secs(5))
        .build()
}

#[idempotent(workflow)]
async fn pay_out() -> Payout {
    Payout { user: 1, cents: 5 }
}

fn app(bank: SocketAddr) -> (Router, IdempotencyRuntime) {
    let bank = Bank {
        http: http_client().unwrap(),
        url: format!("http://{bank}"),
    };
    let without_worker = Settings::default().workflows(|workflows| workflows.worker_concurrency(0));
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .store(MemoryStore::new())
        .settings(without_worker);
    let runtime = runtime.workflow::<Payout>(bank).build().unwrap();
    let app = Router::new().route("/", post(pay_out));
    (app.layer(Extension(runtime.clone())), runtime)
}

/// A service and its bank.
struct Service {
    app: Router,
    runtime: IdempotencyRuntime,
    /// The bank's answers to the next wires.
    answers: Arc<Mutex<Vec<u16>>>,
    /// The current status of the wire.
    status: Arc<Mutex<&'static str>>,
}

impl Service {
    async fn start(answers: &[u16], status: &'static str) -> Self {
        let answers = Arc::new(Mutex::new(answers.to_vec()));
        let status = Arc::new(Mutex::new(status));
        let (left, current) = (Arc::clone(&answers), Arc::clone(&status));
        let wire = move || json!({ "id": "wire-1", "status": *current.lock() }).to_string();
        let read = wire.clone();
        let create = async move || {
            let status = StatusCode::from_u16(left.lock().remove(0)).unwrap();
            let body = match status.as_u16() {
                ..400 => wire(),
                _ => "reference is too long".to_owned(),
            };
            (status, [("location", "/elsewhere")], body)
        };
        let bank = Router::new()
            .route("/", post(create))
            .route("/wire-1", get(async move || read()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (app, runtime) = app(listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, bank).into_future());
        Self {
            app,
            runtime,
            answers,
            status,
        }
    }

    async fn pay_out(&self) -> StatusCode {
        send(&self.app, keyed("/", "k", "")).await.status
    }

    async fn open_journal(&self) -> OpenJournal {
        let page = self
            .runtime
            .operator()
            .journals(&JournalFilter::new())
            .await;
        page.unwrap().journals.remove(0)
    }
}

/// Sends one request three times. The bank gives these answers, and must get no further wire.
async fn statuses_if_the_bank_answers(answers: &[u16]) -> Vec<StatusCode> {
    let service = Service::start(answers, "paid").await;
    let mut statuses = Vec::new();
    for _ in 0..3 {
        statuses.push(service.pay_out().await);
    }
    assert_eq!(*service.answers.lock(), [0; 0]);
    statuses
}

#[tokio::test]
async fn only_the_status_paid_is_a_payment() {
    for (status, expected) in [("paid", 201), ("refused", 402), ("in_review", 202)] {
        let service = Service::start(&[202], status).await;
        assert_eq!(service.pay_out().await, expected, "{status}");
    }
}

#[tokio::test]
async fn a_pending_wire_ends_with_its_later_status() {
    for (later, expected) in [("paid", 201), ("failed", 402)] {
        let service = Service::start(&[202], "pending").await;
        assert_eq!(service.pay_out().await, 202);

        *service.status.lock() = later;
        let id = format!("request:{}", service.open_journal().await.id);
        service.runtime.wake(&id).await.unwrap();
        assert_eq!(service.pay_out().await, expected);
    }
}

#[tokio::test]
async fn a_cancelled_payout_is_not_wired() {
    let service = Service::start(&[429, 201], "paid").await;
    assert_eq!(service.pay_out().await, 502);
    let id = service.open_journal().await.id;
    service.runtime.operator().cancel(id).await.unwrap();
    assert_eq!(service.pay_out().await, 402);
    assert_eq!(*service.answers.lock(), [201]);
}

#[tokio::test]
async fn a_payout_ends_after_a_refusal() {
    assert_eq!(statuses_if_the_bank_answers(&[400]).await, [402; 3]);
    let after_a_retry = statuses_if_the_bank_answers(&[429, 422]).await;
    assert_eq!(after_a_retry, [502, 402, 402]);
}

#[tokio::test]
async fn a_payout_is_sent_again_only_if_the_bank_has_wired_nothing() {
    let busy = statuses_if_the_bank_answers(&[429, 201]).await;
    assert_eq!(busy, [502, 201, 201]);
    for unclear in [302, 307, 409, 500] {
        let statuses = statuses_if_the_bank_answers(&[unclear]).await;
        assert_eq!(statuses, [502, 409, 409]);
    }
}

#[tokio::test]
async fn the_status_and_the_reason_of_a_refusal_are_logged() {
    let (log, _guard) = Log::begin();
    statuses_if_the_bank_answers(&[400]).await;
    let [line] = log.with("reference is too long").try_into().unwrap();
    assert!(line.contains("400 Bad Request"), "{line}");
}

#[tokio::test(start_paused = true)]
async fn a_bank_that_drops_packets_needs_no_operator() {
    let bank = BlackHole::start();
    let (app, _) = app(bank.address);
    for _ in 0..2 {
        assert_eq!(send(&app, keyed("/", "k", "")).await.status, 502);
    }
}
