//! Sends each order several times, as clients do that got no response, and checks what was created.

use std::{
    collections::HashSet,
    error::Error,
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
    time::Duration,
};

use axum::{
    body::{Body, Bytes},
    http::{Request, Response, StatusCode, header},
};
use http_body_util::BodyExt as _;
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use serde::Deserialize;
use serde_json::json;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// How many requests are sent at the same time.
const CLIENTS: usize = 64;
/// With the default settings, a duplicate waits 5 seconds for the first request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// With the default settings, a copy that is killed blocks its keys for 30 seconds.
const RETRY_TIMEOUT: Duration = Duration::from_mins(1);

type Problem = Box<dyn Error + Send + Sync>;

pub(crate) struct Storm {
    /// The running copies of this program.
    urls: Vec<String>,
    orders: usize,
    /// How often each order is sent.
    duplicates: usize,
    /// How many milliseconds the shop works on each order.
    work_ms: u64,
    /// All keys start with this name, so that no earlier storm has used them.
    name: String,
    http: Client<HttpConnector, Body>,
}

/// An order in the list of a copy.
#[derive(PartialEq, Eq, Hash, Deserialize)]
struct Row {
    id: usize,
    /// The copy that has created the order.
    copy: String,
    key: Option<String>,
}

impl Storm {
    pub(crate) fn new(urls: Vec<String>, orders: usize, duplicates: usize, work_ms: u64) -> Self {
        Self {
            urls,
            orders,
            duplicates,
            work_ms,
            name: format!("storm-{:016x}", RandomState::new().hash_one(())),
            http: Client::builder(TokioExecutor::new()).build_http(),
        }
    }

    /// Sends all requests and prints what came back. Fails unless each order was created once.
    pub(crate) async fn run(self) -> Result<(), String> {
        for url in &self.urls {
            if self.rows(url).await.is_err() {
                let address = url.trim_start_matches("http://");
                return Err(format!(
                    "no copy of this program answers at {url}: start one with `cargo run -p orders -- --listen {address}`"
                ));
            }
        }

        let storm = Arc::new(self);
        let clients = (0..CLIENTS).map(|first| Arc::clone(&storm).client(first));
        let results = clients.collect::<JoinSet<_>>().join_all().await;

        let mut runs = 0;
        let mut replays = 0;
        let mut failures = Vec::new();
        let mut responses = HashSet::new();
        for result in results.into_iter().flatten() {
            match result {
                Ok((key, response)) => {
                    if response.headers().contains_key("x-idempotent-replay") {
                        replays += 1;
                    } else {
                        runs += 1;
                    }
                    responses.insert((key, response.into_body()));
                }
                Err(problem) => failures.push(problem),
            }
        }

        // A set, because copies that share a database list the same orders.
        let mut rows = HashSet::new();
        for url in &storm.urls {
            match storm.rows(url).await {
                Ok(listed) => rows.extend(listed),
                Err(_) => {
                    println!("{url} has stopped: orders that only this copy knows are not counted");
                }
            }
        }
        let keys: HashSet<_> = rows.iter().map(|row| &row.key).collect();

        println!(
            "orders sent     {:>6}  {} times each",
            storm.orders, storm.duplicates
        );
        println!("handler runs    {runs:>6}");
        println!("replays         {replays:>6}");
        println!("failures        {:>6}", failures.len());
        println!("orders created  {:>6}", rows.len());
        if let Some(problem) = failures.first() {
            return Err(format!(
                "some requests failed, the first one with: {problem}"
            ));
        }
        if rows.len() > keys.len() || responses.len() > storm.orders {
            return Err("some orders were created more than once. Do all copies use the same store, such as `--store redis://127.0.0.1:6379`?".to_owned());
        }
        println!("Each order was created once, and all its duplicates got the same response.");
        Ok(())
    }

    /// Sends every 64th request, one after another. Returns the responses with their idempotency
    /// keys.
    async fn client(
        self: Arc<Self>,
        first: usize,
    ) -> Vec<Result<(String, Response<Bytes>), Problem>> {
        let mut results = Vec::new();
        for number in (first..self.orders * self.duplicates).step_by(CLIENTS) {
            let key = format!("{}-{}", self.name, number / self.duplicates);
            let response = self.order(number, &key).await;
            results.push(response.map(|response| (key, response)));
        }
        results
    }

    /// Sends an order again and again until it is created.
    async fn order(&self, number: usize, key: &str) -> Result<Response<Bytes>, Problem> {
        let order = json!({ "item": "tea", "quantity": 1, "delay_ms": self.work_ms }).to_string();
        let start = Instant::now();
        // Each attempt goes to the next copy, as behind a load balancer.
        let mut urls = self.urls.iter().cycle().skip(number % self.urls.len());
        loop {
            let url = urls.next().ok_or("there is no copy")?;
            let request = Request::post(format!("{url}/orders"))
                .header("Idempotency-Key", format!("\"{key}\""))
                .header(header::CONTENT_TYPE, "application/json")
                .body(Body::from(order.clone()))?;
            let problem = match self.send(request).await {
                Ok(response) if response.status() == StatusCode::CREATED => return Ok(response),
                Ok(response) => {
                    let text = String::from_utf8_lossy(response.body());
                    format!("{}: {text}", response.status()).into()
                }
                Err(error) => error,
            };
            if start.elapsed() > RETRY_TIMEOUT {
                return Err(problem);
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// The orders of this storm that a copy lists.
    async fn rows(&self, url: &str) -> Result<Vec<Row>, Problem> {
        let request = Request::get(format!("{url}/orders")).body(Body::empty())?;
        let mut rows: Vec<Row> = serde_json::from_slice(self.send(request).await?.body())?;
        rows.retain(|row| matches!(&row.key, Some(key) if key.starts_with(&self.name)));
        Ok(rows)
    }

    /// Sends a request and reads the whole response.
    async fn send(&self, request: Request<Body>) -> Result<Response<Bytes>, Problem> {
        let exchange = async {
            let (head, body) = self.http.request(request).await?.into_parts();
            Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
        };
        timeout(REQUEST_TIMEOUT, exchange).await?
    }
}
