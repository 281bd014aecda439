//! Compares orders with the payments at Stripe and the parcels of the warehouse.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use idempotent_runtime::operator::OpenJournal;
use idempotent_tests::wait::eventually;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::shop::Shop;

/// The stock of each product in `schema.sql`.
const STOCK: i64 = 1000;
/// How long the list of open journals may stay the same.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Deserialize)]
struct Order {
    id: i64,
    item: String,
    cents: i64,
    state: String,
    payment_intent: Option<String>,
    refunding_cents: i64,
    refunded_cents: i64,
}

impl Shop {
    /// Waits until all work has ended, and checks each order. Returns how many have each state.
    pub(crate) async fn assert_books_balance(&self) -> BTreeMap<String, usize> {
        self.until_only_doubtful_refunds_are_open().await;
        assert_eq!(self.world.faults.planned(), [], "these faults never hit");
        self.world.assert_no_key_had_other_parameters();

        let select = sqlx::query_scalar("SELECT to_json(orders)::text FROM orders ORDER BY id");
        let rows: Vec<String> = select.fetch_all(&self.pool).await.unwrap();
        let parse = |row: &String| serde_json::from_str(row).unwrap();
        let orders: Vec<Order> = rows.iter().map(parse).collect();
        let mut paid = self.world.emulator.list("/v1/payment_intents").await;
        let statuses: BTreeMap<_, _> = (paid.iter())
            .map(|intent| (text(&intent["id"]), text(&intent["status"])))
            .collect();
        paid.retain(|intent| intent["status"] == "succeeded");
        let refunds = self.world.emulator.list("/v1/refunds").await;

        let mut states = BTreeMap::new();
        for order in &orders {
            let id = order.id.to_string();
            let is_own = |intent: &mut Value| intent["metadata"]["order"] == id;
            let payments: Vec<_> = paid.extract_if(.., is_own).collect();
            self.assert_order_balances(order, &payments, &refunds);
            if let ("unpaid", Some(intent)) = (order.state.as_str(), &order.payment_intent) {
                assert_eq!(statuses[intent], "canceled", "{order:?} can still be paid");
            }
            *states.entry(order.state.clone()).or_default() += 1;
        }
        assert!(paid.is_empty(), "these payments have no order: {paid:?}");
        self.assert_stock_and_events(&orders).await;
        states
    }

    fn assert_order_balances(&self, order: &Order, payments: &[Value], refunds: &[Value]) {
        let amount = |object: &Value| object["amount"].as_i64().unwrap();
        let price = if order.item == "tea" { 500 } else { 3000 };
        let charged: Vec<_> = payments.iter().map(amount).collect();
        let intent = order.payment_intent.as_deref().unwrap_or_default();
        let refunds = (refunds.iter()).filter(|refund| refund["payment_intent"] == intent);
        let refunds: Vec<_> = refunds.map(amount).collect();
        let parcels = self.world.warehouse.answers(order.id);
        let facts = format!("{order:?}: charged {charged:?}, refunded {refunds:?}, {parcels:?}");

        let (expected_charges, expected_parcels) = match order.state.as_str() {
            "shipped" => (vec![price], vec![201]),
            // An operator has cancelled this order, because the warehouse accepts tea.
            "refunded" if order.item == "tea" => (vec![price], vec![]),
            "refunded" => (vec![price], vec![410]),
            state => {
                assert_eq!(state, "unpaid", "{facts}");
                (vec![], vec![])
            }
        };
        assert_eq!(order.cents, price, "{facts}");
        assert_eq!(charged, expected_charges, "{facts}");
        assert_eq!(parcels, expected_parcels, "{facts}");
        assert_eq!(refunds.iter().sum::<i64>(), order.refunded_cents, "{facts}");
        if order.state == "refunded" {
            assert_eq!(refunds, [price], "{facts}");
        }
        let mut doubtful = self.world.doubtful_refunds();
        doubtful.retain(|(doubtful, _)| doubtful == intent);
        let doubtful: i64 = doubtful.iter().map(|(_, cents)| cents).sum();
        assert!([0, doubtful].contains(&order.refunding_cents), "{facts}");
    }

    async fn assert_stock_and_events(&self, orders: &[Order]) {
        let shipped = || orders.iter().filter(|order| order.state == "shipped");
        let select = sqlx::query_as("SELECT item, stock FROM products");
        let products: Vec<(String, i64)> = select.fetch_all(&self.pool).await.unwrap();
        for (item, stock) in products {
            let sold = shipped().filter(|order| order.item == item).count();
            assert_eq!(STOCK - stock, i64::try_from(sold).unwrap(), "{item}");
        }

        let expected: Vec<_> = shipped().map(|order| order.id).collect();
        let notified = async || -> Vec<i64> {
            let select = sqlx::query_scalar("SELECT order_id FROM notifications ORDER BY 1");
            select.fetch_all(&self.pool).await.unwrap()
        };
        let has_all = async || notified().await.len() >= expected.len();
        eventually("each shipped order has its event", has_all).await;
        assert_eq!(notified().await, expected);
    }

    async fn until_only_doubtful_refunds_are_open(&self) {
        let (mut seen, mut deadline) = (BTreeSet::new(), Instant::now());
        loop {
            let mut doubtful = BTreeSet::new();
            for (intent, _) in self.world.doubtful_refunds() {
                let sql = "SELECT 'order ' || id FROM orders WHERE payment_intent = $1";
                let select = sqlx::query_scalar::<_, String>(sql).bind(intent);
                doubtful.insert(select.fetch_one(&self.pool).await.unwrap());
            }
            let needs_operator = |journal: &OpenJournal| {
                let reference = journal.label.reference.as_ref();
                journal.workflow.as_ref().unwrap().name == "partial-refund"
                    && journal.step_in_doubt().is_some()
                    && reference.is_some_and(|reference| doubtful.contains(reference))
            };
            let mut open = self.open_journals().await;
            open.retain(|journal| !needs_operator(journal));
            if open.is_empty() {
                return;
            }
            if seen.insert(
                open.iter()
                    .map(|open| open.id.to_string())
                    .collect::<Vec<_>>(),
            ) {
                deadline = Instant::now() + PROGRESS_TIMEOUT;
            }
            assert!(Instant::now() < deadline, "these do not end: {open:#?}");
            sleep(Duration::from_millis(250)).await;
        }
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}
