//! The example's own billing code and Stripe client, with a paused clock. Only Stripe and the
//! tables of the invoices are models.

mod alerts;
mod invoice_model;
mod stripe_model;

use std::{collections::BTreeSet, env, time::Duration};

use idempotent_runtime::{Caller, IdempotencyRuntime, MemoryStore, operator::JournalFilter};
use idempotent_tests::log::Log;
use metrics_exporter_prometheus::PrometheusBuilder;
use serde_json::json;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use self::{
    invoice_model::InvoiceModel,
    stripe_model::{
        DECLINED_CARD, Fault, GOOD_CARD, SLOW_CARD, StripeModel, UNKNOWN_CARD, UNUSABLE_CARD,
    },
};
use crate::{
    billing::{
        Billing, Collection,
        CollectionOutcome::{Declined, Failed, Paid},
        Invoices as _, run_job,
    },
    stripe::{
        Creation,
        Decline::{Hard, Soft},
        NewIntent, PaymentMethod, Purpose, Status, Stripe, StripeError,
    },
    world::Call::{self, Cancel, Confirm, Create, Read},
};

const HOUR: Duration = Duration::from_hours(1);
const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);
const CALLS: [Call; 4] = [Create, Confirm, Read, Cancel];

#[tokio::test(start_paused = true)]
async fn two_replicas_bill_all_invoices_in_time_beside_checkouts_and_without_an_alert() {
    bill_beside_checkouts(2).await;
}

#[tokio::test(start_paused = true)]
async fn six_replicas_bill_all_invoices_in_time_beside_checkouts_and_without_an_alert() {
    bill_beside_checkouts(6).await;
}

#[expect(clippy::print_stdout, reason = "shows the figures of the run")]
async fn bill_beside_checkouts(replicas: u32) {
    let count: u32 = env::var("BILLING_INVOICES").map_or(1000, |count| count.parse().unwrap());
    let cards = vec![GOOD_CARD; count.try_into().unwrap()];
    let mut simulation = Simulation::new(&cards);
    simulation.start(replicas);

    // Ten customers a second use 10 of the 25 requests of each endpoint. These checkouts run no
    // workflow, so they test only the rate limits, and not how billing shares the worker.
    let (began, stripe) = (Instant::now(), Stripe::new(simulation.stripe.clone()));
    let invoices = simulation.invoices.clone();
    let customers = async {
        let mut checkouts = JoinSet::new();
        while !invoices.is_idle_until(Instant::now()) && began.elapsed() < HOUR {
            checkouts.spawn(check_out(stripe.clone()));
            sleep(Duration::from_millis(100)).await;
        }
        (began.elapsed(), checkouts.join_all().await)
    };
    let ((took, checkouts), ()) = tokio::join!(customers, simulation.run_until_idle(HOUR));

    let traffic = simulation.stripe.traffic();
    println!(
        "{replicas} replicas billed {count} invoices in {took:.0?}, beside {} checkouts. \
         {traffic:?}. The longest lag was {} s.",
        checkouts.len(),
        simulation.longest_lag,
    );
    assert!(took <= Duration::from_mins(30) * count / 10_000);
    // A small run ends before any lag can reach the 300 s of the alert. A backlog grows with the
    // number of invoices, so this limit shrinks with it.
    assert!(simulation.longest_lag <= 300.0 * f64::from(count.min(10_000)) / 10_000.0);
    simulation.assert_good_cards_are_charged_once(&cards);
    assert!(
        checkouts
            .iter()
            .all(|it| matches!(it, Ok(Status::Succeeded)))
    );
    assert_eq!(traffic.over_limit, 0);
    assert_eq!(traffic.requests, 3 * (cards.len() + checkouts.len()));
    assert_eq!(simulation.alerts, [].into());
}

/// The requests of an order that is paid by card, without a second try.
async fn check_out(stripe: Stripe) -> Result<Status, StripeError> {
    let id = GOOD_CARD.to_owned();
    let new = NewIntent {
        cents: 500,
        method: &PaymentMethod::Card { id },
        purpose: Purpose::Order(1),
        workflow: String::new(),
    };
    let Creation::Created(intent) = stripe.create(&new).await? else {
        unreachable!("the card is good");
    };
    stripe.confirm(&intent, new.method).await?;
    Ok(stripe.read(&intent).await?.status)
}

#[test]
fn two_hours_after_a_fault_of_an_hour_each_good_invoice_is_charged_once() {
    use Fault::{Rejected, Stored500WithEffect, Stored500WithoutEffect};
    let rejections = [401, 409, 429, 500, 503].map(Rejected);
    let cards = [GOOD_CARD, GOOD_CARD, DECLINED_CARD];
    for fault in [
        &rejections[..],
        &[Stored500WithEffect, Stored500WithoutEffect],
    ]
    .concat()
    {
        for call in CALLS {
            on_own_clock(bill_during_fault(&cards, &[(call, fault)], 1));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_backlog_of_an_outage_stays_within_the_rate_limit_and_the_worker_keeps_up() {
    let outage = CALLS.map(|call| (call, Fault::Rejected(503)));
    let simulation = bill_during_fault(&[GOOD_CARD; 300], &outage, 6).await;
    let traffic = simulation.stripe.traffic();
    assert!(
        traffic.busiest_second <= 50 && traffic.over_limit == 0,
        "{traffic:?}"
    );
    assert!(simulation.alerts.is_subset(&["JournalStuck"].into()));
}

async fn bill_during_fault(
    cards: &[&'static str],
    faults: &[(Call, Fault)],
    replicas: u32,
) -> Simulation {
    let mut simulation = Simulation::new(cards);
    simulation.stripe.set_faults(faults);
    simulation.start(replicas);
    simulation.run_until_idle(HOUR).await;
    simulation.stripe.set_faults(&[]);
    simulation.run_until_idle(2 * HOUR).await;
    assert!(
        simulation.invoices.is_idle_until(Instant::now()),
        "{faults:?}"
    );
    simulation.assert_good_cards_are_charged_once(cards);
    simulation
}

#[test]
fn a_fault_that_lasts_raises_an_alert() {
    for call in CALLS {
        for fault in [Fault::Rejected(403), Fault::Stored500WithoutEffect] {
            let alerts = on_own_clock(async {
                let mut simulation = Simulation::new(&[DECLINED_CARD]);
                simulation.stripe.set_faults(&[(call, fault)]);
                simulation.start(1);
                simulation.run_until_idle(Duration::from_mins(65)).await;
                simulation.alerts
            });
            assert_eq!(alerts, ["JournalStuck"].into(), "{call:?} {fault:?}");
        }
    }
}

#[test]
fn collections_that_keep_failing_raise_an_alert_and_the_invoice_is_paid_after_the_fix() {
    for (call, status) in [(Create, 400), (Create, 404), (Confirm, 400)] {
        on_own_clock(async {
            let mut simulation = Simulation::new(&[GOOD_CARD]);
            simulation
                .stripe
                .set_faults(&[(call, Fault::Rejected(status))]);
            simulation.start(1);
            simulation.run_until_idle(Duration::from_mins(40)).await;
            assert_eq!(simulation.alerts, [].into(), "{call:?} {status}");
            simulation.run_until_idle(4 * HOUR).await;
            assert_eq!(
                simulation.alerts,
                ["InvoiceKeepsFailing"].into(),
                "{call:?} {status}"
            );
            simulation.stripe.set_faults(&[]);
            simulation.run_until_idle(5 * HOUR).await;
            simulation.assert_good_cards_are_charged_once(&[GOOD_CARD]);
        });
    }
}

#[test]
fn payments_that_fail_for_hours_are_no_declines_and_are_charged_two_hours_after_the_fault() {
    for fault in [Fault::PaymentFails(500, "api_error"), Fault::Rejected(400)] {
        on_own_clock(async {
            let mut simulation = Simulation::new(&[GOOD_CARD]);
            simulation.stripe.set_faults(&[(Confirm, fault)]);
            simulation.start(1);
            let end = Instant::now() + 4 * HOUR;
            simulation.run_until_idle(4 * HOUR).await;
            sleep_until(end).await;
            assert_eq!(
                simulation.alerts,
                ["InvoiceKeepsFailing"].into(),
                "{fault:?}"
            );
            simulation.stripe.set_faults(&[]);
            simulation.run_until_idle(2 * HOUR).await;
            simulation.assert_good_cards_are_charged_once(&[GOOD_CARD]);
        });
    }
}

#[test]
fn a_temporary_card_error_follows_the_schedule_and_the_fifth_raises_an_alert() {
    for code in [
        "try_again_later",
        "processing_error",
        "issuer_not_available",
    ] {
        on_own_clock(async {
            let mut simulation = Simulation::new(&[GOOD_CARD]);
            let fault = Fault::PaymentFails(402, code);
            simulation.stripe.set_faults(&[(Confirm, fault)]);
            simulation.start(2);
            let minute = Duration::from_mins(1);
            simulation.run_until_idle(minute).await;
            for minutes in [60, 72 * 60, 72 * 60, 72 * 60] {
                assert_eq!(simulation.alerts, [].into());
                tokio::time::advance(minute * (minutes - 1)).await;
                assert!(simulation.invoices.is_idle_until(Instant::now()));
                simulation.run_until_idle(2 * minute).await;
            }
            assert_eq!(simulation.invoices.outcomes(0), [Declined(Soft); 5]);
            assert!(
                simulation
                    .invoices
                    .is_idle_until(Instant::now() + 720 * HOUR)
            );
            assert_eq!(simulation.alerts, ["InvoiceGivenUp"].into());
        });
    }
}

#[test]
fn a_late_card_error_counts_although_the_cancel_erases_it_and_loses_its_answer() {
    let failed = "requires_payment_method";
    let forbidden = json!({ "type": "card_error", "advice_code": "do_not_try_again" });
    for (status, error, outcome) in [
        (failed, json!({ "type": "card_error" }), Declined(Soft)),
        (failed, forbidden, Declined(Hard)),
        (failed, json!({ "type": "api_error" }), Failed),
        ("requires_action", json!(null), Declined(Soft)),
    ] {
        on_own_clock(async {
            let mut simulation = Simulation::new(&[SLOW_CARD]);
            simulation
                .stripe
                .set_faults(&[(Cancel, Fault::Stored500WithEffect)]);
            simulation.start(1);
            simulation.run_until_idle(Duration::from_mins(1)).await;
            simulation.stripe.end_processing(status, error);
            simulation.run_until_idle(Duration::from_mins(5)).await;
            assert_eq!(simulation.invoices.outcomes(0), [outcome]);
            let has_alert = simulation.alerts.contains("InvoiceGivenUp");
            assert_eq!(has_alert, outcome == Declined(Hard));
        });
    }
}

#[tokio::test(start_paused = true)]
async fn a_402_at_the_creation_is_a_decline() {
    let mut simulation = Simulation::new(&[GOOD_CARD]);
    simulation
        .stripe
        .set_faults(&[(Create, Fault::Rejected(402))]);
    simulation.start(1);
    simulation.run_until_idle(HOUR).await;
    assert_eq!(simulation.invoices.outcomes(0), [Declined(Soft)]);
}

#[tokio::test(start_paused = true)]
async fn stripe_has_an_hour_to_complete_a_confirmation_that_got_a_500() {
    for (minutes, outcomes) in [(55, &[Paid][..]), (65, &[Failed, Paid])] {
        let mut simulation = Simulation::new(&[GOOD_CARD]);
        let fault = Fault::CompletedAfter(Duration::from_mins(minutes));
        simulation.stripe.set_faults(&[(Confirm, fault)]);
        simulation.start(1);
        simulation.run_until_idle(Duration::from_mins(1)).await;
        simulation.stripe.set_faults(&[]);
        simulation.run_until_idle(2 * HOUR).await;
        assert_eq!(simulation.invoices.outcomes(0), outcomes);
        simulation.assert_good_cards_are_charged_once(&[GOOD_CARD]);
    }
}

#[test]
fn payments_that_wait_do_not_hold_up_the_other_invoices() {
    for card in [SLOW_CARD, UNUSABLE_CARD] {
        on_own_clock(async {
            let mut simulation = Simulation::new(&[card; 100]);
            simulation.invoices.add(GOOD_CARD);
            simulation.start(1);
            simulation.run_until_idle(Duration::from_mins(30)).await;
            assert_eq!(simulation.alerts, [].into(), "{card}");
            assert_eq!(simulation.invoices.outcomes(100), [Paid], "{card}");
        });
    }
}

#[tokio::test(start_paused = true)]
async fn an_unpaid_invoice_is_tried_again_and_only_declines_count_towards_giving_up() {
    let mut simulation = Simulation::new(&[DECLINED_CARD, DECLINED_CARD, UNKNOWN_CARD]);
    simulation.start(1);
    simulation.run_until_idle(HOUR).await;
    simulation.invoices.set_card(1, GOOD_CARD);
    for _ in 0..5 {
        // One jump is much cheaper than each poll of three days.
        tokio::time::advance(73 * HOUR).await;
        sleep(SCRAPE_INTERVAL).await;
    }
    assert_eq!(simulation.invoices.outcomes(0), [Declined(Soft); 5]);
    assert_eq!(simulation.invoices.outcomes(1), [Declined(Soft), Paid]);
    assert_eq!(simulation.invoices.outcomes(2), [Failed; 8]);
    assert_eq!(simulation.stripe.charges(3), [0, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn the_job_logs_a_taken_id_and_starts_the_next_collection_that_has_no_workflow() {
    let (log, _guard) = Log::begin();
    let mut simulation = Simulation::new(&[GOOD_CARD; 3]);
    let invoices = simulation.invoices.clone();
    let mut taken = invoices.open_next_collection(2).await.unwrap().unwrap();
    invoices.open_next_collection(2).await.unwrap().unwrap();
    // Another version has started the first collection with another input.
    taken.earlier_failures += 1;
    let (_, other_version) = simulation.replica(1);
    other_version
        .start("invoice-0-collection-0", taken)
        .await
        .unwrap();

    simulation.start(1);
    simulation.run_until_idle(Duration::from_mins(1)).await;
    assert_eq!(log.with("has another workflow already").len(), 1);
    simulation.assert_good_cards_are_charged_once(&[GOOD_CARD; 3]);
}

#[tokio::test(start_paused = true)]
async fn after_the_cancel_of_an_operator_the_job_does_not_charge_the_invoice() {
    for call in [Create, Confirm] {
        let mut simulation = Simulation::new(&[GOOD_CARD]);
        simulation
            .stripe
            .set_faults(&[(call, Fault::Rejected(429))]);
        simulation.start(1);
        sleep(Duration::from_secs(20)).await;
        let (_, runtime) = simulation.replica(1);
        let page = runtime.operator().journals(&JournalFilter::new()).await;
        let journal = page.unwrap().journals.remove(0);
        runtime.operator().cancel(journal.id).await.unwrap();
        // A request that is on its way still gets its 429.
        sleep(Duration::from_secs(1)).await;
        simulation.stripe.set_faults(&[]);
        simulation.run_until_idle(2 * HOUR).await;
        assert_eq!(simulation.invoices.outcomes(0), [Failed], "{call:?}");
        assert_eq!(simulation.stripe.charges(1), [0], "{call:?}");
    }
}

/// For the cases of a loop. The replicas of one case must not report metrics to the next one.
fn on_own_clock<T>(case: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build();
    runtime.unwrap().block_on(case)
}

struct Simulation {
    stripe: StripeModel,
    invoices: InvoiceModel,
    store: MemoryStore,
    jobs: JoinSet<()>,
    alerts: BTreeSet<&'static str>,
    /// In seconds.
    longest_lag: f64,
}

impl Simulation {
    /// Each card has an invoice that is due.
    fn new(cards: &[&'static str]) -> Self {
        let invoices = InvoiceModel::default();
        for card in cards {
            invoices.add(card);
        }
        Self {
            stripe: StripeModel::default(),
            invoices,
            store: MemoryStore::new(),
            jobs: JoinSet::new(),
            alerts: BTreeSet::new(),
            longest_lag: 0.0,
        }
    }

    /// The example changes only the limit for each caller, which does not apply to a job.
    fn replica(&self, replicas: u32) -> (Billing, IdempotencyRuntime) {
        let replicas = replicas.try_into().unwrap();
        let billing = Billing::new(self.stripe.clone(), self.invoices.clone(), replicas);
        let runtime = IdempotencyRuntime::builder(Caller::subject())
            .store(self.store.clone())
            .workflow::<Collection>(billing.clone())
            .build();
        (billing, runtime.unwrap())
    }

    fn start(&mut self, replicas: u32) {
        for _ in 0..replicas {
            let (billing, runtime) = self.replica(replicas);
            self.jobs.spawn(run_job(billing, runtime));
        }
    }

    /// Watches the metrics for this time, or until billing has nothing more to do within it.
    async fn run_until_idle(&mut self, limit: Duration) {
        let recorder = PrometheusBuilder::new().build_recorder();
        let _recording = metrics::set_default_local_recorder(&recorder);
        let end = Instant::now() + limit;
        while Instant::now() < end && !self.invoices.is_idle_until(end) {
            sleep(SCRAPE_INTERVAL).await;
            let metrics = recorder.handle().render();
            self.alerts.extend(alerts::raised(&metrics));
            let lag = alerts::largest(&metrics, "idempotency_worker_lag");
            self.longest_lag = self.longest_lag.max(lag);
        }
    }

    fn assert_good_cards_are_charged_once(&self, cards: &[&str]) {
        let charges = self.stripe.charges(cards.len());
        for (invoice, &card) in cards.iter().enumerate() {
            let is_good = card == GOOD_CARD;
            let outcomes = self.invoices.outcomes(invoice);
            assert_eq!(
                charges[invoice],
                usize::from(is_good),
                "{invoice}: {outcomes:?}"
            );
            assert_eq!(
                outcomes.last() == Some(&Paid),
                is_good,
                "{invoice}: {outcomes:?}"
            );
            assert!(
                !is_good || !outcomes.contains(&Declined(Soft)),
                "{invoice}: {outcomes:?}"
            );
        }
        for intent in self.invoices.intents() {
            let status = self.stripe.status(&intent);
            assert!(
                ["succeeded", "canceled"].contains(&status),
                "{intent}: {status}"
            );
        }
    }
}
