//! Journals and their index on the server.

use std::{sync::Arc, time::Duration};

use axum::{Extension, Router, extract::Path, http::HeaderMap, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, RedisStore, Settings, StepError, Steps, Subject, idempotent,
    operator::JournalFilter,
    store::{JournalSet, Journals as _, StorageKey},
};
use idempotent_tests::{
    http::{Reply, Runs, keyed, send},
    log::Log,
    redis::RedisServer,
};

use super::client::{keys, proxied, store, store_at, stored};

const PROVIDER_DOWN: &str = "x-provider-down";

#[idempotent(subject = "alice")]
async fn pay(
    Path(calls): Path<usize>,
    headers: HeaderMap,
    Extension(runs): Extension<Runs>,
    mut steps: Steps,
) -> Result<(), StepError> {
    for number in 0..calls {
        let charge = |_| async {
            let run = runs.add();
            if headers.contains_key(PROVIDER_DOWN) {
                Err("no answer")
            } else {
                Ok(run)
            }
        };
        steps.call(&format!("charge-{number}"), &(), charge).await?;
    }
    Ok(())
}

pub(crate) struct Payments {
    runtime: IdempotencyRuntime,
    app: Router,
    calls: Runs,
}

impl Payments {
    pub(crate) fn on(store: RedisStore) -> Self {
        // A busy machine is no outage.
        let settings = Settings::default().store_timeout(Duration::from_secs(2));
        let builder = IdempotencyRuntime::builder(Caller::shared());
        let runtime = builder.settings(settings).store(store).build().unwrap();
        let calls = Runs::default();
        let app = Router::new()
            .route("/{calls}", post(pay))
            .layer(Extension(calls.clone()))
            .layer(Extension(runtime.clone()));
        Self {
            runtime,
            app,
            calls,
        }
    }

    pub(crate) async fn pay(&self, key: &str) -> Reply {
        send(&self.app, keyed("/1", key, "")).await
    }

    /// Sends a payment whose call fails, and returns the id of its journal.
    pub(crate) async fn leave_open(&self, key: &str) -> StorageKey {
        let mut request = keyed("/1", key, "");
        request.headers_mut().insert(PROVIDER_DOWN, 1.into());
        assert_eq!(send(&self.app, request).await.status, 502);
        self.runtime.drain(Duration::from_secs(10)).await.unwrap();
        let alice = Subject::new("alice");
        self.runtime
            .id_of(Some(&alice), "POST /{calls}", key)
            .await
            .unwrap()
            .unwrap()
    }

    pub(crate) async fn listed(&self) -> Vec<StorageKey> {
        let page = self.runtime.journals(&JournalFilter::new()).await.unwrap();
        page.journals.iter().map(|journal| journal.id).collect()
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_open_journal_never_expires_and_its_record_lasts_a_week() {
    let server = RedisServer::start();
    let payments = Payments::on(store(&server).await);
    let id = payments.leave_open("k").await;
    let index = stored(&id).replace(&id.to_string(), "journals");
    let mut open = keys(&server);
    open.sort();
    assert_eq!(open, [(stored(&id), -1), (index, -1)]);

    payments.pay("k").await.assert_fresh(200);
    let [(key, millis)] = keys(&server).try_into().expect("the index is gone");
    assert_eq!(key, stored(&id));
    let week = 7 * 24 * 3_600_000;
    assert!((week - 60_000..=week).contains(&millis), "{millis}");
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_full_server_rejects_a_new_payment_and_lets_an_open_one_finish() {
    let server = RedisServer::start();
    let payments = Payments::on(store(&server).await);
    let id = payments.leave_open("open").await;
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);

    assert_eq!(payments.pay("new").await.status, 503);
    assert_eq!(
        (payments.calls.count(), payments.listed().await),
        (1, vec![id])
    );
    payments.pay("open").await.assert_fresh(200);
    assert_eq!(payments.listed().await, []);
    let other_replica = Payments::on(store(&server).await);
    other_replica.pay("open").await.assert_replayed(200);
}

#[idempotent]
async fn fill_and_pay(
    Extension(server): Extension<Arc<RedisServer>>,
    Extension(runs): Extension<Runs>,
    mut steps: Steps,
) -> Result<(), StepError> {
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    steps
        .call("charge", &(), |_| async { Ok::<_, &str>(runs.add()) })
        .await?;
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_server_that_fills_up_after_the_claim_rejects_the_first_call() {
    let server = Arc::new(RedisServer::start());
    let payments = Payments::on(store(&server).await);
    let app = Router::new()
        .route("/", post(fill_and_pay))
        .layer(Extension(Arc::clone(&server)))
        .layer(Extension(payments.calls.clone()))
        .layer(Extension(payments.runtime.clone()));
    assert_eq!(send(&app, keyed("/", "k", "")).await.status, 503);
    payments
        .runtime
        .drain(Duration::from_secs(10))
        .await
        .unwrap();
    assert_eq!((payments.calls.count(), keys(&server)), (0, vec![]));
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_journal_that_is_deleted_by_hand_is_logged_once_and_leaves_the_index() {
    let (log, _guard) = Log::begin();
    let server = RedisServer::start();
    let store = store(&server).await;
    let payments = Payments::on(store.clone());
    let deleted = payments.leave_open("deleted").await;
    let kept = payments.leave_open("kept").await;
    server.cli(&["DEL", &stored(&deleted)]);

    assert_eq!(payments.listed().await, [kept]);
    for set in [JournalSet::Open, JournalSet::InDoubt] {
        assert_eq!(store.count(set).await.unwrap(), 1, "{set:?}");
    }
    assert_eq!(payments.pay("kept").await.status, 200);
    assert_eq!(keys(&server).len(), 1, "no index is left");
    assert_eq!(payments.listed().await, []);
    let [line] = log.with("evicted or deleted").try_into().unwrap();
    assert!(line.contains("ERROR"), "{line}");
    assert!(line.contains(&deleted.to_string()), "{line}");
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_unreadable_journal_gives_a_503_and_does_not_hide_other_journals() {
    let server = RedisServer::start();
    let payments = Payments::on(store(&server).await);
    let damaged = payments.leave_open("damaged").await;
    let intact = payments.leave_open("intact").await;
    let key = stored(&damaged);
    let journal = server.cli(&["GET", &key]);
    for (part, changed) in [
        ("IDP1J", "IDP2J"),
        (" in_doubt ", " unheard_of "),
        (r#""format":1"#, r#""format":2"#),
        (r#""steps":["#, ""),
    ] {
        let (log, _guard) = Log::begin();
        let value = journal.replacen(part, changed, 1);
        server.cli(&["SET", &key, &value]);
        assert_eq!(payments.pay("damaged").await.status, 503, "{value}");
        assert_eq!(payments.listed().await, [intact], "{value}");
        assert!(log.with("left out of the list")[0].contains(&damaged.to_string()));
        assert_eq!(server.cli(&["GET", &key]), value);
    }
    assert_eq!(payments.calls.count(), 2);

    server.cli(&["SET", &key, &journal]);
    assert!(payments.listed().await.contains(&damaged));
    payments.pay("damaged").await.assert_fresh(200);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn each_call_adds_two_round_trips_and_a_replay_needs_one() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let payments = Payments::on(store_at(&url).await);
    let round_trips = async |calls, key: &str| {
        let before = proxy.round_trips();
        let reply = send(&payments.app, keyed(&format!("/{calls}"), key, "")).await;
        assert_eq!(reply.status, 200);
        proxy.round_trips() - before
    };
    // These requests load the scripts.
    round_trips(0, "no-call").await;
    round_trips(1, "one-call").await;
    for calls in 0..4 {
        let key = calls.to_string();
        assert_eq!(round_trips(calls, &key).await, 2 + 2 * calls);
        assert_eq!(round_trips(calls, &key).await, 1);
    }
}
