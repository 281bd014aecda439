//! A payment as a user writes it. Its closures must compile without type annotations or `move`.

use std::io;

use axum::{
    Json,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use idempotent_runtime::{
    BoxError, Tx,
    workflow::{Steps, Workflow},
};
use idempotent_tests::{
    provider::{DAY, KEYS, Provider, is_refused},
    shop::checkout::Checkout,
};
use serde::{Deserialize, Serialize};
use sqlx::{Sqlite, SqlitePool};

use super::database::insert_event;

#[derive(Serialize, Deserialize)]
pub(crate) struct Purchase {
    pub(crate) cart: u32,
}

pub(crate) struct Services {
    pub(crate) provider: Provider,
    pub(crate) pool: SqlitePool,
}

impl Workflow for Purchase {
    const NAME: &str = "purchase";
    type State = Services;
    type Response = Response;

    async fn run(self, services: &Services, steps: &mut Steps) -> Result<Response, BoxError> {
        let order = steps
            .transaction("create-order", &self, async |tx| {
                create_order(tx, &self).await
            })
            .await?;
        let charge = steps.call("charge", &order, KEYS, |key| {
            services.charge(key, order.total)
        });
        let Ok(Charge::Paid(id)) = charge.no_effect_if(is_refused).skip_after(DAY).await? else {
            return Ok(StatusCode::PAYMENT_REQUIRED.into_response());
        };
        steps
            .transaction("mark-paid", &(order.id, &id), async |tx| {
                mark_paid(tx, order.id, &id).await
            })
            .await?;
        Ok((StatusCode::CREATED, Json(order)).into_response())
    }
}

#[derive(Serialize, Deserialize)]
struct Order {
    id: u32,
    total: u32,
}

#[derive(Serialize, Deserialize)]
enum Charge {
    Paid(String),
    Declined,
}

impl Services {
    async fn charge(&self, key: String, total: u32) -> io::Result<Charge> {
        let order = Checkout::of(total).order;
        let answer = self.provider.send("charge", Some(key), &order).await?;
        Ok(answer.map_or(Charge::Declined, |amount| {
            Charge::Paid(format!("ch_{amount}"))
        }))
    }
}

async fn create_order(tx: &mut Tx<Sqlite>, purchase: &Purchase) -> sqlx::Result<Order> {
    insert_event(tx, &format!("ordered cart {}", purchase.cart)).await?;
    Ok(Order { id: 1, total: 5 })
}

async fn mark_paid(tx: &mut Tx<Sqlite>, order: u32, charge: &str) -> sqlx::Result<()> {
    insert_event(tx, &format!("paid order {order} with {charge}")).await
}
