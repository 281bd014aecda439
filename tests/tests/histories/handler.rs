//! Handlers that pay in steps. They make the mistakes that the library must survive: they read the
//! cart outside a step, fall back after any error, and answer errors with a final status.

use std::{
    convert::Infallible,
    future::pending,
    io::{self, ErrorKind},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use axum::{
    http::StatusCode,
    response::{IntoResponse as _, Response},
};
use idempotent_runtime::{StepError, Steps};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    ledger::Action,
    process::Process,
    provider::{Answer, Call, DAY, Keys},
};

/// A call reaches its provider within this time, or never.
pub(crate) const CALL_GRACE_PERIOD: Duration = Duration::from_mins(1);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Handler {
    /// Orders, charges and ships. Code between the steps may answer with a 404.
    Order,
    /// Uses a second provider if the first charge fails.
    Fallback,
    /// Refunds if the shipment fails.
    Refund,
    /// Runs a step with the same name and input twice.
    Loop,
    /// Charges by the body of the first request, but ships by the body of this one.
    Careless,
}

impl Handler {
    pub(crate) const ALL: [Self; 5] = [
        Self::Order,
        Self::Fallback,
        Self::Refund,
        Self::Loop,
        Self::Careless,
    ];

    pub(crate) async fn run(self, process: Arc<Process>, steps: Steps, quantity: i64) -> Response {
        let world = &process.world;
        let cart = world.cart.load(Relaxed);
        let mut attempt = Attempt {
            process: &process,
            steps,
        };
        let status = match self {
            Self::Order => attempt.order(cart, quantity).await,
            Self::Fallback => attempt.fallback(cart).await,
            Self::Refund => attempt.refund(cart).await,
            Self::Loop => attempt.instalments().await,
            Self::Careless => attempt.careless(quantity).await,
        };
        if status.is_err() && world.percent(30) {
            let statuses = [StatusCode::PAYMENT_REQUIRED, StatusCode::ACCEPTED];
            return world.choose(&statuses).into_response();
        }
        status.into_response()
    }
}

/// What a step does if the provider refuses the connection.
#[derive(Clone, Copy)]
enum IfRefused {
    Fail,
    Decline,
}

struct Attempt<'a> {
    process: &'a Process,
    steps: Steps,
}

impl Attempt<'_> {
    async fn order(&mut self, cart: i64, quantity: i64) -> Result<StatusCode, StepError> {
        let world = &self.process.world;
        let early_statuses = [StatusCode::NOT_FOUND, StatusCode::PAYMENT_REQUIRED];
        if world.percent(5) {
            return Ok(world.choose(&early_statuses));
        }
        let total = self.value("cart", cart).await? * quantity;
        if world.percent(5) {
            return Ok(world.choose(&early_statuses));
        }
        self.call(Action::Order, total).await?;
        if !self.call(Action::Charge, total).await? {
            return Ok(StatusCode::PAYMENT_REQUIRED);
        }
        if world.percent(10) {
            return Ok(StatusCode::NOT_FOUND);
        }
        self.ship(total).await
    }

    async fn fallback(&mut self, cart: i64) -> Result<StatusCode, StepError> {
        if !self.call_or_give_up(Action::Charge, cart).await
            && !self.call(Action::ChargeElsewhere, cart).await?
        {
            return Ok(StatusCode::PAYMENT_REQUIRED);
        }
        self.ship(cart).await
    }

    async fn refund(&mut self, cart: i64) -> Result<StatusCode, StepError> {
        if !self.call(Action::Charge, cart).await? {
            return Ok(StatusCode::PAYMENT_REQUIRED);
        }
        if self.call_or_give_up(Action::Ship, cart).await {
            return Ok(StatusCode::CREATED);
        }
        self.call(Action::Refund, cart).await?;
        self.steps.finish();
        Ok(StatusCode::FAILED_DEPENDENCY)
    }

    async fn instalments(&mut self) -> Result<StatusCode, StepError> {
        for _ in 0..2 {
            self.call(Action::Instalment, 1).await?;
        }
        self.ship(2).await
    }

    async fn careless(&mut self, quantity: i64) -> Result<StatusCode, StepError> {
        let total = self.value("total", quantity).await?;
        if !self.call(Action::Charge, total).await? {
            return Ok(StatusCode::PAYMENT_REQUIRED);
        }
        self.ship(quantity).await
    }

    /// If the warehouse declines, the journal stays open for the operator.
    async fn ship(&mut self, amount: i64) -> Result<StatusCode, StepError> {
        let is_shipped = self.call(Action::Ship, amount).await?;
        Ok(if is_shipped {
            StatusCode::CREATED
        } else {
            StatusCode::NOT_FOUND
        })
    }

    async fn value(&mut self, name: &str, value: i64) -> Result<i64, StepError> {
        self.steps
            .value(name, &(), async || Ok::<_, Infallible>(value))
            .await
    }

    /// Returns false if the provider declines. Sometimes repeats a step that has failed.
    async fn call(&mut self, action: Action, amount: i64) -> Result<bool, StepError> {
        loop {
            let result = self.step(action, amount, IfRefused::Fail).await;
            if result.is_ok() || self.process.world.percent(75) {
                return result;
            }
        }
    }

    /// Treats an error or a slow call as declined, although it may have taken effect.
    async fn call_or_give_up(&mut self, action: Action, amount: i64) -> bool {
        let step = self.step(action, amount, IfRefused::Decline);
        let Ok(result) = timeout(Duration::from_secs(10), step).await else {
            self.process.log(format_args!("cancels {action:?}"));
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
        let process = self.process;
        let key_lifetime = match process.world.providers().keys(action) {
            Keys::Ignored => Duration::ZERO,
            _ => DAY,
        };
        let name = format!("{action:?}");
        let call = self
            .steps
            .call(&name, &amount, move |key| {
                send(process, action, amount, key)
            })
            .key_lifetime(key_lifetime)
            .no_effect_if(|error| error.kind() == ErrorKind::ConnectionRefused);
        let result = match if_refused {
            IfRefused::Fail => call.await,
            IfRefused::Decline => call.or_result(false).await,
        };
        result.inspect_err(|error| {
            process.log(format_args!("step {name} fails with {:?}", error.kind()));
        })
    }
}

/// There is no interruption point before the call: no rule can stop a process that freezes between
/// its last check and sending the call.
async fn send(process: &Process, action: Action, amount: i64, key: String) -> io::Result<bool> {
    let world = &process.world;
    let mut call = Call {
        purchase: world.providers().ledger.current_purchase(),
        action,
        amount,
        key,
        arrival: Instant::now(),
    };
    if world.percent(10) {
        process.log(format_args!("calls {action:?}: connection refused"));
        return Err(ErrorKind::ConnectionRefused.into());
    }
    if world.percent(12) {
        let delay = world.time_below(CALL_GRACE_PERIOD);
        process.log(format_args!("calls {action:?}, which arrives in {delay:?}"));
        call.arrival += delay;
        world.providers().delay(call);
        return no_answer(process).await;
    }
    process.log(format_args!("calls {action:?}"));
    let answer = world.providers().receive(&call);
    process.interruption_point("after a call").await;
    if world.percent(10) {
        return no_answer(process).await;
    }
    if world.percent(5) {
        sleep(world.time_below(Duration::from_secs(25))).await;
    }
    match answer {
        Answer::Error => Err(io::Error::other("500")),
        answer => Ok(answer == Answer::Done),
    }
}

async fn no_answer(process: &Process) -> io::Result<bool> {
    process.log("gets no answer");
    if process.world.percent(30) {
        pending::<()>().await;
    }
    Err(ErrorKind::TimedOut.into())
}
