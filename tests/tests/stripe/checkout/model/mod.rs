//! The example's own workflow with the default settings, on a paused clock and against a model.

#[path = "../../../../../examples/payments/hosted-checkout/workflow.rs"]
mod workflow;
mod fakes;

use std::time::Duration;

use idempotent_runtime::{
    Caller, IdempotencyRuntime, MemoryStore, Settings,
    operator::{JournalStats, OperatorHandle},
    testing::crash_test,
    workflow::PaymentStatus::{self, Closed, Open, Paid, Processing},
};
use tokio::time::sleep;

use self::{
    fakes::{self as orders, self as stripe, self as warehouse, Model, RefundStatus},
    workflow::{Checkout, Shop},
};
use crate::world::Call;

const SESSION: &str = "cs_1";

/// The threshold of the alert `IdempotencyJournalStuck`.
const ALERT_AGE: Duration = Duration::from_hours(1);

fn shop(model: &Model) -> Shop {
    Shop {
        orders: model.clone(),
        stripe: model.clone(),
        warehouse: model.clone(),
    }
}

fn checkout(item: &str) -> Checkout {
    Checkout {
        session: SESSION.to_owned(),
        order: 1,
        customer: 1,
        item: item.to_owned(),
    }
}

async fn start(model: &Model, item: &str, settings: Settings) -> IdempotencyRuntime {
    let runtime = IdempotencyRuntime::builder(Caller::subject())
        .settings(settings)
        .store(MemoryStore::new())
        .workflow::<Checkout>(shop(model))
        .build()
        .unwrap();
    runtime.start(SESSION, checkout(item)).await.unwrap();
    runtime
}

async fn stats_after(runtime: &IdempotencyRuntime, minutes: u64) -> JournalStats {
    sleep(Duration::from_mins(minutes)).await;
    runtime.operator().journal_stats().await.unwrap()
}

#[track_caller]
fn assert_ended_as(model: &Model, order: &str) {
    let state = model.0.lock();
    assert_eq!(state.order, order);
    let is_paid = matches!(order, "shipped" | "refunded");
    assert_eq!(state.payment, if is_paid { Paid } else { Closed });
    assert_eq!(state.parcels.len(), usize::from(order == "shipped"));
    let is_refunded = state.refund == RefundStatus::Succeeded;
    assert_eq!(is_refunded, order == "refunded");
    assert!(order == "cancelled" || state.is_closed != is_paid);
}

#[tokio::test]
async fn a_crash_at_any_point_does_not_change_how_an_order_ends() {
    // The item, the state of the order, the payment at the first and at later checks, and the end.
    let cases: [(&str, &str, PaymentStatus, PaymentStatus, &str); 6] = [
        ("tea", "unpaid", Open, Paid, "shipped"),
        ("vase", "unpaid", Open, Paid, "refunded"),
        ("tea", "unpaid", Open, Open, "unpaid"),
        ("tea", "unpaid", Processing, Closed, "unpaid"),
        ("tea", "cancelled", Open, Open, "cancelled"),
        ("tea", "cancelled", Processing, Paid, "refunded"),
    ];
    for (item, order, first, later, end) in cases {
        let set_up = async || {
            let model = Model::new(first);
            model.0.lock().order = order;
            (MemoryStore::new(), shop(&model), checkout(item))
        };
        crash_test(set_up, async |shop, _| assert_ended_as(&shop.orders, end))
            .start(SESSION)
            .while_waiting(async |shop, _| {
                shop.stripe.0.lock().payment = later;
                Duration::from_mins(20)
            })
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_link_expires_after_half_an_hour() {
    let model = Model::new(Open);
    let runtime = start(&model, "tea", Settings::default()).await;
    assert_eq!(stats_after(&runtime, 29).await.waiting, 1);
    assert_eq!(model.0.lock().payment, Open);
    assert_eq!(stats_after(&runtime, 2).await.open, 0);
    assert_ended_as(&model, "unpaid");
}

#[tokio::test(start_paused = true)]
async fn a_fault_that_lasts_has_an_alert_and_the_order_ends_soon_after_it() {
    for status in [401, 403, 409, 429, 500, 503] {
        for (call, item, payment, end) in [
            (Call::Read, "tea", Paid, "shipped"),
            (Call::Read, "tea", Open, "unpaid"),
            (Call::Cancel, "tea", Open, "unpaid"),
            (Call::Ship, "tea", Paid, "shipped"),
            (Call::FullRefund, "vase", Paid, "refunded"),
            (Call::ListRefunds, "vase", Paid, "refunded"),
        ] {
            let model = Model::new(payment);
            model.0.lock().fault = Some((call, status));
            let runtime = start(&model, item, Settings::default()).await;
            let stats = stats_after(&runtime, 95).await;
            assert!(stats.stuck_age > ALERT_AGE, "{call:?} {status}: {stats:?}");
            assert!(!model.0.lock().is_closed);

            model.0.lock().fault = None;
            assert_eq!(stats_after(&runtime, 6).await.open, 0, "{call:?} {status}");
            assert_ended_as(&model, end);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_link_that_cannot_be_expired_stays_watched_until_stripe_ends_it() {
    for (payment, end) in [(Closed, "unpaid"), (Paid, "shipped")] {
        let model = Model::new(Open);
        model.0.lock().fault = Some((Call::Cancel, 403));
        let runtime = start(&model, "tea", Settings::default()).await;
        assert!(stats_after(&runtime, 24 * 60).await.stuck_age > ALERT_AGE);
        model.0.lock().payment = payment;
        assert_eq!(stats_after(&runtime, 6).await.open, 0);
        assert_ended_as(&model, end);
    }
}

#[tokio::test(start_paused = true)]
async fn an_operator_who_cancels_a_paid_order_before_its_shipment_refunds_it() {
    let model = Model::new(Paid);
    model.0.lock().fault = Some((Call::Ship, 429));
    let runtime = start(&model, "tea", Settings::default()).await;
    assert_eq!(stats_after(&runtime, 10).await.open, 1);
    let id = OperatorHandle::id_of_workflow(SESSION).unwrap();
    runtime.operator().cancel(id).await.unwrap();
    model.0.lock().fault = None;
    assert_eq!(stats_after(&runtime, 6).await.open, 0);
    assert_ended_as(&model, "refunded");
}

#[tokio::test(start_paused = true)]
async fn a_refund_that_fails_or_never_ends_has_an_alert() {
    for (refund, days) in [(RefundStatus::Failed, 0), (RefundStatus::Pending, 20)] {
        let model = Model::new(Paid);
        model.0.lock().refund = RefundStatus::Pending;
        // Three weeks of the default interval would take seconds.
        let settings = Settings::default()
            .workflows(|workflows| workflows.worker_interval(Duration::from_mins(10)));
        let runtime = start(&model, "vase", settings).await;
        let stats = stats_after(&runtime, days * 24 * 60 + 120).await;
        assert!(stats.stuck_age < ALERT_AGE);

        model.0.lock().refund = refund;
        assert!(stats_after(&runtime, 24 * 60).await.stuck_age > ALERT_AGE);
        assert_eq!(model.0.lock().order, "paid");
    }
}
