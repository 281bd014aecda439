//! Workflows that pay in steps. They make the mistakes that the library must survive: they read the
//! cart outside a step, return early, panic, fall back after any error, and answer errors with
//! `Ok`.

use std::{
    convert::Infallible,
    error::Error as _,
    io::ErrorKind,
    panic::resume_unwind,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use axum::http::StatusCode;
use idempotent_runtime::{
    BoxError,
    workflow::{CallSafety, PaymentOutcome, PaymentStatus, StepError, Steps, Workflow},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    call::{Try, deliver},
    customer::{Ending, read_payment, read_status},
    ledger::Action,
    process::Process,
    provider::{DAY, Keys},
};

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Program {
    /// Reads the cart in a step, orders, charges and ships.
    Order,
    /// Uses a second provider if the first charge fails.
    Fallback,
    /// Refunds if the shipment fails or is slow.
    Impatient,
    /// Runs a step with the same name and input twice.
    Loop,
    /// Reads the cart outside a step.
    Careless,
    /// Waits for the customer with this expiry. Then it ships, or cancels and releases.
    Checkout(Duration),
    /// The same with `wait_for_payment`.
    HostedCheckout(Duration),
}

impl Program {
    pub(crate) const WITHOUT_WAITS: [Self; 5] = [
        Self::Order,
        Self::Fallback,
        Self::Impatient,
        Self::Loop,
        Self::Careless,
    ];
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Payment {
    /// Differs for each run of the handler. The job repeats it.
    pub(crate) id: String,
    pub(crate) program: Program,
    pub(crate) quantity: i64,
    /// The price of the cart when the handler ran.
    pub(crate) price: i64,
    /// For the charge and the shipment.
    pub(crate) skip_after: Option<Duration>,
}

impl Workflow for Payment {
    const NAME: &str = "payment";
    type State = Arc<Process>;
    type Response = StatusCode;

    async fn run(self, process: &Arc<Process>, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        let attempt = Attempt {
            payment: self,
            process,
            steps,
        };
        // The worker runs this in a task of its own, which must also stop with the process.
        process.run(attempt.run()).await
    }
}

/// What a step does if the provider refuses the connection.
#[derive(Clone, Copy)]
enum IfRefused {
    Fail,
    Decline,
}

struct Attempt<'a> {
    payment: Payment,
    process: &'a Process,
    steps: &'a mut Steps,
}

impl Attempt<'_> {
    async fn run(mut self) -> Result<StatusCode, BoxError> {
        let Self { process, .. } = self;
        let world = &process.world;
        let actor = Process::actor();
        process.log(format_args!("{actor} runs {}", self.payment.id));
        let id = self.steps.id();
        if *world.workflow_id.get_or_init(|| id.clone()) != id {
            world.log.report("the id of the workflow has changed");
        }
        let total = self.payment.price * self.payment.quantity;
        let result = match self.payment.program {
            Program::Order => self.order().await,
            Program::Fallback => self.fallback(total).await,
            Program::Impatient => self.impatient(total).await,
            Program::Loop => self.instalments().await,
            Program::Careless => self.charge_and_ship(world.cart.load(Relaxed)).await,
            Program::Checkout(expiry) => self.checkout(total, expiry).await,
            Program::HostedCheckout(expiry) => self.hosted_checkout(total, expiry).await,
        };
        match result {
            Err(error) if error.is::<StepError>() && world.fault(30) => {
                process.log("answers the error with Ok");
                Ok(world.choose(&[StatusCode::PAYMENT_REQUIRED, StatusCode::ACCEPTED]))
            }
            Ok(status) => {
                process.log(format_args!("{actor} returns {}", status.as_u16()));
                Ok(status)
            }
            error => error,
        }
    }

    /// An early `Ok` is final if no later step is recorded, so none comes after the charge.
    async fn order(&mut self) -> Result<StatusCode, BoxError> {
        let world = &self.process.world;
        let early_statuses = [StatusCode::NOT_FOUND, StatusCode::PAYMENT_REQUIRED];
        if world.fault(5) {
            return Ok(world.choose(&early_statuses));
        }
        let read_cart = async || Ok::<_, Infallible>(world.cart.load(Relaxed));
        let total = self.steps.value("cart", &(), read_cart).await? * self.payment.quantity;
        if world.fault(5) {
            return Ok(world.choose(&early_statuses));
        }
        self.call(Action::Order, total).await?;
        self.charge_and_ship(total).await
    }

    async fn charge_and_ship(&mut self, total: i64) -> Result<StatusCode, BoxError> {
        if !self.call(Action::Charge, total).await? {
            return Ok(StatusCode::PAYMENT_REQUIRED);
        }
        self.ship(total).await
    }

    async fn fallback(&mut self, total: i64) -> Result<StatusCode, BoxError> {
        if !self.call_or_give_up(Action::Charge, total).await
            && !self.call(Action::ChargeElsewhere, total).await?
        {
            return Ok(StatusCode::PAYMENT_REQUIRED);
        }
        self.ship(total).await
    }

    async fn impatient(&mut self, total: i64) -> Result<StatusCode, BoxError> {
        if !self.call(Action::Charge, total).await? {
            return Ok(StatusCode::PAYMENT_REQUIRED);
        }
        if self.call_or_give_up(Action::Ship, total).await {
            return Ok(StatusCode::CREATED);
        }
        self.refund(total).await
    }

    async fn instalments(&mut self) -> Result<StatusCode, BoxError> {
        for _ in 0..2 {
            self.call(Action::Instalment, 1).await?;
        }
        self.ship(2).await
    }

    async fn checkout(&mut self, total: i64, mut expiry: Duration) -> Result<StatusCode, BoxError> {
        self.call(Action::Checkout, total).await?;
        let status = loop {
            match self.wait(expiry).await? {
                Ending::Paid => break self.ship(total).await?,
                Ending::Cancelled => break StatusCode::PAYMENT_REQUIRED,
                Ending::Abandoned => self.call(Action::Cancel, total).await?,
            };
            expiry *= 2;
        };
        if status != StatusCode::CREATED {
            self.call(Action::Release, total).await?;
        }
        Ok(status)
    }

    async fn hosted_checkout(
        &mut self,
        total: i64,
        expiry: Duration,
    ) -> Result<StatusCode, BoxError> {
        self.call(Action::Checkout, total).await?;
        self.maybe_fail_between_steps()?;
        let (process, id) = (self.process, &self.payment.id);
        let last_read = Mutex::new(None);
        let read = || async {
            let status = read_status(process).await?;
            *last_read.lock() = Some(status);
            Ok::<_, BoxError>(status)
        };
        let cancel = async |key| {
            check_cancel(process, id, expiry, *last_read.lock());
            deliver(process, Action::Cancel, total, key).await.map(drop)
        };
        let outcome = self
            .steps
            .wait_for_payment("payment", &(), expiry, read, cancel)
            .await;
        let outcome = outcome.inspect_err(|error| {
            let cause = error.source().map(ToString::to_string);
            process.log(format_args!(
                "the payment step returns {:?}: {cause:?}",
                error.kind()
            ));
        });
        let status = match outcome? {
            PaymentOutcome::Paid => self.ship(total).await?,
            PaymentOutcome::Closed => StatusCode::PAYMENT_REQUIRED,
        };
        if status != StatusCode::CREATED {
            self.call(Action::Release, total).await?;
        }
        Ok(status)
    }

    /// Sometimes repeats the wait in the same attempt, or releases although it has not ended.
    async fn wait(&mut self, expiry: Duration) -> Result<Ending, BoxError> {
        let Self { process, .. } = *self;
        self.maybe_fail_between_steps()?;
        loop {
            let check = |is_late| read_payment(process, is_late);
            let error = match self.steps.wait("payment", &(), expiry, check).await {
                Ok(ending) => return Ok(ending),
                Err(error) => error,
            };
            process.log(format_args!("the wait returns {:?}", error.kind()));
            if process.world.fault(5) {
                process.log("tries to release during its wait");
                self.call(Action::Release, 0).await?;
            }
            if !process.world.fault(10) {
                return Err(error.into());
            }
        }
    }

    async fn ship(&mut self, total: i64) -> Result<StatusCode, BoxError> {
        if self.call(Action::Ship, total).await? {
            return Ok(StatusCode::CREATED);
        }
        self.refund(total).await
    }

    async fn refund(&mut self, total: i64) -> Result<StatusCode, BoxError> {
        self.call(Action::Refund, total).await?;
        Ok(StatusCode::FAILED_DEPENDENCY)
    }

    /// Returns false if the call is declined or skipped. Sometimes repeats a step that has failed.
    async fn call(&mut self, action: Action, amount: i64) -> Result<bool, BoxError> {
        self.maybe_fail_between_steps()?;
        loop {
            let result = self.step(action, amount, IfRefused::Fail).await;
            if result.is_ok() || !self.process.world.fault(25) {
                return Ok(result?);
            }
        }
    }

    fn maybe_fail_between_steps(&self) -> Result<(), BoxError> {
        let Self { process, .. } = self;
        if process.world.fault(process.world.panic_percent) {
            process.log("panics");
            // Unlike `panic!`, this prints nothing.
            resume_unwind(Box::new("a bug"));
        }
        if process.world.fault(3) {
            process.log("fails between steps");
            return Err("a bug".into());
        }
        Ok(())
    }

    /// Treats an error or a slow call as declined, although it may have taken effect.
    async fn call_or_give_up(&mut self, action: Action, amount: i64) -> bool {
        let step = self.step(action, amount, IfRefused::Decline);
        let Ok(result) = timeout(Duration::from_secs(10), step).await else {
            self.process.log(format_args!("drops the step {action:?}"));
            return false;
        };
        result.unwrap_or(false)
    }

    async fn step(
        &mut self,
        action: Action,
        amount: i64,
        if_refused: IfRefused,
    ) -> Result<bool, StepError> {
        let Self { process, .. } = *self;
        let safety = match process.world.providers().keys(action) {
            _ if action.is_safe_to_repeat() => CallSafety::SafeToRepeat,
            Keys::Ignored => CallSafety::AtMostOnce,
            _ => CallSafety::KeyValidFor(DAY),
        };
        let skip_after = self.payment.skip_after.filter(|_| action.may_be_skipped());
        let this_try = Try::begin(process, &self.payment.id, action, amount, skip_after).await;
        let name = format!("{action:?}");
        let call = self
            .steps
            .call(&name, &amount, safety, |key| this_try.send(key))
            .no_effect_if(|error| error.kind() == ErrorKind::ConnectionRefused);
        let result = match (if_refused, skip_after) {
            (IfRefused::Fail, None) => call.await.map(Some),
            (IfRefused::Fail, Some(limit)) => call.skip_after(limit).await.map(Result::ok),
            (IfRefused::Decline, None) => call.or_result(false).await.map(Some),
            (IfRefused::Decline, Some(limit)) => call
                .or_result(false)
                .skip_after(limit)
                .await
                .map(Result::ok),
        };
        match &result {
            Ok(Some(_)) => {}
            Ok(None) => this_try.check_skip(),
            Err(error) => process.log(format_args!("step {name} fails with {:?}", error.kind())),
        }
        result.map(|is_done| is_done == Some(true))
    }
}

/// `wait_for_payment` needs a reason to cancel the payment of the input with this id.
fn check_cancel(process: &Process, id: &str, expiry: Duration, last_read: Option<PaymentStatus>) {
    let inputs = process.world.inputs().find(id);
    let has_expired = inputs[0].waits.first_step_at.elapsed() >= expiry;
    let is_cancelled = inputs.iter().any(|input| input.may_be_cancelled);
    let reason = match last_read {
        Some(PaymentStatus::CancelNow) => "that was declined",
        Some(PaymentStatus::Open) if has_expired => "that has expired",
        Some(PaymentStatus::Open) if is_cancelled => "for an operator",
        _ => {
            return process
                .world
                .log
                .report("a payment is cancelled without a reason");
        }
    };
    process.log(format_args!("cancels a payment {reason}"));
}
