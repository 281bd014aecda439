//! No client, no operator, no sweep: 300 payments of all kinds, while two replicas are killed at
//! random moments, and Stripe and the warehouse fail.

use std::{
    collections::BTreeMap,
    env,
    hash::{BuildHasher as _, RandomState},
    time::Duration,
};

use futures_util::future::join_all;
use idempotent_tests::{random::Random, wait::eventually};
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use tokio::{join, sync::watch, time::sleep};

use crate::{
    shop::{Options, PATIENT, Shop},
    world::{Call, Delivery, Fault, Method},
};

const PAYMENTS: usize = 300;
/// A group of customers arrives before each kill. So a slow machine has as many kills as a fast
/// one.
const GROUP: usize = 10;
const KILLS: usize = PAYMENTS / GROUP;
/// The next group waits until fewer orders are open, so that a slow machine builds no backlog.
const MAX_OPEN_ORDERS: i64 = 40;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A customer gives up after this number of looks at their order.
const MAX_POLLS: u32 = 600;

const CUSTOMERS: [(Method, Option<bool>); 12] = [
    (Method::Card, None),
    (Method::Card, None),
    (Method::Card, None),
    (Method::DeclinedCard, None),
    (Method::MadeUp, None),
    // These pass, fail or abandon 3-D Secure.
    (Method::ThreeDSecure, Some(true)),
    (Method::ThreeDSecure, Some(false)),
    (Method::ThreeDSecure, None),
    (Method::ThreeDSecure, None),
    (Method::Debit, None),
    (Method::Debit, None),
    (Method::FailingDebit, None),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_books_balance_with_early_late_doubled_overtaken_and_lost_webhooks() {
    use Delivery::{Doubled, Early, Late, Lost, Overtaken};
    let shop = run(&[Early, Late, Doubled, Overtaken, Lost]).await;
    assert!(shop.world.webhooks.statuses()[&200] >= PAYMENTS);
    assert!(shop.world.webhooks.out_of_order() > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_books_balance_with_every_webhook_dropped() {
    let shop = run(&[Delivery::Lost]).await;
    assert_eq!(shop.world.webhooks.statuses(), BTreeMap::new());
}

#[expect(clippy::print_stdout, reason = "shows what the run has covered")]
async fn run(deliveries: &[Delivery]) -> Shop {
    let seed = env::var("CRASH_SEED").map(|seed| seed.parse().unwrap());
    let seed = seed.unwrap_or_else(|_| RandomState::new().hash_one(()));
    println!("CRASH_SEED={seed}");
    let mut random = Random::new(seed);
    let shop = Shop::start(Options {
        payment_timeout_seconds: 4,
        worker_interval: "500ms",
        ..PATIENT
    })
    .await;
    shop.start_replica().await;
    let world = &shop.world;
    world.webhooks.deliver(deliveries);
    world.faults.randomize(random.fork());
    // Each run has each stored 500 at least once.
    for call in [
        Call::Confirm,
        Call::Cancel,
        Call::FullRefund,
        Call::PartialRefund,
    ] {
        world.faults.plan(&[
            (call, Fault::Stored500WithEffect),
            (call, Fault::Stored500WithoutEffect),
        ]);
    }

    // The emulator becomes slower with each object, so the customers share their payment methods.
    let mut forms = BTreeMap::new();
    for (method, _) in CUSTOMERS {
        forms.insert(method, shop.form("tea", method).await);
    }
    let run = Run {
        shop: &shop,
        forms,
        arrived: watch::Sender::default(),
    };
    let buyers = join_all((0..PAYMENTS).map(|number| run.buy(number, random.fork())));
    let (refunds, ()) = join!(buyers, run.kill_replicas(random));

    let states = shop.assert_books_balance().await;
    assert_each_agent_refunded_once(&shop, refunds.into_iter().flatten().collect()).await;

    let paid_during_cancel = world.paid_during_cancel().await;
    println!("{states:?}\n{:?}", world.faults.counts());
    println!(
        "{KILLS} kills interrupted {} requests to Stripe. {paid_during_cancel} customers paid during \
         a cancel. {} partial refunds need an operator. Webhooks: {:?}, {} out of order.",
        world.interrupted(),
        world.doubtful_refunds().len(),
        world.webhooks.statuses(),
        world.webhooks.out_of_order(),
    );
    assert_eq!(states.values().sum::<usize>(), PAYMENTS);
    let sql = "SELECT count(*) FROM orders WHERE item = 'tea' AND state = 'refunded'";
    let refunded: i64 = sqlx::query_scalar(sql).fetch_one(&shop.pool).await.unwrap();
    assert_eq!(refunded, 0, "no operator has cancelled an order");
    assert!(states["shipped"] >= 80 && states["refunded"] >= 10 && states["unpaid"] >= 50);
    assert!(world.interrupted() >= 5, "too few kills hit a request");
    assert!(paid_during_cancel > 0);
    shop
}

async fn assert_each_agent_refunded_once(shop: &Shop, expected: BTreeMap<i64, i64>) {
    let sql = "SELECT id, refunded_cents + refunding_cents FROM orders
        WHERE state = 'shipped' AND refunded_cents + refunding_cents > 0";
    let rows: Vec<(i64, i64)> = sqlx::query_as(sql).fetch_all(&shop.pool).await.unwrap();
    assert_eq!(BTreeMap::from_iter(rows), expected);
}

struct Run<'a> {
    shop: &'a Shop,
    forms: BTreeMap<Method, Value>,
    /// How many customers have arrived.
    arrived: watch::Sender<usize>,
}

/// The id, the state and the intent of an order, and whether a partial refund has begun.
type Order = (i64, String, Option<String>, bool);

impl Run<'_> {
    async fn kill_replicas(&self, mut random: Random) {
        let faults = &self.shop.world.faults;
        for _ in 0..KILLS {
            while let open @ MAX_OPEN_ORDERS.. = self.open_orders().await {
                eventually("an order ends", async || self.open_orders().await < open).await;
            }
            self.until_no_workflow_keeps_dying().await;

            // Each checkout makes at least one request.
            let requests = faults.requests() + 1 + random.below(GROUP);
            self.arrived.send_modify(|count| *count += GROUP);
            let is_busy = async || faults.requests() >= requests;
            eventually("the new checkouts call Stripe", is_busy).await;
            sleep(Duration::from_millis(random.between(0, 1500))).await;
            self.shop.kill_replica(random.below(2)).await;
            self.shop.start_replica().await;
        }
    }

    /// On a slow machine, each kill can hit the same step. The library would then suspect its input, and
    /// hold the workflow back for minutes.
    async fn until_no_workflow_keeps_dying(&self) {
        eventually("each workflow that has died twice goes on", async || {
            sleep(Duration::from_millis(100)).await;
            let journals = self.shop.open_journals().await;
            let mut workflows = journals.into_iter().filter_map(|journal| journal.workflow);
            workflows.all(|workflow| workflow.lost_attempts < 2)
        })
        .await;
    }

    /// Returns the order and the amount of a partial refund.
    async fn buy(&self, number: usize, mut random: Random) -> Option<(i64, i64)> {
        let mut arrived = self.arrived.subscribe();
        arrived.wait_for(|&count| count > number).await.unwrap();
        let (shop, name) = (self.shop, format!("customer-{number}"));
        let customer = shop.add_account(&name, "customer").await;
        let (method, passes) = CUSTOMERS[random.below(CUSTOMERS.len())];
        let mut form = self.forms[&method].clone();
        form["item"] = if random.percent(25) { "vase" } else { "tea" }.into();
        sleep(Duration::from_millis(random.between(0, 1000))).await;
        let checkout = || shop.post(&name, "/orders", "k").json(&form);
        self.send_until_begun(customer, checkout, |_| true).await;

        if let Some(success) = passes {
            let (order, ..) = self.until(customer, |order| order.1 != "pending").await;
            sleep(Duration::from_millis(random.between(0, 3000))).await;
            let fetch = shop.get(&name, &format!("/orders/{order}/client-secret"));
            if let Ok(response) = fetch.send().await
                && let Ok(body) = response.json::<Value>().await
            {
                let secret = body["client_secret"].as_str().unwrap();
                shop.world.authenticate(secret, success).await;
            }
        } else if method.payment_type() == "sepa_debit" {
            let is_processing = |(_, _, intent, _): &Order| {
                (intent.as_ref()).is_some_and(|intent| shop.world.is_processing(intent))
            };
            let can_go_on = |order: &Order| order.1 == "unpaid" || is_processing(order);
            let order = self.until(customer, can_go_on).await;
            if is_processing(&order) {
                sleep(Duration::from_millis(random.between(0, 6000))).await;
                shop.world.settle(&order.2.unwrap()).await;
            }
        }

        if !random.percent(30) {
            return None;
        }
        let has_ended = |order: &Order| ["shipped", "unpaid", "refunded"].contains(&&*order.1);
        let (order, state, ..) = self.until(customer, has_ended).await;
        if state != "shipped" {
            return None;
        }
        let cents = random.between(1, 200).cast_signed();
        let path = format!("/orders/{order}/refunds");
        let agent = format!("agent-{number}");
        shop.add_account(&agent, "support").await;
        let refund = || {
            shop.post(&agent, &path, &name)
                .json(&json!({ "cents": cents }))
        };
        self.send_until_begun(customer, refund, |order| order.3)
            .await;
        Some((order, cents))
    }

    /// A request is repeated only if a kill came before its first step. After that step, no client
    /// helps the workflow.
    async fn send_until_begun(
        &self,
        customer: i64,
        request: impl Fn() -> RequestBuilder,
        has_begun: impl Fn(&Order) -> bool,
    ) {
        let mut polls = 0;
        while !self
            .order(customer)
            .await
            .is_some_and(|order| has_begun(&order))
        {
            let outcome = request().send().await;
            polls += 1;
            assert!(polls < MAX_POLLS, "{outcome:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn until(&self, customer: i64, is_reached: impl Fn(&Order) -> bool) -> Order {
        let mut polls = 0;
        loop {
            let order = self.order(customer).await.unwrap();
            if is_reached(&order) {
                return order;
            }
            polls += 1;
            assert!(polls < MAX_POLLS, "{order:?} does not go on");
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn open_orders(&self) -> i64 {
        // Without this, the caller would ask a hundred times a second.
        sleep(Duration::from_millis(100)).await;
        let sql =
            "SELECT count(*) FROM orders WHERE state IN ('pending', 'authenticating', 'paid')";
        let count = sqlx::query_scalar(sql).fetch_one(&self.shop.pool);
        count.await.unwrap()
    }

    async fn order(&self, customer: i64) -> Option<Order> {
        let sql = "SELECT id, state, payment_intent, refunded_cents + refunding_cents > 0
            FROM orders WHERE customer = $1";
        let select = sqlx::query_as(sql).bind(customer);
        select.fetch_optional(&self.shop.pool).await.unwrap()
    }
}
