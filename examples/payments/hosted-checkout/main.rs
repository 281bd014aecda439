//! A customer pays an order on Stripe's hosted Checkout page. `routes.rs` hands out the link, and
//! `workflow.rs` follows it to the parcel or the refund. `README.md` has the commands.

#![expect(clippy::print_stdout, reason = "prints its address")]

mod routes;
mod workflow;
mod orders;
mod stripe;
mod warehouse;

use std::{env, io, time::Duration};

use idempotent_runtime::{BoxError, Caller, IdempotencyRuntime, PostgresStore, Settings};
use reqwest::{Client, redirect::Policy};
use sqlx::PgPool;
use tokio::net::TcpListener;

use crate::{
    orders::Orders,
    routes::App,
    stripe::Stripe,
    warehouse::Warehouse,
    workflow::{Checkout, Shop},
};

/// A step has 30 seconds, and can send several requests.
const HTTP_TIMEOUT: Duration = Duration::from_secs(10);
/// Unlike the timeout above, this one proves that nothing was sent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let pool = PgPool::connect(&required("DATABASE_URL")?).await?;
    // Without redirects, a failed connection proves that nothing was sent.
    let client = Client::builder()
        .redirect(Policy::limited(0))
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(HTTP_TIMEOUT)
        .build()?;
    let shop = Shop {
        orders: Orders { pool: pool.clone() },
        stripe: Stripe {
            client: client.clone(),
            url: env::var("STRIPE_URL").unwrap_or_else(|_| "https://api.stripe.com".to_owned()),
            secret_key: required("STRIPE_SECRET_KEY")?,
            webhook_secret: required("STRIPE_WEBHOOK_SECRET")?,
            shop_name: required("SHOP_NAME")?,
            success_url: required("SUCCESS_URL")?,
        },
        warehouse: Warehouse {
            client,
            url: required("WAREHOUSE_URL")?,
        },
    };
    let settings = match env::var("IDEMPOTENCY_SETTINGS") {
        Ok(json) => serde_json::from_str(&json)?,
        Err(_) => Settings::default(),
    };

    PostgresStore::migrate(&pool).await?;
    // The worker starts here, and continues the workflows that other processes have left.
    let runtime = IdempotencyRuntime::builder(Caller::subject())
        .settings(settings)
        .store(PostgresStore::new(pool, "checkout").await?)
        .workflow::<Checkout>(shop.clone())
        .build()?;

    let listener = TcpListener::bind(required("LISTEN")?).await?;
    println!("Listening on http://{}", listener.local_addr()?);
    let app = routes::router(App {
        shop,
        runtime: runtime.clone(),
    });
    // A running step may need its 30 s. The platform must wait longer than this limit.
    let limit = Duration::from_secs(40);
    let server = runtime.serve_router(listener, app).shutdown_limit(limit);
    Ok(server.await?)
}

fn required(name: &str) -> Result<String, String> {
    let value = env::var(name).ok().filter(|value| !value.is_empty());
    value.ok_or_else(|| format!("set the environment variable {name}"))
}
