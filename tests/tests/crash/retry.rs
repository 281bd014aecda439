//! Kills a service, starts the next one, and sends the request again.

use std::time::Duration;

use futures_util::future::join_all;
use idempotent_tests::{
    example::is_replay,
    process::{Kill, Process},
};
use reqwest::Client;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::{
    database::ServiceDatabase,
    points::{KillPoint, Mode},
    service::Arguments,
};

/// The limit for all attempts of a request.
const TIMEOUT: Duration = Duration::from_secs(30);
/// More requests than the service has connections to its database.
const OTHER_REQUESTS: usize = 5;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) is_replay: bool,
    pub(crate) body: String,
}

/// A running service, and its client.
pub(crate) struct Service {
    pub(crate) process: Process,
    client: Client,
}

impl Service {
    pub(crate) async fn start(arguments: &Arguments) -> Self {
        Self::start_test("service::serve_until_the_process_is_killed", arguments).await
    }

    /// Starts the service in the ignored test with this name.
    pub(crate) async fn start_test(test: &str, arguments: &impl Serialize) -> Self {
        let client = Client::builder().no_proxy().timeout(TIMEOUT);
        Self {
            process: Process::start(test, arguments).await,
            client: client.build().unwrap(),
        }
    }

    /// Sends an order. Returns `None` if there is no complete response.
    pub(crate) async fn order(&self, key: &str, item: &str) -> Option<Response> {
        let request = self
            .client
            .post(format!("{}/orders", self.process.url()))
            .header("Idempotency-Key", key)
            .body(item.to_owned());
        let response = request.send().await.ok()?;
        Some(Response {
            status: response.status().as_u16(),
            is_replay: is_replay(&response),
            body: response.text().await.ok()?,
        })
    }

    /// Sends an order again until it succeeds.
    pub(crate) async fn retry(&self, key: &str, item: &str) -> Response {
        let start = Instant::now();
        loop {
            let response = self.order(key, item).await;
            match response {
                Some(response) if response.status == 201 => return response,
                Some(Response {
                    status: 409 | 503, ..
                }) if start.elapsed() < TIMEOUT => {
                    sleep(Duration::from_millis(20)).await;
                }
                response => panic!("the response to {item} is {response:?}"),
            }
        }
    }
}

/// Kills a service at a point or shortly after it, and sends the same request to the next service.
pub(crate) async fn kill_and_retry(
    database: &ServiceDatabase,
    mode: Mode,
    point: KillPoint,
    after: Duration,
) {
    let case = format!("{}, killed {after:?} after {:?}", database.name, point.line);
    let arguments = database.arguments(mode);
    let mut killed = arguments.clone();
    killed.kill = Some(Kill {
        at: point.line.to_owned(),
        after,
    });
    let first = Service::start(&killed).await;
    let early = first.order("k", &database.name).await;
    first.process.wait_for_kill().await;

    let left = match mode {
        // A transaction gives its guarantee even if the server has not noticed the end of the first
        // service.
        Mode::Transactional => None,
        Mode::Leased => {
            database.until_disconnected().await;
            Some((database.answers().await.len(), database.records().await))
        }
    };
    let second = Service::start(&arguments).await;
    let response = second.retry("k", &database.name).await;
    let expected = match left {
        None => 1,
        // The handler runs again only if its first response was not stored.
        Some((orders, records)) => {
            let records = records.unwrap_or_else(|| response.is_replay.into());
            assert_eq!(usize::from(response.is_replay), records, "{case}");
            orders + 1 - records
        }
    };
    let answers = database.answers().await;
    assert_eq!(answers.len(), expected, "{case}: {answers:?}");
    assert_eq!(answers.last(), Some(&response.body), "{case}");
    if after.is_zero() {
        assert_eq!(response.is_replay, point.is_stored, "{case}");
    }
    if let Some(early) = early {
        assert_eq!(early.status, 201, "{case}");
        assert!(!early.is_replay, "{case}");
        assert!(response.is_replay, "{case}");
        assert_eq!(early.body, response.body, "{case}");
    }
    check_service(&second, database, &response).await;
}

/// The service handles old and new requests as usual.
async fn check_service(service: &Service, database: &ServiceDatabase, first: &Response) {
    let again = service.order("k", &database.name).await.unwrap();
    assert!(again.is_replay);
    assert_eq!(again.body, first.body);
    let keys: Vec<_> = (0..OTHER_REQUESTS)
        .map(|other| format!("other-{other}"))
        .collect();
    let others = join_all(keys.iter().map(|key| service.retry(key, "another"))).await;
    assert!(
        others.iter().all(|other| !other.is_replay),
        "{}",
        database.name
    );
    if let Some(records) = database.records().await {
        assert_eq!(records, 1 + OTHER_REQUESTS, "{}", database.name);
    }
    database.until_idle().await;
}
