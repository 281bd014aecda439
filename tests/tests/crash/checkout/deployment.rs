//! Replicas in processes of their own, as a test sees them: their store, provider and books.

use std::{collections::BTreeMap, time::Duration};

use axum::http::StatusCode;
use idempotent_runtime::{
    IdempotencyRuntime, PostgresStore, Settings, Subject,
    operator::{JournalFilter, KeyState, OpenJournal},
};
use idempotent_tests::{
    by_key::ByKey as _,
    provider::{Call, Provider, ProviderServer},
    redis::RedisServer,
    wait::eventually,
};
use reqwest::{Client, Response};
use sqlx::PgPool;
use tokio::time::{Instant, sleep};

use super::{
    order::{Order, Outcome, Step},
    replica::{self, Replica},
};

const KEY: &str = "k";
/// Longer than each wait of a test.
const NO_TIMEOUT: Duration = Duration::from_mins(5);
/// Makes it likely that a kill interrupts a call.
const LATENCY: Duration = Duration::from_millis(100);
/// No retry helps after these problems.
const OPERATOR_PROBLEMS: [&str; 3] = ["workflow-parked", "outcome-unknown", "steps-diverged"];

pub(super) struct Deployment {
    pub(super) provider: Provider,
    server: ProviderServer,
    store: String,
    /// Has the stock, if the store is PostgreSQL.
    database: Option<PgPool>,
    /// Only reads. It knows no workflow, so it has no worker.
    observer: IdempotencyRuntime,
    client: Client,
}

impl Deployment {
    pub(super) async fn on_postgres(url: &str) -> Self {
        let pool = PgPool::connect(url).await.unwrap();
        PostgresStore::migrate(&pool).await.unwrap();
        let create = "CREATE TABLE stock_movements (order_number integer, is_release boolean)";
        sqlx::raw_sql(create).execute(&pool).await.unwrap();
        Self::new(url.to_owned(), Some(pool)).await
    }

    pub(super) async fn on_redis(server: &RedisServer) -> Self {
        Self::new(server.url(), None).await
    }

    async fn new(store: String, database: Option<PgPool>) -> Self {
        let settings = Settings::default().store_timeout(Duration::from_secs(10));
        let observer = replica::builder(&store).await.settings(settings);
        let client = Client::builder().no_proxy().timeout(NO_TIMEOUT);
        let provider = Provider::default();
        provider.decline_if(is_declined);
        Self {
            server: provider.serve(LATENCY).await,
            provider,
            store,
            database,
            observer: observer.build().unwrap(),
            client: client.build().unwrap(),
        }
    }

    pub(super) fn replica(&self, name: &str) -> Replica {
        Replica {
            name: name.to_owned(),
            store: self.store.clone(),
            provider: self.server.url.clone(),
            has_worker: true,
            lease: Duration::from_secs(2),
            call_timeout: NO_TIMEOUT,
        }
    }

    /// Sends a checkout to the replica at `url`. Returns `None` if there is no response.
    pub(super) async fn send(&self, url: &str, order: Order) -> Option<Response> {
        let request = self.client.post(format!("{url}/checkouts"));
        let request = request.header("Idempotency-Key", KEY).json(&order);
        request.send().await.ok()
    }

    /// Sends a checkout. Returns its final response, or `None` if the customer should retry.
    pub(super) async fn try_checkout(&self, url: &str, order: Order) -> Option<Response> {
        let response = self.send(url, order).await?;
        if matches!(response.status().as_u16(), 409 | 502 | 503) {
            let problem = response.text().await.ok()?;
            if OPERATOR_PROBLEMS.iter().any(|kind| problem.contains(kind)) {
                let journal = self.open_journals().await.remove(&order);
                panic!("{order:?} needs an operator: {problem}\n{journal:#?}");
            }
            return None;
        }
        assert_eq!(response.status(), order.outcome().status(), "{order:?}");
        Some(response)
    }

    /// Sends a checkout until it has a final response.
    pub(super) async fn checkout(&self, url: &str, order: Order) -> Response {
        let mut response = None;
        eventually("the checkout has a final response", async || {
            response = self.try_checkout(url, order).await;
            response.is_some()
        })
        .await;
        response.unwrap()
    }

    /// Fails only if no journal closes for a minute.
    pub(super) async fn until_all_journals_closed(&self) {
        // A journal that many kills have hit waits for minutes.
        let deadline = Instant::now() + Duration::from_mins(10);
        let operator = self.observer.operator();
        while !operator
            .journal_stats()
            .await
            .is_ok_and(|stats| stats.open == 0)
        {
            assert!(
                Instant::now() < deadline,
                "{:#?}",
                self.open_journals().await
            );
            sleep(Duration::from_millis(50)).await;
        }
    }

    pub(super) async fn open_journals(&self) -> BTreeMap<Order, OpenJournal> {
        let filter = JournalFilter::new().page_size(1000);
        let mut page = None;
        eventually("the store lists the journals", async || {
            page = self.observer.operator().journals(&filter).await.ok();
            page.is_some()
        })
        .await;
        let with_order = |journal: OpenJournal| {
            let number = journal.label.reference.as_ref().unwrap().parse().unwrap();
            (Order(number), journal)
        };
        page.unwrap().journals.into_iter().map(with_order).collect()
    }

    /// Asserts that the order has the effects of its outcome, each exactly once, and that its
    /// response is stored.
    pub(super) async fn assert_finished(&self, order: Order) {
        let outcome = order.outcome();
        assert_eq!(self.effects(order).await, outcome.effects(), "{order:?}");
        let stored = self.stored_status(order).await;
        assert_eq!(stored, Some(outcome.status()), "{order:?}");
    }

    pub(super) async fn stored_status(&self, order: Order) -> Option<StatusCode> {
        let customer = Subject::new(order.0.to_string());
        let state = self
            .observer
            .find_key(Some(&customer), "POST /checkouts", KEY);
        match state.await.unwrap()? {
            KeyState::Finished { status, .. } => Some(status),
            _ => None,
        }
    }

    /// The effects at the provider and in the database, sorted.
    pub(super) async fn effects(&self, order: Order) -> Vec<Step> {
        let history = self.provider.history(&order.0.to_string());
        let mut effects: Vec<_> = history.split_terminator(", ").map(Step::named).collect();
        if let Some(pool) = &self.database {
            let select = "SELECT is_release FROM stock_movements WHERE order_number = $1";
            let rows = sqlx::query_scalar(select).bind(i32::from(order.0));
            for is_release in rows.fetch_all(pool).await.unwrap() {
                effects.push(if is_release {
                    Step::Release
                } else {
                    Step::Reserve
                });
            }
        }
        effects.sort();
        effects
    }
}

fn is_declined(call: &Call) -> bool {
    matches!(
        (Step::named(&call.operation), Order::of(call).outcome()),
        (Step::Charge, Outcome::NotPaid) | (Step::Ship, Outcome::Refunded)
    )
}
