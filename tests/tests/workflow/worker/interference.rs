//! Neither the requests of a customer nor a fault elsewhere keep a payment from ending or from
//! raising its alert.

use std::{collections::HashMap, time::Duration};

use axum::{Extension, Json, Router, http::StatusCode, routing::post};
use futures_util::future::join;
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, SqliteStore, Subject, idempotent,
    operator::JournalFilter,
    testing::{Fault, FaultyStore, LeasedStore, Operation},
    workflow::{Steps, Workflow},
};
use idempotent_tests::{
    http::{keyed, send},
    provider::{KEYS, Order, Plan, Provider, is_refused},
    shop::{
        CUSTOMER, Replica, Shop,
        checkout::{CHARGED, CHARGED_AND_SHIPPED, Checkout},
        summary,
    },
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{pause, sleep, timeout};

use super::metrics::{Metrics, wait_for_gauges};

/// How often the page in the guide asks again.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Sends this body with the key `a`.
async fn pay_with(app: Router, body: Value) -> String {
    let mut request = keyed("/checkout", "a", body.to_string());
    request.extensions_mut().insert(Subject::new(CUSTOMER));
    summary(&send(&app, request).await)
}

/// Leaves the order `a` charged and not shipped, with a backoff of 8 to 16 seconds.
async fn fail_five_times(front: &Replica) {
    for _ in 0..5 {
        front.fail_at("ship", "a", Plan::RefuseConnection).await;
    }
}

/// Call this when the last request has ended.
async fn assert_has_shipped(shop: &Shop) {
    let effects = shop.provider.effects("a");
    sleep(Duration::from_secs(20)).await;
    let later = shop.provider.effects("a");
    assert_eq!(later, CHARGED_AND_SHIPPED, "after the requests");
    assert_eq!(effects, CHARGED_AND_SHIPPED, "during the requests");
}

fn shop_with_long_backoff() -> Shop {
    Shop::leased().with_settings(|settings| {
        settings.workflows(|workflows| workflows.max_backoff(Duration::from_mins(5)))
    })
}

#[tokio::test(start_paused = true)]
async fn requests_with_another_body_do_not_keep_the_worker_from_a_payment() {
    let shop = Shop::leased();
    let replica = shop.worker();
    replica.fail_at("ship", "a", Plan::RefuseConnection).await;

    let latency = Fault::DelayReply(Duration::from_millis(20));
    replica.link.always(Operation::Claim, latency);
    let connection = async || {
        while shop.provider.effects("a") == CHARGED {
            let mut request = keyed("/checkout", "a", r#""another body""#);
            request.extensions_mut().insert(Subject::new(CUSTOMER));
            assert_eq!(send(&replica.app, request).await.status, 422);
        }
    };
    let connections = join(connection(), connection());
    let _ = timeout(Duration::from_mins(1), connections).await;
    assert_has_shipped(&shop).await;
}

#[tokio::test(start_paused = true)]
async fn retries_that_disconnect_do_not_postpone_the_worker() {
    let shop = shop_with_long_backoff();
    let front = shop.front();
    fail_five_times(&front).await;
    let _worker = shop.worker();

    let latency = Duration::from_millis(20);
    front
        .link
        .always(Operation::Journal, Fault::DelayReply(latency));
    for _ in 0..200 {
        drop(timeout(latency / 2, front.pay("a")).await);
        sleep(POLL_INTERVAL).await;
    }
    assert_has_shipped(&shop).await;
}

#[tokio::test(start_paused = true)]
async fn retries_at_an_overloaded_replica_do_not_postpone_the_worker_of_another() {
    let shop = shop_with_long_backoff();
    let front = shop
        .with_settings(|settings| {
            settings
                .max_in_flight(1)
                .workflows(|workflows| workflows.call_timeout(Duration::from_hours(1)))
        })
        .front();
    fail_five_times(&front).await;
    let _busy = front.pay_until("charge", "b", Plan::Hang).await;
    let _worker = shop.worker();

    for _ in 0..200 {
        front.pay("a").await;
        sleep(POLL_INTERVAL).await;
    }
    assert_has_shipped(&shop).await;
}

/// Finds that another attempt has taken the cart.
#[idempotent(workflow)]
async fn slow_checkout(
    Extension(shop): Extension<Shop>,
    number: Json<String>,
) -> Result<Checkout, StatusCode> {
    let order = shop.order(number.0);
    shop.provider.pass("handler", &order).await.unwrap();
    if shop.provider.effects(&order.number).is_empty() {
        Ok(Checkout { order })
    } else {
        Err(StatusCode::GONE)
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_has_lost_the_store_and_its_claim_does_not_reject_a_paid_order() {
    let shop = Shop::leased();
    let cut_off = shop.front();
    let app = Router::new()
        .route("/checkout", post(slow_checkout))
        .layer(Extension(shop.clone()))
        .layer(Extension(cut_off.runtime.clone()));
    shop.provider.next("handler", Plan::WaitAtGate);
    let first = tokio::spawn(pay_with(app, json!("a")));
    shop.provider.wait_for_calls("handler", 1).await;
    cut_off.link.down(Fault::Fail);
    sleep(Duration::from_secs(31)).await;

    let other = shop.front();
    other.fail_at("ship", "a", Plan::ServerError).await;
    assert_eq!(shop.provider.effects("a"), CHARGED);
    shop.provider.open_gate();
    let answer = first.await.unwrap();
    assert!(
        answer.starts_with("409") || answer.starts_with("503"),
        "{answer}"
    );
}

#[tokio::test]
async fn a_parked_payment_is_reported_while_another_database_is_down() {
    let other = SqliteStore::connect("sqlite::memory:", "shop").await;
    let other = other.unwrap();
    other.pool().close().await;
    pause();
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let store = FaultyStore::new(LeasedStore::new());
    let front = Shop::on(store.clone()).front();
    let id = front.fail_at("ship", "a", Plan::ServerError).await;
    front.runtime.operator().pause(id).await.unwrap();
    drop(front);

    let builder = || IdempotencyRuntime::builder(Caller::subject()).store(store.clone());
    let _runtime = builder().transactions(other).build().unwrap();
    wait_for_gauges().await;
    wait_for_gauges().await;
    let paused = metrics.value("journals_paused");

    let _runtime = builder().build().unwrap();
    wait_for_gauges().await;
    assert_eq!(metrics.value("journals_paused"), Some(1), "with one store");
    assert_eq!(paused, Some(1), "with a second store that is down");
}

/// An order with data that the customer chooses.
#[derive(Serialize, Deserialize)]
struct Gift {
    #[serde(default)]
    note: String,
    #[serde(default)]
    metadata: HashMap<String, Value>,
}

impl Workflow for Gift {
    const NAME: &str = "gift";
    type State = Provider;
    type Response = StatusCode;

    async fn run(self, provider: &Provider, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        let order = Order {
            number: "a".into(),
            amount: 5,
        };
        // The provider's answer repeats the description of the charge.
        let charge = |key| async {
            let answer = provider.send("charge", Some(key), &order).await;
            answer.map(|amount| (amount, self.note.clone()))
        };
        steps.call("charge", &order, KEYS, charge).await?;
        let ship = |key| provider.send("ship", Some(key), &order);
        steps.call("ship", &order, KEYS, ship).await?;
        Ok(StatusCode::CREATED)
    }
}

#[idempotent(workflow)]
async fn gift(form: Json<Gift>) -> Gift {
    form.0
}

fn gift_shop(provider: &Provider) -> Router {
    let builder = IdempotencyRuntime::builder(Caller::subject()).store(LeasedStore::new());
    let runtime = builder.workflow::<Gift>(provider.clone()).build().unwrap();
    Router::new()
        .route("/checkout", post(gift))
        .layer(Extension(runtime))
}

#[tokio::test(start_paused = true)]
async fn an_input_full_of_quotes_is_rejected_or_leaves_room_for_the_steps() {
    for (character, count) in [("x", 32_700), ("\"", 16_350)] {
        let provider = Provider::default();
        let body = json!({ "note": character.repeat(count) });
        let mut request = keyed("/checkout", "a", body.to_string());
        request.extensions_mut().insert(Subject::new(CUSTOMER));
        let reply = send(&gift_shop(&provider), request).await;
        let effects = provider.effects("a");
        assert!(
            ["", CHARGED_AND_SHIPPED].contains(&&*effects),
            "{character}: {effects}, {} {}",
            reply.status,
            reply.problem()
        );
    }
}

#[test]
fn a_small_input_needs_little_memory() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    let app = runtime.block_on(async { gift_shop(&Provider::default()) });
    let mut metadata: HashMap<_, _> = (0..10).map(|n| (n.to_string(), json!(0))).collect();
    metadata.insert("k".repeat(16_000), json!(vec![0; 8000]));
    let used = allocation_counter::measure(|| {
        let response = runtime.block_on(pay_with(app, json!({ "metadata": metadata })));
        assert_eq!(response, "201");
    });
    assert!(used.bytes_max < 8 << 20, "a request of 32 KB: {used:?}");
}

/// Declares a workflow that sends its whole input to the warehouse.
macro_rules! delivery {
    ($name:ident { $($fields:tt)* }) => {
        #[derive(Serialize, Deserialize)]
        struct $name { $($fields)* }

        impl Workflow for $name {
            const NAME: &str = "delivery";
            type State = Provider;
            type Response = StatusCode;

            async fn run(self, to: &Provider, steps: &mut Steps) -> Result<StatusCode, BoxError> {
                let charge = |key| to.send("charge", Some(key), &self.order);
                steps.call("charge", &self.order, KEYS, charge).await?;
                let ship = |key| to.send("ship", Some(key), &self.order);
                steps.call("ship", &self, KEYS, ship).await?;
                Ok(StatusCode::CREATED)
            }
        }
    };
}

delivery!(Delivery { order: Order });
delivery!(DeliveryWithNote {
    order: Order,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<String>,
});

#[idempotent(workflow)]
async fn deliver(order: Json<Order>) -> Delivery {
    Delivery { order: order.0 }
}

#[tokio::test(start_paused = true)]
async fn an_absent_optional_field_does_not_change_the_input_of_a_call() {
    let provider = Provider::default();
    let store = FaultyStore::new(LeasedStore::new());
    let builder = || IdempotencyRuntime::builder(Caller::subject()).store(store.clone());
    let old = builder().workflow::<Delivery>(provider.clone());
    let old = old.build().unwrap();
    let app = Router::new()
        .route("/checkout", post(deliver))
        .layer(Extension(old.clone()));
    provider.next("ship", Plan::ServerError);
    let answer = pay_with(app, json!({ "number": "a", "amount": 5 })).await;
    assert_eq!(answer, "502 workflow-failed");
    old.drain(Duration::from_secs(1)).await.unwrap();

    let new = builder().workflow::<DeliveryWithNote>(provider.clone());
    let new = new.build().unwrap();
    sleep(Duration::from_mins(10)).await;
    let open = new
        .operator()
        .journals(&JournalFilter::default())
        .await
        .unwrap();
    let errors = open
        .journals
        .into_iter()
        .map(|open| open.workflow?.last_error);
    let errors: Vec<_> = errors.collect();
    assert_eq!(provider.effects("a"), CHARGED_AND_SHIPPED, "{errors:?}");
}

/// Declares a workflow that charges the sum of its lines.
macro_rules! invoice {
    ($name:ident, $line:ident) => {
        #[derive(Serialize, Deserialize)]
        struct $name {
            lines: Vec<$line>,
        }

        impl Workflow for $name {
            const NAME: &str = "invoice";
            type State = Provider;
            type Response = StatusCode;

            async fn run(self, to: &Provider, steps: &mut Steps) -> Result<StatusCode, BoxError> {
                let order = Order {
                    number: "a".into(),
                    amount: self.lines.iter().map($line::amount).sum(),
                };
                let charge = |key| to.send("charge", Some(key), &order);
                let charge = steps.call("charge", &order, KEYS, charge);
                charge.no_effect_if(is_refused).await?;
                Ok(StatusCode::CREATED)
            }
        }
    };
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type")]
enum OldLine {
    Item { price: u32, discount: Option<u32> },
    Postage { price: u32 },
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type")]
enum NewLine {
    Item { price: u32, discount: Option<u32> },
    Postage { price: u32, discount: Option<u32> },
}

impl OldLine {
    fn amount(&self) -> u32 {
        match *self {
            Self::Item { price, discount } => price - discount.unwrap_or(0),
            Self::Postage { price } => price,
        }
    }
}

impl NewLine {
    fn amount(&self) -> u32 {
        let (Self::Item { price, discount } | Self::Postage { price, discount }) = *self;
        price - discount.unwrap_or(0)
    }
}

invoice!(OldInvoice, OldLine);
invoice!(NewInvoice, NewLine);

#[idempotent(workflow)]
async fn pay_invoice(form: Json<NewInvoice>) -> NewInvoice {
    form.0
}

#[tokio::test(start_paused = true)]
async fn an_old_version_does_not_drop_a_new_field_that_another_item_of_the_list_has() {
    let provider = Provider::default();
    let store = FaultyStore::new(LeasedStore::new());
    let builder = || IdempotencyRuntime::builder(Caller::subject()).store(store.clone());
    let new = builder().workflow::<NewInvoice>(provider.clone());
    let new = new.build().unwrap();
    let app = Router::new()
        .route("/checkout", post(pay_invoice))
        .layer(Extension(new.clone()));
    provider.next("charge", Plan::RefuseConnection);
    let body = json!({ "lines": [
        { "type": "Item", "price": 5 },
        { "type": "Postage", "price": 4, "discount": 4 },
    ]});
    assert_eq!(pay_with(app, body).await, "502 workflow-failed");
    new.drain(Duration::from_secs(1)).await.unwrap();

    let old = builder().workflow::<OldInvoice>(provider.clone());
    let _old = old.build().unwrap();
    sleep(Duration::from_mins(1)).await;
    assert_eq!(provider.effects("a"), "");
}
