// Tests the job of `payments.md`.

use std::{collections::HashMap, io, sync::Mutex, time::Duration};

use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime,
    KeyLifetime::{self, NotNeeded},
    MemoryStore, Steps, Workflow,
    operator::JournalFilter,
    testing::crash_test,
};
use serde::{Deserialize, Serialize};
use sqlx::{SqlitePool, query, query_as, query_scalar, sqlite::SqlitePoolOptions};

#[derive(Clone)]
struct Shop {
    db: SqlitePool,
    provider: std::sync::Arc<Provider>,
}

#[derive(Serialize)]
struct NewPayment {
    card: String,
    cents: i64,
    metadata: String,
}

/// Has the card of each payment, and whether the payment has moved money.
#[derive(Default)]
struct Provider(Mutex<HashMap<String, (String, bool)>>);

impl Provider {
    async fn create(&self, key: String, body: &NewPayment) -> io::Result<Option<String>> {
        let mut payments = self.0.lock().unwrap();
        payments
            .entry(key.clone())
            .or_insert((body.card.clone(), false));
        Ok((body.card != "stored 500").then_some(key))
    }

    async fn confirm(&self, _key: String, id: &str) -> io::Result<()> {
        let mut payments = self.0.lock().unwrap();
        let (card, is_paid) = payments.get_mut(id).unwrap();
        *is_paid = card != "declined";
        Ok(())
    }

    fn charges(&self) -> usize {
        let payments = self.0.lock().unwrap();
        payments.values().filter(|(_, is_paid)| *is_paid).count()
    }
}

/// `hosted.rs` tests the whole function.
async fn settle(
    steps: &mut Steps,
    provider: &Provider,
    id: &str,
    patience: Duration,
) -> Result<bool, BoxError> {
    let check = async |_| io::Result::Ok(Some(provider.0.lock().unwrap()[id].1));
    Ok(steps.wait("payment", patience, check).await?)
}

async fn shop_with_invoice(card: &str) -> Shop {
    let options = SqlitePoolOptions::new().max_connections(1);
    let db = options.connect("sqlite::memory:").await.unwrap();
    let sql = "CREATE TABLE invoices (id INTEGER, card TEXT, cents INTEGER, taken_by TEXT, is_paid BOOLEAN);
        INSERT INTO invoices (id, card, cents) VALUES (1, $1, 500)";
    query(sql).bind(card).execute(&db).await.unwrap();
    let provider = Default::default();
    Shop { db, provider }
}

async fn is_paid(shop: &Shop) -> Option<bool> {
    let is_paid = query_scalar("SELECT is_paid FROM invoices");
    is_paid.fetch_one(&shop.db).await.unwrap()
}

#[tokio::test]
async fn a_renewal_survives_a_crash_at_any_point() {
    for (card, charges) in [("good", 1), ("declined", 0), ("stored 500", 0)] {
        let set_up = async || {
            let shop = shop_with_invoice(card).await;
            (MemoryStore::new(), shop, Renewal { invoice: 1 })
        };
        crash_test(set_up, async |shop: &Shop, response| {
            let expected = response.map_or((None, 0), |_| (Some(charges == 1), charges));
            assert_eq!((is_paid(shop).await, shop.provider.charges()), expected);
        })
        .await;
    }
}

#[tokio::test]
async fn an_invoice_is_charged_once_by_two_jobs_and_a_workflow_with_another_id() {
    let shop = shop_with_invoice("good").await;
    let builder = IdempotencyRuntime::builder(Caller::subject());
    let runtime = builder.workflow::<Renewal>(shop.clone()).build().unwrap();
    let until_idle = async || {
        let all = JournalFilter::new();
        while !runtime
            .operator()
            .journals(&all)
            .await
            .unwrap()
            .journals
            .is_empty()
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::try_join!(bill(&shop, &runtime), bill(&shop, &runtime)).unwrap();
    until_idle().await;
    assert_eq!(is_paid(&shop).await, Some(true));

    runtime
        .start("again", Renewal { invoice: 1 })
        .await
        .unwrap();
    until_idle().await;
    assert_eq!(shop.provider.charges(), 1);
}
