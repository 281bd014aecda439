//! The provider over HTTP. It runs in the test process, so it survives the kill of a replica.

use std::{
    io::{self, ErrorKind},
    time::Duration,
};

use axum::{Json, Router, http::StatusCode, routing::post};
use reqwest::Client;
use tokio::{net::TcpListener, task::JoinSet, time::sleep};

use super::{Answer, Call, Order, Provider, is_refused};

/// The status of `Plan::RefuseConnection`.
const REFUSED: StatusCode = StatusCode::TOO_MANY_REQUESTS;

/// The server stops when this is dropped.
pub struct ProviderServer {
    /// The URL for a [`ProviderClient`].
    pub url: String,
    _task: JoinSet<io::Result<()>>,
}

impl Provider {
    /// Starts a server, which waits for `latency` between an effect and its response.
    pub async fn serve(&self, latency: Duration) -> ProviderServer {
        let provider = self.clone();
        let respond = move |Json(call): Json<Call>| async move {
            let answer = provider.receive(call).await;
            sleep(latency).await;
            match answer {
                Ok(answer) => Ok(Json(answer)),
                Err(error) if is_refused(&error) => Err(REFUSED),
                Err(_) => Err(StatusCode::INTERNAL_SERVER_ERROR),
            }
        };
        let app = Router::new().route("/", post(respond));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let mut task = JoinSet::new();
        task.spawn(axum::serve(listener, app).into_future());
        ProviderServer { url, _task: task }
    }
}

/// Calls the provider from another process.
pub struct ProviderClient {
    http: Client,
    url: String,
    sender: String,
}

impl ProviderClient {
    /// The log of the provider shows `sender` with each call.
    pub fn new(url: &str, sender: &str) -> Self {
        Self {
            http: Client::builder().no_proxy().build().expect("a client"),
            url: url.into(),
            sender: sender.into(),
        }
    }

    /// Like [`Provider::send`].
    pub async fn send(&self, operation: &str, key: String, order: Order) -> io::Result<Answer> {
        let call = Call {
            sender: Some(self.sender.clone()),
            operation: operation.into(),
            order,
            key: Some(key),
        };
        self.post(&call)
            .await
            .map_err(|error| match error.status() {
                Some(REFUSED) => ErrorKind::ConnectionRefused.into(),
                _ => io::Error::other(error),
            })
    }

    async fn post(&self, call: &Call) -> reqwest::Result<Answer> {
        let response = self.http.post(&self.url).json(call).send().await?;
        response.error_for_status()?.json().await
    }
}
