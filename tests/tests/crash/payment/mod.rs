//! Kills a service during a payment. The payment has at most one charge, and nothing is shipped
//! unpaid. After the crash the payment is listed, and a retry or the worker finishes it.

mod service;

use std::time::Duration;

use idempotent_runtime::{
    IdempotencyRuntime,
    operator::{JournalFilter, KeyState, OpenJournal},
};
use idempotent_tests::{by_key::ByKey as _, process::Kill, provider::Provider, wait::eventually};

pub(crate) use self::service::POINTS;
use self::service::{ORDER, PaymentArguments};
use crate::{database::ServiceDatabase, points::Mode, retry::Service};

const SERVICE: &str = "payment::service::serve_payments_until_the_process_is_killed";
/// The effects of a finished payment.
const STEPS: [&str; 3] = ["order", "charge", "ship"];

/// What the client does after the crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Client {
    /// Sends another body with the same key, and then the same request.
    Retries,
    /// Leaves the payment to the worker.
    GivesUp,
}

/// Returns a description of the state that the crash has left.
pub(crate) async fn kill_and_check(
    database: &ServiceDatabase,
    kill: Kill,
    client: Client,
) -> String {
    let provider = Provider::default();
    let server = provider.serve(Duration::ZERO).await;
    let mut arguments = PaymentArguments {
        service: database.arguments(Mode::Leased),
        provider: server.url.clone(),
        has_worker: false,
    };
    let case = format!("{}, {kill:?}, {client:?}", database.name);
    arguments.service.kill = Some(kill);
    let first = Service::start_test(SERVICE, &arguments).await;
    // On a slow machine, a request can lose its lease before it reaches the point.
    eventually(&case, async || {
        let response = first.order("k", &database.name).await;
        response.is_none_or(|response| response.status == 201)
    })
    .await;
    first.process.wait_for_kill().await;
    database.until_disconnected().await;

    let payment = Payment {
        operator: service::runtime(&arguments).await,
        case,
        database,
        provider,
    };
    let state = payment.check_after_crash().await;
    let journal = payment.listed_journal().await;
    let earlier_calls = payment.provider.log().len();

    arguments.service.kill = None;
    arguments.has_worker = client == Client::GivesUp;
    let second = Service::start_test(SERVICE, &arguments).await;
    if client == Client::Retries {
        payment.check_retry(&second).await;
    }
    if client == Client::Retries || journal.is_some() {
        payment.check_finished(&second).await;
    }
    if let Some(journal) = journal {
        payment.check_no_step_repeated(&journal, earlier_calls);
    }
    state
}

struct Payment<'a> {
    case: String,
    database: &'a ServiceDatabase,
    provider: Provider,
    operator: IdempotencyRuntime,
}

impl Payment<'_> {
    async fn check_after_crash(&self) -> String {
        let case = &self.case;
        let is_over = async || self.state().await != Some(KeyState::Running);
        eventually("the lease of the killed service is over", is_over).await;
        let effects = self.check_effects().await;
        let Some(journal) = self.listed_journal().await else {
            let (expected, entry) = match self.state().await {
                None => (0, "key free"),
                Some(KeyState::Finished { .. }) => (STEPS.len(), "response stored"),
                Some(state) => panic!("{case}: {state:?}, but not listed"),
            };
            assert_eq!(effects, expected, "{case}: {entry}");
            return format!("effects: {effects}, {entry}");
        };

        // An operator finds the order, and the key with which to ask the provider.
        assert_eq!(journal.label.reference.as_ref(), Some(&self.database.name));
        for call in self.provider.log() {
            let step = journal
                .steps
                .iter()
                .find(|step| step.name == call.operation);
            let key = step.and_then(|step| step.provider_key.as_ref());
            assert_eq!(key, Some(&call.key.unwrap()), "{case}: {journal:#?}");
        }
        let is_in_doubt = journal.step_in_doubt().is_some();
        let results = journal.steps.len() - usize::from(is_in_doubt);
        assert!(
            (results..=journal.steps.len()).contains(&effects),
            "{case}: {effects} effects, {journal:#?}"
        );
        let step = &journal.steps.last().unwrap().name;
        let result = if is_in_doubt { "in doubt" } else { "stored" };
        format!("effects: {effects}, {step} {result}")
    }

    async fn check_retry(&self, service: &Service) {
        let case = &self.case;
        let state = self.state().await;
        if state.is_some() {
            let changed = service.order("k", "another item").await.unwrap();
            assert_eq!(changed.status, 422, "{case}");
        }
        let response = service.retry("k", &self.database.name).await;
        if let Some(KeyState::Finished { .. }) = state {
            assert!(response.is_replay, "{case}");
        }
    }

    async fn check_finished(&self, service: &Service) {
        let case = &self.case;
        let is_closed = async || self.listed_journal().await.is_none();
        eventually(&format!("{case}: the journal is closed"), is_closed).await;
        let again = service.retry("k", &self.database.name).await;
        assert!(again.is_replay, "{case}");
        assert_eq!(self.check_effects().await, STEPS.len(), "{case}");
    }

    /// No step with a result in `journal` has called the provider again.
    fn check_no_step_repeated(&self, journal: &OpenJournal, earlier_calls: usize) {
        let case = &self.case;
        let new_calls = self.provider.log().split_off(earlier_calls);
        for step in journal.steps.iter().filter(|step| !step.is_in_doubt()) {
            let is_repeated = new_calls.iter().any(|call| call.operation == step.name);
            assert!(!is_repeated, "{case}: `{}` ran again", step.name);
        }
    }

    /// Checks that no effect has happened twice, or without the ones before it. Returns their
    /// number.
    async fn check_effects(&self) -> usize {
        let mut effects = self.database.answers().await;
        let history = self.provider.history(ORDER);
        effects.extend(history.split_terminator(", ").map(String::from));
        effects.sort_by_key(|effect| STEPS.iter().position(|step| step == effect));
        let expected: Vec<_> = STEPS.into_iter().take(effects.len()).collect();
        assert_eq!(effects, expected, "{}", self.case);
        effects.len()
    }

    async fn state(&self) -> Option<KeyState> {
        self.operator
            .find_key(None, "POST /orders", "k")
            .await
            .unwrap()
    }

    async fn listed_journal(&self) -> Option<OpenJournal> {
        let page = self
            .operator
            .operator()
            .journals(&JournalFilter::new())
            .await;
        page.unwrap().journals.pop()
    }
}
