//! `Debug` of entries and journals can end up in a log, so it shows no content.

use std::{fmt::Debug, time::Duration};

use axum::{Extension, Router, routing::post};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, MemoryStore, idempotent,
    operator::JournalFilter,
    store::{Entry, Fingerprint, Store as _},
    workflow::{CallSafety, Steps, Workflow},
};
use idempotent_tests::http::{keyed, send};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

const OUTAGE: Duration = Duration::from_mins(1);

#[derive(Serialize, Deserialize)]
struct NewToken(String);

impl Workflow for NewToken {
    const NAME: &str = "new_token";
    /// When the outage of the provider has begun.
    type State = Instant;
    type Response = ([(&'static str, &'static str); 1], &'static str);

    async fn run(self, outage: &Instant, steps: &mut Steps) -> Result<Self::Response, BoxError> {
        steps.set_reference("secret-reference");
        let generate = async || Ok::<_, BoxError>("secret-result".to_owned());
        let token: String = steps.value("generate", &(), generate).await?;
        let is_up = outage.elapsed() > OUTAGE;
        let register = |_| async move { is_up.then_some(()).ok_or("secret-error") };
        steps
            .call("register", &token, CallSafety::SafeToRepeat, register)
            .await?;
        Ok(([("x-token", "secret-header")], "secret-body"))
    }
}

#[idempotent(workflow, subject = String::from("secret-subject"))]
async fn new_token(input: String) -> NewToken {
    NewToken(input)
}

#[track_caller]
fn assert_hides_secrets(value: &impl Debug) {
    let shown = format!("{value:?}");
    let as_numbers = format!("{:?}", b"secret");
    assert!(!shown.contains("secret"), "{shown}");
    assert!(
        !shown.contains(as_numbers.trim_matches(['[', ']'])),
        "{shown}"
    );
}

#[track_caller]
fn assert_has_but_hides(entry: &Entry, secrets: &[&str]) {
    let stored = String::from_utf8(entry.to_bytes().into()).unwrap();
    for secret in secrets {
        assert!(stored.contains(&format!("secret-{secret}")), "{stored}");
    }
    assert_hides_secrets(entry);
    match entry {
        Entry::Claim(claim) => assert_hides_secrets(claim),
        Entry::Journal(journal) => assert_hides_secrets(journal),
        Entry::Record { record, .. } => assert_hides_secrets(record),
    }
}

#[tokio::test(start_paused = true)]
async fn entries_and_journals_show_no_content() {
    let store = MemoryStore::new();
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .store(store.clone())
        .workflow::<NewToken>(Instant::now())
        .build()
        .unwrap();
    let app = Router::new()
        .route("/", post(new_token))
        .layer(Extension(runtime.clone()));
    let started = NewToken("secret-input".to_owned());
    runtime.start("secret-id", started).await.unwrap();
    send(&app, keyed("/", "k", "secret-input")).await;
    sleep(Duration::from_secs(1)).await;

    let operator = runtime.operator();
    let page = operator.journals(&JournalFilter::new()).await.unwrap();
    assert_eq!(page.journals.len(), 2);
    for open in &page.journals {
        assert_hides_secrets(open);
        let entry = store.get(&open.id).await.unwrap().unwrap();
        assert_has_but_hides(&entry, &["input", "reference", "result", "error"]);
    }

    sleep(5 * OUTAGE).await;
    for open in &page.journals {
        let closed = operator.closed_journal(open.id).await.unwrap().unwrap();
        assert_hides_secrets(&closed);
        let entry = store.get(&open.id).await.unwrap().unwrap();
        if closed.label.start_id.is_some() {
            assert_has_but_hides(&entry, &["id", "reference", "result"]);
        } else {
            assert_has_but_hides(&entry, &["subject", "header", "body"]);
        }
    }
}

#[test]
fn a_fingerprint_shows_no_digest() {
    let shown = |byte| format!("{:?}", Fingerprint::from_parts(1, [byte; 32]));
    assert_eq!(shown(1), shown(2));
}
