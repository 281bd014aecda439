//! The journal keeps the input of a workflow, so that a retry does not need the handler.

use std::{collections::HashMap, sync::Arc};

use axum::{Extension, routing::post};
use idempotent_runtime::{
    BoxError, idempotent,
    operator::{Decision, KeyState},
    store::Store as _,
    workflow::{Steps, Workflow},
};
use idempotent_tests::{
    http::send,
    log::Log,
    provider::{DAY, KEYS, Plan, Provider, is_refused},
    shop::{
        ROUTE, Replica, Shop, close, describe, from_user,
        script::{Attempt, Outcome},
    },
};
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use sqlx::Sqlite;
use tokio::time::advance;

use super::{
    database::Database,
    results::{Fees, Lossy, READ_BACK, WRITTEN},
    scripts::checkout_cart,
};

trait Input: Serialize + DeserializeOwned + Send + Sync + 'static {}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Input for T {}

/// Each `T` is the input of another version of the same workflow.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Order<T>(T);

impl<T: Input> Workflow for Order<T> {
    const NAME: &str = "order";
    type State = Provider;
    type Response = ();

    async fn run(self, provider: &Provider, steps: &mut Steps) -> Result<(), BoxError> {
        let charge = |key| provider.charge(Some(key));
        steps.call("charge", &5, KEYS, charge).await?;
        Ok(())
    }
}

/// A replica whose handler returns this input, whatever the request.
fn replica_for<T: Input>(shop: &Shop, input: impl Fn() -> T + Send + Sync + 'static) -> Replica {
    type Source<T> = Arc<dyn Fn() -> T + Send + Sync>;

    #[idempotent(workflow)]
    async fn order<T: Input>(input: Extension<Source<T>>) -> Order<T> {
        Order(input())
    }

    let input: Source<T> = Arc::new(input);
    let route = post(order::<T>).layer(Extension(input));
    shop.with_route(route).with_workflow::<Order<T>>().replica()
}

async fn charge_if_reachable(mut attempt: Attempt<'_>) -> Outcome {
    attempt.call("charge").no_effect_if(is_refused).await?;
    Ok(201)
}

pub(crate) async fn the_input_and_the_fingerprint_stay_even_without_steps(shop: Shop) {
    let shop = shop.with_route(post(checkout_cart));
    let replica = || shop.replica_with(charge_if_reachable);
    replica()
        .fail_at("charge", "a", Plan::RefuseConnection)
        .await;
    let replica = replica();
    assert_eq!(replica.steps().await, "");
    assert_eq!(replica.only_status().await.name, "checkout");
    assert_eq!(replica.pay_with("a", 9).await, "422 key-reused");
    *shop.cart.lock() = 5000;
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn a_journal_without_steps_does_not_expire(shop: Shop) {
    let replica = shop.replica_with(charge_if_reachable);
    replica.fail_at("charge", "a", Plan::RefuseConnection).await;
    advance(1000 * DAY).await;
    replica.link.purge().await.unwrap();
    assert_eq!(replica.state("a").await, Some(KeyState::Unfinished));
}

pub(crate) async fn a_retry_does_not_run_the_handler(shop: Shop) {
    let shop = shop.with_route(post(checkout_cart));
    shop.replica().fail_at("charge", "a", Plan::LoseReply).await;
    // The handler would reject the empty cart, and would sell the full one.
    *shop.cart.lock() = 0;
    shop.replica().fail_at("ship", "a", Plan::ServerError).await;
    *shop.cart.lock() = 5000;
    assert_eq!(shop.replica().pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

pub(crate) async fn the_name_in_the_journal_decides_what_continues(shop: Shop) {
    shop.replica().fail_at("ship", "a", Plan::ServerError).await;
    let upgraded = replica_for(&shop, || json!({}));
    assert_eq!(upgraded.pay("a").await, "201");
    assert_eq!(upgraded.pay("next").await, "200");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5, charge 5");
}

pub(crate) async fn a_replica_that_does_not_know_the_name_writes_nothing(shop: Shop) {
    let upgraded = replica_for(&shop, || json!({}));
    upgraded.fail_at("charge", "a", Plan::LoseReply).await;
    let id = upgraded.only_journal().await.id;
    let version = async || upgraded.link.get(&id).await.unwrap().unwrap().token();
    let before = version().await;
    assert_eq!(shop.replica().pay("a").await, "503 workflow-unavailable");
    assert_eq!(version().await, before);
    assert_eq!(upgraded.pay("a").await, "200");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn the_first_run_gets_its_input_as_read_back(shop: Shop) {
    #[derive(Serialize, Deserialize)]
    struct Check(Lossy);

    impl Workflow for Check {
        const NAME: &str = "check";
        type State = Provider;
        type Response = ();

        async fn run(self, _: &Provider, _: &mut Steps) -> Result<(), BoxError> {
            assert_eq!(self.0, READ_BACK);
            Ok(())
        }
    }

    #[idempotent(workflow)]
    async fn check() -> Check {
        Check(WRITTEN)
    }

    let shop = shop.with_route(post(check)).with_workflow::<Check>();
    assert_eq!(shop.replica().pay("a").await, "200");
}

/// `None` keeps the note, and `Some(None)` clears it. JSON has only one `null` for both.
#[derive(Serialize, Deserialize)]
#[expect(clippy::option_option, reason = "the subject of the test")]
struct Patch {
    #[serde(default, deserialize_with = "present")]
    note: Option<Option<String>>,
}

fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(from: D) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

pub(crate) async fn an_input_that_does_not_survive_json_has_no_effect(shop: Shop) {
    let (log, _guard) = Log::begin();
    for replica in [
        replica_for(&shop, Fees::default),
        replica_for(&shop, || f64::NAN),
        replica_for(&shop, || [Some(())]),
        replica_for(&shop, || Patch { note: None }),
        replica_for(&shop, || HashMap::from([((1, 2), 3)])),
    ] {
        assert_eq!(replica.pay("a").await, "500 misconfigured");
        assert_eq!(replica.journals().await, []);
    }
    assert_eq!(
        log.with("does not round-trip through JSON").len(),
        5,
        "{:#?}",
        log.with("")
    );
    assert_eq!(shop.provider.all_effects(), "");
    assert_eq!(shop.replica().pay_with("a", 9).await, "201");
}

pub(crate) async fn an_input_may_use_a_quarter_of_the_journal(shop: Shop) {
    let shop = shop.with_settings(|settings| {
        settings.workflows(|workflows| workflows.max_journal_bytes(8192))
    });
    // The journal adds quotes twice, and escapes the inner ones: six bytes.
    let too_large = replica_for(&shop, || "x".repeat(2043));
    assert_eq!(too_large.pay("a").await, "413");
    assert_eq!(too_large.journals().await, []);
    assert_eq!(shop.provider.all_effects(), "");
    assert_eq!(
        replica_for(&shop, || "x".repeat(2042)).pay("a").await,
        "200"
    );
}

/// An input with each way in which `serde` nests fields.
#[derive(Serialize, Deserialize)]
struct Nested {
    address: Address,
    optional: Option<Address>,
    list: Vec<Address>,
    map: HashMap<String, Address>,
    external: External,
    internal: Internal,
    adjacent: Adjacent,
    untagged: Untagged,
    with_flattened: WithFlattened,
    added: Option<u32>,
    #[serde(default)]
    added_with_default: u32,
}

#[derive(Serialize, Deserialize)]
struct Address {
    zip: u32,
}

#[derive(Serialize, Deserialize)]
enum External {
    Card { number: u32 },
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type")]
enum Internal {
    Card { billing: Address },
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type", content = "content")]
enum Adjacent {
    Card { number: u32 },
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Card { number: u32 },
}

#[derive(Serialize, Deserialize)]
struct WithFlattened {
    #[serde(flatten)]
    address: Address,
}

/// A [`Nested`] from a version that did not have the added fields.
fn nested() -> Value {
    json!({
        "address": { "zip": 1 },
        "optional": { "zip": 1 },
        "list": [{ "zip": 1 }, { "zip": 2 }],
        "map": { "secret-key": { "zip": 1 } },
        "external": { "Card": { "number": 1 } },
        "internal": { "type": "Card", "billing": { "zip": 1 } },
        "adjacent": { "type": "Card", "content": { "number": 1 } },
        "untagged": { "number": 1 },
        "with_flattened": { "zip": 1 },
    })
}

fn reader_of_nested(shop: &Shop) -> Replica {
    replica_for::<Nested>(shop, || panic!("a retry has run the handler"))
}

pub(crate) async fn an_input_is_read_by_a_type_with_further_optional_fields(shop: Shop) {
    replica_for(&shop, nested)
        .fail_at("charge", "a", Plan::LoseReply)
        .await;
    assert_eq!(reader_of_nested(&shop).pay("a").await, "200");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

/// Stores the input, and retries on a version that cannot read it. Returns its log line.
async fn assert_unreadable(shop: &Shop, key: &str, input: Value) -> String {
    let (log, _guard) = Log::begin();
    let writer = replica_for(shop, move || input.clone());
    shop.provider.next("charge", Plan::ServerError);
    assert_eq!(writer.pay(key).await, "502 workflow-failed");
    let effects = shop.provider.all_effects();
    let reader = reader_of_nested(shop);
    assert_eq!(reader.pay(key).await, "503 workflow-unavailable", "{key}");
    assert_eq!(shop.provider.all_effects(), effects);
    let workflow = reader.only_status().await;
    assert_eq!(workflow.parked, None);
    let [error] = log.with("cannot read its input").try_into().unwrap();
    assert_eq!(log.with("secret"), [""; 0]);
    // Another version can still finish the workflow.
    assert_eq!(writer.pay(key).await, "200");
    error
}

pub(crate) async fn an_unknown_field_at_any_depth_makes_an_input_unreadable(shop: Shop) {
    for place in [
        "",
        "/address",
        "/optional",
        "/list/1",
        "/map/secret-key",
        "/external/Card",
        "/internal",
        "/internal/billing",
        "/adjacent",
        "/adjacent/content",
        "/untagged",
        "/with_flattened",
    ] {
        let mut input = nested();
        input.pointer_mut(place).unwrap()["gift"] = json!("secret");
        let error = assert_unreadable(&shop, &format!("at{place}"), input).await;
        assert!(error.contains("field"), "{error}");
    }
}

pub(crate) async fn the_error_of_an_unreadable_input_has_only_kind_and_position(shop: Shop) {
    // The messages of `serde` would quote these values.
    for (place, value) in [
        ("/address/zip", json!("secret")),
        ("/external", json!({ "secret": {} })),
        ("/internal/type", json!("secret")),
    ] {
        let mut input = nested();
        *input.pointer_mut(place).unwrap() = value;
        let error = assert_unreadable(&shop, place, input).await;
        assert!(error.contains("column"), "{error}");
    }
}

#[tokio::test]
async fn the_input_is_only_in_the_open_journal_and_nothing_else_of_the_request_is_stored() {
    let (log, _guard) = Log::begin();
    let database = Database::<Sqlite>::new().await;
    let is_stored = async |text: &str| {
        let found = format!("instr(coalesce(journal, record), CAST('{text}' AS BLOB))");
        let sql = format!("SELECT 'found' FROM idempotency_records WHERE {found}");
        !database.query(&sql).await.is_empty()
    };
    let shop = database.shop().with_short_margin();
    let replica = replica_for(&shop, || json!({ "card": "secret-card" }));
    let runtime = &replica.runtime;
    for (key, is_closed_by_operator) in [("a", false), ("b", true)] {
        let request = || {
            let mut request = from_user("ann", key).map(|_| "secret-body".into());
            let token = "Bearer secret-token".parse().unwrap();
            request.headers_mut().insert("authorization", token);
            request
        };
        shop.provider.next("charge", Plan::LoseReply);
        let problem = send(&replica.app, request()).await;
        problem.assert_fresh(502);
        assert!(is_stored("secret-card").await);
        assert!(!is_stored("secret-body").await && !is_stored("secret-token").await);
        let journal = replica.only_journal().await;
        let by_id = runtime
            .operator()
            .journal(journal.id)
            .await
            .unwrap()
            .unwrap();

        if is_closed_by_operator {
            replica.decide(key, Decision::NoEffect).await;
            replica.decide(key, close()).await;
        } else {
            assert_eq!(replica.send(request()).await, "200");
        }
        let closed = runtime
            .operator()
            .closed_journal(journal.id)
            .await
            .unwrap()
            .unwrap();
        assert!(is_stored(ROUTE).await && !is_stored("secret").await);
        // `Debug` of a journal leaves out its results and its error.
        let steps = [&journal.steps, &by_id.steps, &closed.steps].map(|steps| describe(steps));
        let error = &by_id.workflow.as_ref().unwrap().last_error;
        let shown = format!("{problem:?} {journal:?} {by_id:?} {closed:?} {steps:?} {error:?}");
        assert!(!shown.contains("secret"), "{shown}");
    }
    assert_ne!(log.with("has failed"), [""; 0]);
    assert_eq!(log.with("secret"), [""; 0]);
}
