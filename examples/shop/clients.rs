//! The clients. Some of their responses are lost, so they retry.

use std::{error::Error, net::SocketAddr, sync::Arc, time::Duration};

use idempotent_runtime::client::{ResponseExt as _, Retry};
use reqwest::StatusCode;
use reqwest_middleware::{ClientBuilder, ClientWithMiddleware};
use tokio::{sync::Semaphore, task::JoinSet};

use crate::{
    args::Args,
    orders::{NewOrder, Order},
};

/// What the clients have received.
#[derive(Default)]
pub(crate) struct Bought {
    /// How many different order numbers they have received.
    pub(crate) orders: i64,
    pub(crate) sent: u64,
    pub(crate) attempts: u64,
    /// How many responses were replays.
    pub(crate) replayed: u64,
}

/// Places all orders, and retries until each has a response.
pub(crate) async fn buy(args: &Args, shop: SocketAddr) -> Result<Bought, Box<dyn Error>> {
    let http = reqwest::Client::builder().no_proxy().build()?;
    // `Retry` sends all attempts of an order with the same key and body.
    let client = ClientBuilder::new(http)
        .with(Retry::new().timeout(Duration::from_secs(5))?)
        .build();
    let places = Arc::new(Semaphore::new(args.clients.into()));
    let mut orders = JoinSet::new();
    for number in 0..args.orders {
        let client = client.clone();
        let places = Arc::clone(&places);
        orders.spawn(async move {
            // The semaphore is never closed.
            let _place = places.acquire().await;
            place(&client, shop, number).await
        });
    }
    let mut bought = Bought {
        sent: args.orders,
        ..Bought::default()
    };
    let mut numbers = std::collections::HashSet::new();
    while let Some(order) = orders.join_next().await {
        let (order, attempts, replayed) = order??;
        numbers.insert(order.id);
        bought.attempts += attempts;
        bought.replayed += u64::from(replayed);
    }
    bought.orders = numbers.len().try_into()?;
    Ok(bought)
}

async fn place(
    client: &ClientWithMiddleware,
    shop: SocketAddr,
    number: u64,
) -> Result<(Order, u64, bool), String> {
    let item = format!("{number} pounds of tea");
    let order = client
        .post(format!("http://{shop}/orders"))
        .json(&NewOrder { item });
    let answer = order.send().await.map_err(|error| error.to_string())?;
    if answer.status() != StatusCode::CREATED {
        return Err(format!("an order was rejected with {}", answer.status()));
    }
    let attempts = answer.attempts();
    let replayed = answer.is_replay();
    let order = answer.json().await.map_err(|error| error.to_string())?;
    Ok((order, attempts.into(), replayed))
}
