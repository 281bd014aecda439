//! The program `localstripe`. Its license is the GPL, so the tests only run it, and talk HTTP to it.

use std::process::Stdio;

use axum::http::{self, StatusCode};
use idempotent_tests::{example::workspace, free_port, wait::eventually};
use reqwest::Client;
use serde_json::Value;
use tokio::process::{Child, Command};

/// The emulator saves all its objects to a file whenever it adds one. On a slow machine, requests
/// would then time out, and each of their retries would add another object.
const RUN_WITHOUT_SAVING: &str = "import pickle, runpy
pickle.dump = lambda *args, **options: None
runpy.run_module('localstripe', run_name='__main__')";

pub(super) type Answer = (StatusCode, Value);

/// A way to pay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Method {
    Card,
    DeclinedCard,
    ThreeDSecure,
    Debit,
    FailingDebit,
    /// Stripe does not know its id.
    MadeUp,
}

impl Method {
    pub(crate) fn payment_type(self) -> &'static str {
        match self {
            Self::Debit | Self::FailingDebit => "sepa_debit",
            _ => "card",
        }
    }
}

/// The process ends with this value.
pub(crate) struct Emulator {
    _process: Child,
    url: String,
    client: Client,
}

impl Emulator {
    #[expect(clippy::expect_used, reason = "the message says what to install")]
    pub(super) async fn start() -> Self {
        let port = free_port();
        let process = Command::new(workspace().join("target/localstripe/bin/python"))
            .args(["-c", RUN_WITHOUT_SAVING, "--from-scratch", "--port"])
            .arg(port.to_string())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .expect("run `scripts/test`, which installs localstripe");
        let client = Client::builder().no_proxy().build().unwrap();
        let url = format!("http://127.0.0.1:{port}");
        let is_listening = async || client.get(&url).send().await.is_ok();
        eventually("localstripe is listening", is_listening).await;
        Self {
            _process: process,
            url,
            client,
        }
    }

    /// Returns the id of a new payment method. The numbers are Stripe's test numbers.
    pub(crate) async fn payment_method(&self, method: Method) -> String {
        let card = "type=card&card[exp_month]=12&card[exp_year]=2099&card[cvc]=123&card[number]";
        let debit = "type=sepa_debit&sepa_debit[iban]";
        let form = match method {
            Method::Card => format!("{card}=4242424242424242"),
            Method::DeclinedCard => format!("{card}=4000000000000341"),
            Method::ThreeDSecure => format!("{card}=4000002760003184"),
            Method::Debit => format!("{debit}=DE89370400440532013000"),
            Method::FailingDebit => format!("{debit}=DE62370400440532013001"),
            Method::MadeUp => return "pm_madeup".to_owned(),
        };
        self.create("/v1/payment_methods", &form).await
    }

    /// Returns the id of the new object.
    pub(crate) async fn create(&self, path: &str, form: &str) -> String {
        let (status, object) = self.post(path, form).await;
        assert_eq!(status, 200, "{object}");
        object["id"].as_str().unwrap().to_owned()
    }

    /// Makes the emulator send its own events, which it signs itself.
    pub(crate) async fn add_endpoint(&self, url: &str, secret: &str) {
        let form = format!("url={url}&secret={secret}");
        assert_eq!(self.post("/_config/webhooks/shop", &form).await.0, 200);
    }

    pub(crate) async fn list(&self, path: &str) -> Vec<Value> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let (_, mut list) = self.get(&format!("{path}{separator}limit=10000")).await;
        serde_json::from_value(list["data"].take()).unwrap()
    }

    pub(super) async fn get(&self, path: &str) -> Answer {
        self.send(http::Method::GET, path, "").await
    }

    pub(super) async fn post(&self, path: &str, form: &str) -> Answer {
        self.send(http::Method::POST, path, form).await
    }

    async fn send(&self, method: http::Method, path: &str, form: &str) -> Answer {
        let request = self.client.request(method, format!("{}{path}", self.url));
        let request = request
            .bearer_auth("sk_test_emulator")
            .header("Content-Type", "application/x-www-form-urlencoded")
            .body(form.to_owned());
        let response = request.send().await.unwrap();
        let status = response.status();
        let mut body: Value = response.json().await.unwrap_or_default();
        // The emulator gives all errors one type.
        if status == 402 {
            body["error"]["type"] = "card_error".into();
        }
        (status, body)
    }
}
