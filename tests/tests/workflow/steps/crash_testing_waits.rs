//! `testing::crash_test` with waits, `start`, and calls that need no key.

use std::{convert::Infallible, time::Duration};

use axum::http::StatusCode;
use idempotent_runtime::{
    BoxError, MemoryStore,
    testing::{CrashTest, crash_test},
    workflow::{CallSafety, PaymentOutcome, PaymentStatus, Steps, Workflow},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sqlx::Sqlite;

use super::{crash_testing::outcome, database::Database};

const EXPIRY: Duration = Duration::from_mins(30);

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Mistake {
    EffectInCheck,
    AddsTwice,
    ReturnsWhetherChanged,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Status {
    #[default]
    Open,
    Processing,
    Paid,
    Cancelled,
}

/// The provider, and the tables of the application.
#[derive(Default)]
struct World {
    status: Status,
    /// The argument of each check.
    checks: Vec<bool>,
    shipments: usize,
    workflow_id: String,
}

#[derive(Serialize, Deserialize)]
struct Checkout(Option<Mistake>);

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type State = Mutex<World>;
    type Response = StatusCode;

    async fn run(self, world: &Mutex<World>, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        world.lock().workflow_id = steps.id();
        loop {
            let check = async |is_late| Ok::<_, Infallible>(self.check(&mut world.lock(), is_late));
            match steps.wait("payment", &(), EXPIRY, check).await? {
                Status::Paid => break,
                Status::Cancelled => return Ok(StatusCode::PAYMENT_REQUIRED),
                _ => {}
            }
            let cancel = async |_key| {
                world.lock().status = Status::Cancelled;
                Ok::<_, Infallible>(())
            };
            steps
                .call("cancel", &(), CallSafety::SafeToRepeat, cancel)
                .await?;
        }
        let ship = async |_key| Ok::<_, Infallible>(self.ship(&mut world.lock()));
        steps
            .call("ship", &(), CallSafety::SafeToRepeat, ship)
            .await?;
        Ok(StatusCode::CREATED)
    }
}

impl Checkout {
    fn check(&self, world: &mut World, is_late: bool) -> Option<Status> {
        world.checks.push(is_late);
        if self.0 == Some(Mistake::EffectInCheck) && world.status == Status::Paid {
            world.shipments += 1;
        }
        match world.status {
            Status::Open => is_late.then_some(Status::Open),
            Status::Processing => None,
            status => Some(status),
        }
    }

    fn ship(&self, world: &mut World) -> bool {
        let was_shipped = world.shipments > 0;
        match self.0 {
            Some(Mistake::EffectInCheck) => {}
            Some(Mistake::AddsTwice) => world.shipments += 1,
            _ => world.shipments = 1,
        }
        self.0 != Some(Mistake::ReturnsWhetherChanged) || !was_shipped
    }
}

/// The customer pays after the first "not yet".
fn paid(mistake: Option<Mistake>) -> CrashTest<'static, Checkout> {
    let set_up = async move || (MemoryStore::new(), Mutex::default(), Checkout(mistake));
    let test = crash_test(set_up, async |world, response| {
        let world = world.lock();
        assert_eq!(world.shipments, usize::from(response.is_some()));
        assert!(response.is_none_or(|response| response.status() == 201));
        assert!(!world.checks.contains(&true), "a check was late");
    });
    test.while_waiting(async |world, wait| {
        assert_eq!(wait, "payment");
        world.lock().status = Status::Paid;
        Duration::from_mins(5)
    })
}

#[tokio::test]
async fn a_wait_is_interrupted_at_each_of_its_points() {
    let set_up = async || (MemoryStore::new(), Mutex::default(), Checkout(None));
    let mut rounds = 0;
    let test = crash_test(set_up, async |_, _| {
        rounds += 1;
        assert_eq!(rounds, 1, "only the round without a crash passes");
    });
    let test = test.start("order-1").while_waiting(async |world, _| {
        world.lock().status = Status::Cancelled;
        Duration::ZERO
    });
    let message = outcome(test).await.unwrap_err();
    let points = message.lines().filter_map(|line| {
        let (point, _) = line
            .strip_prefix("- a crash in attempt ")?
            .split_once(", then")?;
        Some(point)
    });
    assert_eq!(
        points.collect::<Vec<_>>(),
        [
            "1 before the wait `payment` was stored",
            "1 before the step `payment` ran",
            "1 after the wait `payment` said \"not yet\", but before this was stored",
            "1 after the \"not yet\" of the wait `payment` was stored",
            "2 before the step `payment` ran",
            "2 after the step `payment` ran, but before its result was stored",
            "2 after the result of the step `payment` was stored",
            "2 after the code that follows the last step `payment`, but before the response was stored",
        ]
    );
}

#[tokio::test]
async fn a_correct_checkout_survives_after_a_request_and_after_start() {
    assert_eq!(paid(None).await, 11);
    assert_eq!(paid(None).start("order-1").await, 11);
}

#[tokio::test]
async fn a_started_workflow_has_its_id_and_always_ends() {
    let set_up = async || (MemoryStore::new(), Mutex::default(), Checkout(None));
    let test = crash_test(set_up, async |world, response| {
        assert_eq!(world.lock().workflow_id, "order-1");
        assert_eq!(response.unwrap().status(), 402);
    });
    // Two checks, the cancel, a second wait, and the end.
    assert_eq!(test.start("order-1").await, 7 + 3 + 4 + 1);
}

#[tokio::test]
async fn an_id_that_start_rejects_is_reported() {
    let message = outcome(paid(None).start("")).await.unwrap_err();
    assert!(message.contains("its id has 0 bytes"), "{message}");
}

#[tokio::test]
async fn the_times_between_checks_add_up_to_the_expiry_on_the_clock_of_a_database() {
    let mut databases = Vec::new();
    let set_up = async || {
        let database = Database::<Sqlite>::new().await;
        let store = database.store.clone();
        databases.push(database);
        (store, Mutex::default(), Checkout(None))
    };
    let mut checks = Vec::new();
    let test = crash_test(set_up, async |world, _| {
        checks.push(world.lock().checks.clone());
    });
    let test = test.start("order-1");
    test.while_waiting(async |_, _| EXPIRY * 2 / 3).await;
    // The wait after the cancel has an expiry of its own.
    assert_eq!(checks[0], [false, false, true, false]);
    assert!(checks.iter().all(|round| round.contains(&true)));
}

#[tokio::test]
async fn a_wait_that_never_ends_is_reported_once() {
    let test = paid(None).while_waiting(async |world, _| {
        world.lock().status = Status::Processing;
        EXPIRY
    });
    let message = outcome(test).await.unwrap_err();
    assert_eq!(message.matches("\n- ").count(), 1, "{message}");
    assert!(message.contains("`payment` has no result yet"), "{message}");
}

#[tokio::test]
async fn an_effect_in_a_check_is_reported() {
    let message = outcome(paid(Some(Mistake::EffectInCheck))).await;
    assert_fails_only_after(&message.unwrap_err(), "payment");
}

#[tokio::test]
async fn a_write_that_adds_twice_is_reported() {
    let message = outcome(paid(Some(Mistake::AddsTwice))).await;
    assert_fails_only_after(&message.unwrap_err(), "ship");
}

/// The workflow ignores this result, so the closure `check` sees nothing wrong.
#[tokio::test]
async fn a_write_that_returns_whether_it_has_changed_the_row_is_reported() {
    let message = outcome(paid(Some(Mistake::ReturnsWhetherChanged))).await;
    let message = message.unwrap_err();
    assert_fails_only_after(&message, "ship");
    assert!(
        message.contains("returned true, and false when it was repeated"),
        "{message}"
    );
}

/// Waits for a payment whose status is the state.
#[derive(Serialize, Deserialize)]
struct HostedCheckout;

impl Workflow for HostedCheckout {
    const NAME: &str = "hosted-checkout";
    type State = Mutex<PaymentStatus>;
    type Response = StatusCode;

    async fn run(self, status: &Self::State, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        let read = || async { Ok::<_, Infallible>(*status.lock()) };
        let cancel = async |_key| {
            *status.lock() = PaymentStatus::Closed;
            Ok::<_, Infallible>(())
        };
        Ok(
            match steps
                .wait_for_payment("payment", &(), EXPIRY, read, cancel)
                .await?
            {
                PaymentOutcome::Paid => StatusCode::CREATED,
                PaymentOutcome::Closed => StatusCode::PAYMENT_REQUIRED,
            },
        )
    }
}

#[tokio::test]
async fn a_wait_for_a_payment_survives_a_crash_at_each_of_its_points() {
    use PaymentStatus::{CancelNow, Closed, Open, Paid};

    for (next, time, end, expected) in [
        (Paid, EXPIRY, Paid, 201),
        (Open, EXPIRY, Closed, 402),
        (CancelNow, Duration::ZERO, Closed, 402),
    ] {
        let set_up = async || (MemoryStore::new(), Mutex::new(Open), HostedCheckout);
        let test = crash_test(set_up, async |status, response| {
            assert_eq!(*status.lock(), end);
            assert_eq!(response.unwrap().status(), expected);
        });
        let test = test.start("order-1").while_waiting(async move |status, _| {
            *status.lock() = next;
            time
        });
        assert_eq!(test.await, 8, "{next:?}");
    }
}

/// Both a retry and the worker must find the mistake.
fn assert_fails_only_after(message: &str, step: &str) {
    let point = format!("after the step `{step}` ran, but before its result was stored");
    assert_eq!(message.matches("\n- ").count(), 2, "{message}");
    assert_eq!(message.matches(&point).count(), 2, "{message}");
}
