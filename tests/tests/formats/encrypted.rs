//! Encrypted entries. Each file in `encrypted` is the fixture of the same name in `entries` or
//! `checkout`, encrypted with libsodium.
//!
//! Plain `cargo test` runs the tests without a key on a library without the feature `encryption`.

use std::{convert::Infallible, sync::Arc, time::Duration};

use idempotent_runtime::{
    Caller, ErrorKind, IdempotencyRuntime, MemoryStore, RuntimeBuilder,
    once::OnceError,
    operator::{Decision, KeyState},
    store::{Entry, StorageKey, Store},
};
use idempotent_tests::store::HOUR;
use tokio::time::sleep;

use crate::{
    checkout::{self, Checkout, ID, Shop},
    fixture::{self, Request},
    recorded_service::RecordedService,
};

fn encrypted(name: &str) -> Entry {
    let bytes = fixture::bytes(&format!("encrypted/{name}.bin"));
    Entry::from_bytes(bytes, HOUR).unwrap()
}

fn without_key() -> RuntimeBuilder {
    IdempotencyRuntime::builder(Caller::shared())
}

/// The provider keys in the fixtures depend on the namespace.
fn empty_store() -> Arc<dyn Store> {
    Arc::new(MemoryStore::with_namespace("tests").unwrap())
}

async fn load(store: &dyn Store, key: StorageKey, name: &str) {
    let entry = encrypted(name);
    let lifetime = match entry {
        Entry::Journal(_) => Duration::MAX,
        _ => HOUR,
    };
    store.put(&key, entry, lifetime).await.unwrap();
}

async fn service_with(builder: RuntimeBuilder, request: &Request) -> RecordedService {
    let store = empty_store();
    load(&*store, request.key(), &request.name).await;
    RecordedService::from_builder(builder, store)
}

async fn shop_with(builder: RuntimeBuilder, name: &str) -> Shop {
    let shop = Shop::from_builder(builder);
    load(&shop.store, checkout::key(), name).await;
    shop
}

async fn once(service: &RecordedService) -> Result<Vec<u8>, OnceError<Infallible>> {
    let work = async { Ok(vec![0]) };
    service
        .runtime
        .once("record_of_once", Duration::from_hours(24), || work)
        .await
}

#[tokio::test(start_paused = true)]
async fn without_the_key_a_retry_gets_a_503_and_changes_nothing() {
    for (path, name) in [
        ("/orders", "record"),
        ("/payments", "record_of_payment"),
        ("/payments", "open_salted"),
    ] {
        let request = Request::named(name);
        let service = service_with(without_key(), &request).await;
        let before = service.entry(&request).await.to_bytes();

        service.send(path, name).await.assert_fresh(503);
        assert_eq!(service.take_effects(), [""; 0], "{name}");
        assert_eq!(service.entry(&request).await.to_bytes(), before, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_the_key_once_fails_and_changes_nothing() {
    let request = Request::named("record_of_once");
    let service = service_with(without_key(), &request).await;
    assert_eq!(once(&service).await, Err(OnceError::StoreUnavailable));
    assert_eq!(service.entry(&request).await, encrypted(&request.name));
}

#[tokio::test(start_paused = true)]
async fn without_the_key_a_workflow_is_neither_started_nor_woken_nor_run() {
    for name in ["with_summary", "closed_after_cancel"] {
        let shop = shop_with(without_key(), name).await;
        let stored = async || shop.store.get(&checkout::key()).await.unwrap().unwrap();
        let before = stored().await.to_bytes();

        let started = shop.runtime.start(ID, Checkout::large()).await;
        assert_eq!(started.unwrap_err().kind(), ErrorKind::Store, "{name}");
        let woken = shop.runtime.wake(ID).await;
        assert_eq!(woken.unwrap_err().kind(), ErrorKind::Store, "{name}");
        sleep(Duration::from_mins(1)).await;

        assert_eq!(*shop.provider.requests.lock(), [""; 0], "{name}");
        assert_eq!(stored().await.to_bytes(), before, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_the_key_an_operator_gets_errors_and_changes_nothing() {
    for name in ["record", "record_of_payment", "open_salted"] {
        let request = Request::named(name);
        let service = service_with(without_key(), &request).await;
        let before = service.entry(&request).await.to_bytes();
        let version = request.bytes().split(' ').nth(1).unwrap().parse().unwrap();
        let (operator, id) = (service.runtime.operator(), request.key());

        let errors = [
            operator.find(id).await.err(),
            operator.forget(id).await.err(),
            operator.decide(id, version, Decision::NoEffect).await.err(),
        ];
        let kinds = errors.map(|error| Some(error?.kind()));
        assert_eq!(kinds, [Some(ErrorKind::Store); 3], "{name}");
        assert_eq!(service.entry(&request).await.to_bytes(), before, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_the_key_a_claim_is_a_running_request() {
    assert_claim_is_running(without_key()).await;
}

async fn assert_claim_is_running(builder: RuntimeBuilder) {
    let request = Request::named("claim");
    let service = service_with(builder, &request).await;
    let state = service.runtime.operator().find(request.key()).await;
    assert_eq!(state.unwrap(), Some(KeyState::Running));
    service.send("/orders", "claim").await.assert_fresh(409);
}

#[cfg(feature = "servers")]
mod with_the_key {
    use idempotent_runtime::{operator::JournalFilter, store::Encryption};

    use super::*;
    use crate::{checkout::SHIP, fixture::masked, recorded_service::RECEIPT};

    const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

    fn with_key() -> RuntimeBuilder {
        without_key().encryption(Encryption::new(KEY.parse().unwrap()))
    }

    /// Compares the size and the lines before the ciphertext, except for tokens and times.
    #[track_caller]
    fn assert_like(name: &str, entry: &Entry) {
        let shape = |entry: &Entry| {
            let readable_lines = match entry {
                Entry::Record { .. } => 2,
                _ => 1,
            };
            let bytes = entry.to_bytes();
            let text = String::from_utf8_lossy(&bytes);
            let head: String = text.split_inclusive('\n').take(readable_lines).collect();
            (masked(&head, 10), bytes.len())
        };
        assert_eq!(shape(entry), shape(&encrypted(name)), "{name}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_claim_is_a_running_request() {
        assert_claim_is_running(with_key()).await;
    }

    #[tokio::test(start_paused = true)]
    async fn records_are_replayed() {
        for (path, name, status, body) in [
            ("/orders", "record", 201, "order 7"),
            ("/payments", "record_of_payment", 200, RECEIPT),
        ] {
            let service = service_with(with_key(), &Request::named(name)).await;
            let reply = service.send(path, name).await;
            reply.assert_replayed(status);
            assert_eq!(reply.text(), body);
        }
        let service = service_with(with_key(), &Request::named("record_of_once")).await;
        assert_eq!(once(&service).await, Ok(vec![1, 2]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_finishes_a_payment_with_the_same_provider_key() {
        let request = Request::named("open_salted");
        let service = service_with(with_key(), &request).await;
        let reply = service.send("/payments", &request.name).await;
        assert_eq!(reply.text(), RECEIPT);
        assert_eq!(service.take_effects(), request.calls);
    }

    #[tokio::test(start_paused = true)]
    async fn a_journal_with_a_summary_is_listed_and_finished() {
        let shop = shop_with(with_key(), "with_summary").await;
        let operator = shop.runtime.operator();
        let page = operator.journals(&JournalFilter::new()).await.unwrap();
        assert_eq!(page.journals[0].label.start_id.as_deref(), Some(ID));

        sleep(Duration::from_mins(1)).await;
        assert_eq!(*shop.provider.requests.lock(), ["card", "debit", SHIP]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_closed_workflow_has_its_steps() {
        let shop = shop_with(with_key(), "closed_after_cancel").await;
        let operator = shop.runtime.operator();
        let closed = operator.closed_journal(checkout::key()).await.unwrap();
        assert_eq!(closed.unwrap().steps.len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_request_writes_what_the_fixtures_have() {
        let service = RecordedService::from_builder(with_key(), empty_store());
        service.send("/orders", "record").await.assert_fresh(201);
        assert_like("claim", &service.seen("record"));
        assert_like("record", &service.entry(&Request::named("record")).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_checkout_writes_what_the_fixtures_have() {
        let shop = Shop::from_builder(with_key());
        let stored = async || shop.store.get(&checkout::key()).await.unwrap().unwrap();
        shop.runtime.start(ID, Checkout::large()).await.unwrap();
        assert_like("with_summary", &stored().await);

        // The last step is running.
        sleep(Duration::from_secs(5)).await;
        let operator = shop.runtime.operator();
        operator.cancel(checkout::key()).await.unwrap();
        sleep(Duration::from_mins(1)).await;
        assert_like("closed_after_cancel", &stored().await);
    }
}
