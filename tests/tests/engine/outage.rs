//! What handlers do while the store is down.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use axum::{Extension, Router, extract::State, http::StatusCode, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, OnStoreFailure, Settings, idempotent,
    once::OnceError,
    store::{Claim, Entry, Fingerprint, Put, Record, StorageKey, Store, StoreError, Token},
    testing::{Fault, FaultyStore, LeasedStore},
};
use idempotent_tests::{
    http::{Runs, keyed, send, until},
    log::Log,
    service::{Run, Service},
};
use tokio::time::Instant;

use super::millis;

#[idempotent]
async fn from_settings(State(runs): State<Runs>) -> String {
    runs.add().to_string()
}

#[idempotent(on_store_failure = "open")]
async fn open(State(runs): State<Runs>) -> String {
    runs.add().to_string()
}

#[idempotent(on_store_failure = "closed")]
async fn closed(State(runs): State<Runs>) -> String {
    runs.add().to_string()
}

#[idempotent(required)]
async fn required(State(runs): State<Runs>) -> String {
    runs.add().to_string()
}

#[idempotent(required, on_store_failure = "open")]
async fn required_open(State(runs): State<Runs>) -> String {
    runs.add().to_string()
}

/// A handler that requires a key is closed, unless it says otherwise.
#[tokio::test(start_paused = true)]
async fn the_settings_and_the_handler_decide_whether_it_runs_without_the_store() {
    for (setting, default) in [(OnStoreFailure::Open, 200), (OnStoreFailure::Closed, 503)] {
        let store = FaultyStore::new(LeasedStore::new());
        let runtime = IdempotencyRuntime::builder(Caller::shared())
            .settings(Settings::default().on_store_failure(setting))
            .store(store.clone())
            .build()
            .unwrap();
        let runs = Runs::default();
        let app = Router::new()
            .route("/from_settings", post(from_settings))
            .route("/open", post(open))
            .route("/closed", post(closed))
            .route("/required", post(required))
            .route("/required_open", post(required_open))
            .with_state(runs.clone())
            .layer(Extension(runtime));
        store.down(Fault::Fail);
        for (path, status) in [
            ("/from_settings", default),
            ("/open", 200),
            ("/closed", 503),
            ("/required", 503),
            ("/required_open", 200),
        ] {
            let before = runs.count();
            let reply = send(&app, keyed(path, "k", "")).await;
            assert_eq!(reply.status, status, "{path}, {setting:?}");
            assert_eq!(runs.count() - before, usize::from(status == 200), "{path}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_does_not_wait_for_a_store_that_failed_during_the_run() {
    let service = Service::default();
    let one = service.replica().next_run(Run::new().delay_ms(50));
    let reply = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    one.link.down(Fault::Hang);
    let start = Instant::now();
    let reply = reply.await.unwrap();
    assert!(start.elapsed() < millis(1000), "{:?}", start.elapsed());
    reply.assert_fresh(201);
    assert_eq!(reply.text().as_str(), "run 1");
    assert_eq!(reply.headers["location"], "/orders/1");
}

/// Another program, or another version of this library, has written the entry.
#[tokio::test(start_paused = true)]
async fn a_key_with_an_unreadable_entry_is_rejected_and_disturbs_no_other_key() {
    /// The first key that is claimed has an entry that cannot be used.
    #[derive(Clone)]
    struct OneBadKey {
        answer: fn() -> Result<Put, StoreError>,
        bad: Arc<OnceLock<StorageKey>>,
        store: LeasedStore,
    }

    #[async_trait]
    impl Store for OneBadKey {
        async fn get(&self, key: &StorageKey) -> Result<Option<Entry>, StoreError> {
            self.store.get(key).await
        }

        async fn put(
            &self,
            key: &StorageKey,
            entry: Entry,
            lifetime: Duration,
        ) -> Result<Put, StoreError> {
            if self.bad.get_or_init(|| *key) == key {
                return (self.answer)();
            }
            self.store.put(key, entry, lifetime).await
        }

        async fn remove(
            &self,
            key: &StorageKey,
            token: Token,
        ) -> Result<Option<Entry>, StoreError> {
            self.store.remove(key, token).await
        }
    }

    /// No version of this library has this scheme.
    const UNKNOWN: Fingerprint = Fingerprint::from_parts(99, [0; 32]);

    let unreadable = || Err(StoreError::unreadable("the key has a list"));
    let record = || {
        let record = Arc::new(Record::new(UNKNOWN, StatusCode::OK, [], None));
        Ok(Put::Rejected {
            stored: Entry::Record {
                token: Token::unique(),
                record,
            },
        })
    };
    let claim = || {
        let claim = Claim {
            token: Token::unique(),
            fingerprint: UNKNOWN,
            lease: millis(1),
        };
        Ok(Put::Rejected {
            stored: Entry::Claim(claim),
        })
    };
    let answers: [fn() -> Result<Put, StoreError>; 3] = [unreadable, record, claim];
    let causes = ["cannot be read", "scheme=99", "scheme=99"];
    for (answer, cause) in answers.into_iter().zip(causes) {
        let (log, _guard) = Log::begin();
        let store = OneBadKey {
            answer,
            bad: Arc::default(),
            store: LeasedStore::new(),
        };
        let service = Service::on([store]);
        let one = service.replica();
        for n in 0..100 {
            // This handler runs without the store, but an unreadable entry is no outage.
            let bad = one.send("/", "x").await;
            assert_eq!(bad.problem(), "urn:idempotency:store-unavailable");
            assert_eq!(log.with(cause).len(), n + 1);
            let other = one.spawn_with("/", &n.to_string(), "x").await.unwrap();
            other.assert_fresh(201);
        }
        assert_eq!(
            (service.runs.count(), one.guarded()),
            (100, vec![true; 100])
        );
    }
}

#[tokio::test(start_paused = true)]
async fn once_fails_closed_although_handlers_fail_open() {
    let replica = Service::default().replica();
    replica.link.down(Fault::Fail);
    replica.send("/", "x").await.assert_fresh(201);
    let outcome = replica
        .runtime
        .once("report", Duration::from_hours(24), async || Ok::<_, ()>(1));
    assert_eq!(outcome.await, Err(OnceError::StoreUnavailable));
}
