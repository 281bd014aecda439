//! The HTTP client of another service: the bank or the mail service.

use std::time::Duration;

use reqwest::{Client, Response, Url, redirect::Policy};
use serde::Serialize;

pub(crate) struct Provider {
    http: Client,
    url: Url,
    token: String,
}

impl Provider {
    pub(crate) fn new(url: Url, token: String) -> reqwest::Result<Self> {
        let http = Client::builder()
            // Without redirects and retries, a failed connection proves that nothing was sent.
            .redirect(Policy::limited(0))
            .retry(reqwest::retry::never())
            .connect_timeout(Duration::from_secs(3))
            .timeout(Duration::from_secs(8))
            .build()?;
        Ok(Self { http, url, token })
    }

    pub(crate) async fn post(&self, key: &str, body: impl Serialize) -> reqwest::Result<Response> {
        let request = self.http.post(self.url.clone()).bearer_auth(&self.token);
        let request = request.header("Idempotency-Key", key).json(&body);
        request.send().await?.error_for_status()
    }

    pub(crate) async fn get(&self, id: &str) -> reqwest::Result<Response> {
        let url = format!("{}/{id}", self.url.as_str().trim_end_matches('/'));
        let request = self.http.get(url).bearer_auth(&self.token);
        request.send().await?.error_for_status()
    }
}

pub(crate) fn has_status(error: &reqwest::Error, statuses: &[u16]) -> bool {
    let status = error.status();
    status.is_some_and(|status| statuses.contains(&status.as_u16()))
}
