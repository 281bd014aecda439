//! The checkout against a provider and a warehouse that fail.

use std::{cell::RefCell, iter::repeat_n, time::Duration};

use axum::{Extension, http::StatusCode};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, MemoryStore,
    operator::{Decision, JournalFilter, OpenJournal},
    testing::crash_test,
    workflow::{Steps, Workflow},
};
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::sleep};

use crate::{
    build_app,
    checkout::{Checkout, Outcome},
    fake::{FakeApi, Fault},
    open_database, send_payment,
    services::Services,
};

const MINUTE: Duration = Duration::from_mins(1);
const HOUR: Duration = Duration::from_hours(1);

const NOTHING: &[&str] = &[];
const CHARGED: &[&str] = &["/charges/1"];
const SHIPPED: &[&str] = &["/charges/1", "/shipments/2"];
const REFUNDED: &[&str] = &["/charges/1", "/refunds/2"];

const DECLINE: Fault = Fault::Store(StatusCode::PAYMENT_REQUIRED);
const SOLD_OUT: Fault = Fault::Store(StatusCode::GONE);
const STORED_500: Fault = Fault::Store(StatusCode::INTERNAL_SERVER_ERROR);
const STORED_500_AFTER_EFFECT: Fault = Fault::StoreAfterEffect(StatusCode::INTERNAL_SERVER_ERROR);

/// The faults of the requests to each path.
type Faults<'a> = &'a [(&'a str, &'a [Fault])];

fn reject(status: u16) -> Fault {
    Fault::Reject(StatusCode::from_u16(status).unwrap())
}

/// The same fault for longer than any test runs.
fn lasting(fault: Fault) -> Vec<Fault> {
    repeat_n(fault, 10_000).collect()
}

/// The faults that say nothing about the payment or the parcel.
fn transient_faults() -> impl Iterator<Item = Fault> {
    let rejections = [401, 403, 409, 429, 500, 503].map(reject);
    rejections
        .into_iter()
        .chain([Fault::RefuseConnection, Fault::LoseReply])
}

async fn api_with(faults: Faults<'_>) -> FakeApi {
    let api = FakeApi::default();
    for (path, faults) in faults {
        api.set_faults(path, faults.iter().copied()).await;
    }
    api
}

fn checkout() -> Checkout {
    Checkout {
        order: 1,
        card_token: "tok_1".to_owned(),
    }
}

/// The calls of the checkout without its transactions, because SQLite cannot use a paused clock.
#[derive(Serialize, Deserialize)]
struct Calls(Checkout);

impl Workflow for Calls {
    const NAME: &str = "calls";
    type State = (Services, watch::Sender<Option<Outcome>>);
    type Response = ();

    async fn run(self, state: &Self::State, steps: &mut Steps) -> Result<(), BoxError> {
        let (services, outcome) = state;
        outcome.send_replace(Some(self.0.charge_and_ship(services, steps, 500).await?));
        Ok(())
    }
}

/// One sale with the default settings, on a paused clock.
struct Sale {
    api: FakeApi,
    runtime: IdempotencyRuntime,
    outcome: watch::Receiver<Option<Outcome>>,
}

impl Sale {
    /// Starts the sale, and lets a minute pass.
    async fn start(faults: Faults<'_>) -> Self {
        let api = api_with(faults).await;
        let (sender, outcome) = watch::channel(None);
        let runtime = IdempotencyRuntime::builder(Caller::subject())
            .store(MemoryStore::new())
            .workflow::<Calls>((Services::new(api.clone()), sender))
            .build()
            .unwrap();
        runtime.start("sale", Calls(checkout())).await.unwrap();
        sleep(MINUTE).await;
        Self {
            api,
            runtime,
            outcome,
        }
    }

    /// Lets the longest backoff pass.
    async fn assert_ends(&self, outcome: Outcome, effects: &[&str]) {
        sleep(6 * MINUTE).await;
        assert_eq!(*self.outcome.borrow(), Some(outcome));
        assert_eq!(self.api.effects().await, effects);
    }

    async fn open_journal(&self, filter: JournalFilter) -> OpenJournal {
        let mut page = self.runtime.operator().journals(&filter).await.unwrap();
        page.journals.pop().expect("a journal that matches")
    }

    async fn cancel(&self) {
        let journal = self.open_journal(JournalFilter::new()).await;
        self.runtime.operator().cancel(journal.id).await.unwrap();
    }

    /// Decides the call in doubt of the parked workflow.
    async fn decide(&self, decision: Decision) {
        let journal = self.open_journal(JournalFilter::new().parked(true)).await;
        let operator = self.runtime.operator();
        let decided = operator.decide(journal.id, journal.version.unwrap(), decision);
        decided.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_transient_fault_of_any_call_changes_no_outcome() {
    for fault in transient_faults() {
        println!("{fault:?}");
        let twice = &[fault; 2];
        let sale = Sale::start(&[("/charges", twice), ("/shipments", twice)]).await;
        sale.assert_ends(Outcome::Shipped, SHIPPED).await;

        let sale = Sale::start(&[("/shipments", &[SOLD_OUT]), ("/refunds", twice)]).await;
        sale.assert_ends(Outcome::Refunded, REFUNDED).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_fault_of_an_hour_counts_as_stuck_and_then_the_card_is_charged_once() {
    for fault in transient_faults() {
        println!("{fault:?}");
        let sale = Sale::start(&[("/charges", &lasting(fault))]).await;
        sleep(HOUR).await;
        sale.open_journal(JournalFilter::new().stuck_for(HOUR))
            .await;

        sale.api.set_faults("/charges", []).await;
        sale.assert_ends(Outcome::Shipped, SHIPPED).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_400_is_a_result_only_if_no_earlier_try_can_have_taken_effect() {
    let sale = Sale::start(&[("/charges", &[reject(400)])]).await;
    sale.assert_ends(Outcome::Declined, NOTHING).await;

    let sale = Sale::start(&[("/charges", &[reject(429), reject(401), reject(400)])]).await;
    sale.assert_ends(Outcome::Declined, NOTHING).await;

    let sale = Sale::start(&[("/shipments", &[reject(400)]), ("/refunds", &[reject(400)])]).await;
    sale.assert_ends(Outcome::Refunded, REFUNDED).await;

    let on_a_repeat = &[Fault::LoseReply, reject(400)];
    let sale = Sale::start(&[("/charges", on_a_repeat), ("/shipments", on_a_repeat)]).await;
    sale.assert_ends(Outcome::Shipped, SHIPPED).await;
}

#[tokio::test(start_paused = true)]
async fn a_read_resolves_a_stored_500_whose_call_has_taken_effect() {
    let stored = &[STORED_500_AFTER_EFFECT];
    let failed_reads = ("/search", &[Fault::RefuseConnection; 2][..]);
    let sale = Sale::start(&[("/charges", stored), ("/shipments", stored), failed_reads]).await;
    sale.assert_ends(Outcome::Shipped, SHIPPED).await;

    let sale = Sale::start(&[("/shipments", &[SOLD_OUT]), ("/refunds", stored)]).await;
    sale.assert_ends(Outcome::Refunded, REFUNDED).await;
}

#[tokio::test(start_paused = true)]
async fn a_201_that_has_not_succeeded_is_neither_a_charge_nor_a_refund() {
    for status in ["pending", "failed", "in_review"] {
        let created = &[Fault::Create(status)];
        let charge = Sale::start(&[("/charges", created)]).await;
        let refund = Sale::start(&[("/shipments", &[SOLD_OUT]), ("/refunds", created)]).await;
        assert_eq!(charge.api.effects().await, CHARGED);
        for sale in [charge, refund] {
            let journal = sale.open_journal(JournalFilter::new()).await;
            let error = journal.workflow.unwrap().last_error.unwrap();
            assert!(error.contains(status), "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_pending_charge_that_a_search_finds_ships_nothing() {
    let sale = Sale::start(&[("/charges", &[Fault::Create("pending"), reject(503)])]).await;
    sleep(HOUR).await;
    assert_eq!(sale.api.effects().await, CHARGED);
    sale.open_journal(JournalFilter::new().stuck_for(HOUR))
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_stored_500_without_a_charge_ships_nothing_until_an_operator_decides() {
    let sale = Sale::start(&[("/charges", &[STORED_500])]).await;
    sleep(HOUR).await;
    sale.open_journal(JournalFilter::new().stuck_for(HOUR))
        .await;

    sleep(23 * HOUR).await;
    assert_eq!(sale.api.effects().await, NOTHING);
    sale.decide(Decision::NoEffect).await;
    sale.assert_ends(Outcome::Shipped, SHIPPED).await;
}

#[tokio::test(start_paused = true)]
async fn a_cancel_before_the_charge_charges_nothing() {
    let sale = Sale::start(&[("/charges", &lasting(reject(429)))]).await;
    sale.cancel().await;
    sale.api.set_faults("/charges", []).await;
    sale.assert_ends(Outcome::Cancelled, NOTHING).await;
}

#[tokio::test(start_paused = true)]
async fn a_cancel_after_the_charge_refunds_instead_of_shipping() {
    let sale = Sale::start(&[("/shipments", &lasting(Fault::RefuseConnection))]).await;
    sale.cancel().await;
    sale.api.set_faults("/shipments", []).await;
    sale.assert_ends(Outcome::Refunded, REFUNDED).await;
}

#[tokio::test(start_paused = true)]
async fn a_cancel_of_a_charge_in_doubt_refunds_after_the_decision() {
    let sale = Sale::start(&[("/charges", &lasting(Fault::LoseReply))]).await;
    sale.cancel().await;
    sale.api.set_faults("/charges", []).await;
    sleep(6 * MINUTE).await;
    assert_eq!(sale.api.effects().await, CHARGED);

    sale.decide(Decision::step_result_json(r#"{"Paid":"/charges/1"}"#))
        .await;
    sale.assert_ends(Outcome::Refunded, REFUNDED).await;
}

#[tokio::test]
async fn two_tabs_pay_an_order_once_also_after_a_declined_card() {
    let api = api_with(&[("/charges", &[DECLINE])]).await;
    let (app, runtime) = build_app(api.clone()).await.unwrap();
    let app = app.layer(Extension(runtime));
    let pay = async |order, key| send_payment(&app, order, key).await.unwrap().0.as_u16();

    assert_eq!(pay(3, "unknown-order").await, 404);
    assert_eq!(pay(1, "declined").await, 402);
    let tabs = tokio::join!(pay(1, "first-tab"), pay(1, "second-tab"));
    assert!(matches!(tabs, (201, 410) | (410, 201)), "{tabs:?}");
    assert_eq!(pay(1, "later").await, 410);
    assert_eq!(api.effects().await, SHIPPED);
}

#[tokio::test]
async fn a_crash_never_charges_or_ships_twice() {
    let set_up = async || {
        let store = open_database().await.unwrap();
        let services = Services::new(FakeApi::default());
        (store, services, checkout())
    };
    crash_test(set_up, async |services, response| {
        let effects = services.api.effects().await;
        match response {
            Some(_) => assert_eq!(effects, ["/charges/1", "/shipments/2"]),
            // The crash came before the first stored step, so there must be no effect.
            None => assert!(effects.is_empty()),
        }
    })
    .await;
}

#[tokio::test]
async fn each_path_survives_a_crash_at_any_point() {
    let paths: [(Faults<'_>, _, _); 3] = [
        (&[], "shipped", SHIPPED),
        (&[("/charges", &[DECLINE])], "open", NOTHING),
        (&[("/shipments", &[SOLD_OUT])], "refunded", REFUNDED),
    ];
    for (faults, final_state, final_effects) in paths {
        let current_round = RefCell::new(None);
        let set_up = async || {
            let store = open_database().await.unwrap();
            let api = api_with(faults).await;
            current_round.replace(Some((store.pool().clone(), api.clone())));
            (store, Services::new(api), checkout())
        };
        crash_test(set_up, async |_, response| {
            let (pool, api) = current_round.take().unwrap();
            let state: String = sqlx::query_scalar("SELECT state FROM orders WHERE id = 1")
                .fetch_one(&pool)
                .await
                .unwrap();
            let (expected_state, expected_effects) = match response {
                Some(_) => (final_state, final_effects),
                // The crash came before the first stored step.
                None => ("open", NOTHING),
            };
            assert_eq!(state, expected_state);
            assert_eq!(api.effects().await, expected_effects);
        })
        .await;
    }
}
