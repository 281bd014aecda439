//! The checkout. It has no code for recovery.

use std::{io, time::Duration};

use axum::http::StatusCode;
use idempotent_runtime::{
    BoxError, Tx,
    workflow::{StepError, Steps, Workflow},
};
use idempotent_tests::provider::{self, KEYS, ProviderClient, is_refused};
use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};
use sqlx::Postgres;

use super::order::{Order, Outcome, Step};

/// Longer than each test, so every paid order that the provider accepts can ship.
const LATEST_START: Duration = Duration::from_hours(1);

#[derive(Serialize, Deserialize)]
pub(super) struct Checkout {
    pub(super) order: Order,
}

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type State = Services;
    type Response = StatusCode;

    async fn run(self, services: &Services, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        let order = self.order;
        steps.set_reference(order.0);
        services.move_stock(steps, Step::Reserve, order).await?;
        if !services.request(steps, Step::Charge, order).await? {
            services.move_stock(steps, Step::Release, order).await?;
            return Ok(Outcome::NotPaid.status());
        }
        match order {
            // As the system does with a process that uses too much memory.
            Order::KILLS => kill_process(getpid(), Signal::KILL)?,
            Order::PANICS => panic!("a bug in the workflow"),
            _ => {}
        }
        if services.request(steps, Step::Ship, order).await? {
            return Ok(Outcome::Shipped.status());
        }
        services.call(steps, Step::Refund, order).await?;
        services.move_stock(steps, Step::Release, order).await?;
        Ok(Outcome::Refunded.status())
    }
}

pub(super) struct Services {
    pub(super) provider: ProviderClient,
    /// Without transactions, the provider keeps the stock.
    pub(super) has_transactions: bool,
}

impl Services {
    async fn move_stock(
        &self,
        steps: &mut Steps,
        step: Step,
        order: Order,
    ) -> Result<(), StepError> {
        if !self.has_transactions {
            return self.call(steps, step, order).await;
        }
        steps
            .transaction(step.name(), &order, async |tx| {
                insert(tx, step, order).await
            })
            .await
    }

    /// A call that may be declined or skipped. Returns whether it has taken effect.
    async fn request(
        &self,
        steps: &mut Steps,
        step: Step,
        order: Order,
    ) -> Result<bool, StepError> {
        let call = steps.call(step.name(), &order, KEYS, |key| self.send(key, step, order));
        let answer = call.no_effect_if(is_refused).skip_after(LATEST_START);
        Ok(answer.await? == Ok(true))
    }

    /// A call that the provider never declines.
    async fn call(&self, steps: &mut Steps, step: Step, order: Order) -> Result<(), StepError> {
        let call = steps.call(step.name(), &order, KEYS, |key| self.send(key, step, order));
        call.no_effect_if(is_refused).await.map(drop)
    }

    /// Returns whether the provider has accepted the step.
    async fn send(&self, key: String, step: Step, order: Order) -> io::Result<bool> {
        let order = provider::order(&order.0.to_string());
        Ok(self.provider.send(step.name(), key, order).await?.is_some())
    }
}

/// The table has no unique index, so a step that commits twice leaves two rows.
async fn insert(tx: &mut Tx<Postgres>, step: Step, order: Order) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO stock_movements (order_number, is_release) VALUES ($1, $2)")
        .bind(i32::from(order.0))
        .bind(step == Step::Release)
        .execute(&mut **tx)
        .await
        .map(drop)
}
