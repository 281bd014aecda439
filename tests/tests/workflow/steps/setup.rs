//! Where a workflow runs, and how a wrong set-up fails before any effect.

use axum::{
    Extension, Json,
    extract::Request,
    http::Method,
    routing::{get, post},
};
use idempotent_runtime::{
    BoxError, Caller, ErrorKind, IdempotencyLayer, IdempotencyRuntime, MemoryStore, RuntimeBuilder,
    Settings, Subject, idempotent,
    lock::InProcessLock,
    store::{LockedStore, RedisCache},
    testing::{Fault, LeasedStore},
    workflow::{Steps, Workflow},
};
use idempotent_tests::{
    http::{Runs, keyed, send},
    log::Log,
    provider::Plan,
    redis::RedisServer,
    shop::{Replica, Shop, ShopVersion, checkout::Checkout, payment, summary},
};
use serde::{Deserialize, Serialize};

const KEY_MISSING: &str = "400 key-missing, retry: new-key";

/// Counts its runs.
#[idempotent(workflow)]
async fn counting(runs: Extension<Runs>) -> Checkout {
    let _number = runs.add();
    Checkout::of(5)
}

fn without_key(mut request: Request) -> Request {
    request.headers_mut().remove("idempotency-key");
    request
}

fn with_get(mut request: Request) -> Request {
    *request.method_mut() = Method::GET;
    request
}

pub(crate) async fn a_workflow_works_with_a_key_from_an_argument(shop: Shop) {
    #[idempotent(workflow, key = event.0, subject = "webhooks")]
    async fn pay(event: Json<Option<u32>>) -> Checkout {
        Checkout::of(event.unwrap())
    }

    let replica = shop.with_route(post(pay).get(pay)).replica();
    assert_eq!(
        replica.send(keyed("/checkout", "a", "null")).await,
        KEY_MISSING
    );
    shop.provider.next("charge", Plan::LoseReply);
    for expected in ["502 workflow-failed", "201", "201 replay"] {
        assert_eq!(
            replica
                .send(without_key(keyed("/checkout", "a", "5")))
                .await,
            expected
        );
    }
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
    for expected in ["201", "201 replay"] {
        let request = with_get(keyed("/checkout", "a", "7"));
        assert_eq!(replica.send(request).await, expected);
    }
}

pub(crate) async fn a_workflow_needs_a_key(shop: Shop) {
    assert_eq!(
        shop.replica().send(without_key(payment("a"))).await,
        KEY_MISSING
    );
    assert_eq!(shop.provider.all_effects(), "");
}

pub(crate) async fn a_workflow_fails_closed(shop: Shop) {
    let replica = shop.replica();
    replica.link.down(Fault::Fail);
    assert_eq!(replica.pay("a").await, "503 store-unavailable");
    assert_eq!(shop.provider.all_effects(), "");
}

/// Asserts a 500 before the handler has run, and one error in the log with this advice.
async fn assert_misconfigured(replica: Replica, mut request: Request, advice: &[&str]) {
    let (log, _guard) = Log::begin();
    let runs = Runs::default();
    request.extensions_mut().insert(runs.clone());
    if !request.headers().contains_key("authorization") {
        request.extensions_mut().insert(Subject::new("ann"));
    }
    let reply = send(&replica.app, request).await;
    assert_eq!(summary(&reply), "500 misconfigured");
    assert_eq!(runs.count(), 0);
    assert_eq!(replica.journals().await, []);
    let [error] = log.with("ERROR").try_into().unwrap();
    for part in advice {
        assert!(error.contains(part), "{error}");
    }
}

pub(crate) async fn a_workflow_must_be_registered(shop: Shop) {
    let replica = shop
        .with_route(post(counting))
        .with_version(ShopVersion::NoWorkflows)
        .replica();
    let advice = [
        "not registered",
        "`.workflow::<idempotent_tests::shop::checkout::Checkout>(state)`",
    ];
    assert_misconfigured(replica, keyed("/checkout", "a", ""), &advice).await;
}

pub(crate) async fn another_type_with_the_same_name_does_not_count_as_registered(shop: Shop) {
    let shop = shop.with_builder(|builder| builder.workflow::<OtherCheckout>(()));
    let replica = shop
        .with_route(post(counting))
        .with_version(ShopVersion::NoWorkflows)
        .replica();
    assert_misconfigured(replica, keyed("/checkout", "a", ""), &["not registered"]).await;
}

pub(crate) async fn a_token_cannot_be_the_caller_of_a_workflow(shop: Shop) {
    let shop = shop.with_route(post(counting));
    let replica = shop.with_caller(Caller::authorization()).replica();
    let mut request = payment("a");
    let token = "Bearer token".parse().unwrap();
    request.headers_mut().insert("authorization", token);
    assert_misconfigured(replica, request, &["token", "add the option `subject`"]).await;
}

pub(crate) async fn a_workflow_does_not_run_below_the_layer(shop: Shop) {
    let route = post(counting).layer(IdempotencyLayer::default());
    let replica = shop.with_route(route).replica();
    for request in [keyed("/checkout", "a", ""), without_key(payment("a"))] {
        assert_misconfigured(replica.clone(), request, &["`IdempotencyLayer`"]).await;
    }
}

pub(crate) async fn a_safe_method_needs_a_key_from_an_argument(shop: Shop) {
    let replica = shop.with_route(get(counting)).replica();
    let request = with_get(keyed("/checkout", "a", ""));
    assert_misconfigured(replica, request, &["POST", "add the option `key`"]).await;
}

/// Defines a workflow without steps.
macro_rules! workflow {
    ($type:ident, $name:expr) => {
        #[derive(Serialize, Deserialize)]
        struct $type;

        impl Workflow for $type {
            const NAME: &str = $name;
            type State = ();
            type Response = ();

            async fn run(self, (): &(), _: &mut Steps) -> Result<(), BoxError> {
                Ok(())
            }
        }
    };
}

workflow!(Refund, "refund");
workflow!(OtherRefund, "refund");
workflow!(OtherCheckout, "checkout");
workflow!(Nameless, "");
workflow!(WithSpace, "pay later");
workflow!(WithBraces, "{pay}");
workflow!(
    Longest,
    "Az09._-a123456789012345678901234567890123456789012345678901234ab"
);
workflow!(
    TooLong,
    "Az09._-a123456789012345678901234567890123456789012345678901234abc"
);

fn builder() -> RuntimeBuilder {
    IdempotencyRuntime::builder(Caller::shared()).store(MemoryStore::new())
}

#[track_caller]
fn assert_rejected(builder: RuntimeBuilder, advice: &[&str]) {
    let error = builder.build().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Configuration);
    for part in advice {
        assert!(error.to_string().contains(part), "{error}");
    }
}

#[tokio::test]
async fn each_workflow_needs_a_name_of_its_own() {
    let first = || builder().workflow::<Refund>(());
    assert_rejected(first().workflow::<OtherRefund>(()), &["refund", "`NAME`"]);
    assert_rejected(first().workflow::<Refund>(()), &["refund", "`NAME`"]);
    let _runtime = first().workflow::<OtherCheckout>(()).build().unwrap();
}

#[tokio::test]
async fn a_malformed_name_is_rejected_at_start_up() {
    for (builder, name) in [
        (builder().workflow::<Nameless>(()), Nameless::NAME),
        (builder().workflow::<WithSpace>(()), WithSpace::NAME),
        (builder().workflow::<WithBraces>(()), WithBraces::NAME),
        (builder().workflow::<TooLong>(()), TooLong::NAME),
    ] {
        assert_rejected(builder, &[name, "1 to 64"]);
    }
    let _runtime = builder().workflow::<Longest>(()).build().unwrap();
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_store_without_journals_is_rejected_at_start_up() {
    let server = RedisServer::start();
    let cache = RedisCache::connect(&server.url(), "shop").await.unwrap();
    let builder = builder().store(LockedStore::new(cache).lock(InProcessLock::new()));
    assert_rejected(
        builder.workflow::<Refund>(()),
        &["journals", "use `PostgresStore` or `SqliteStore`"],
    );
}

#[tokio::test]
async fn a_workflow_needs_a_store_that_the_application_has_chosen() {
    let builder = IdempotencyRuntime::builder(Caller::shared());
    assert_rejected(builder.workflow::<Refund>(()), &["add `.store(..)`"]);
}

#[test]
fn the_worker_needs_a_tokio_runtime_at_start_up() {
    let builder = || builder().workflow::<Refund>(());
    assert_rejected(builder(), &["Tokio runtime", "`build`"]);
    let without_worker = Settings::default().workflows(|workflows| workflows.worker_concurrency(0));
    let _runtime = builder().settings(without_worker).build().unwrap();
}

#[tokio::test]
async fn a_workflow_in_a_memory_store_causes_a_warning() {
    let warnings = |builder: RuntimeBuilder| {
        let (log, _guard) = Log::begin();
        let _runtime = builder.build().unwrap();
        let mut lines = log.with("WARN");
        lines.retain(|line| line.contains("workflow"));
        lines
    };
    let [warning] = warnings(builder().workflow::<Refund>(()))
        .try_into()
        .unwrap();
    assert!(
        warning.contains("memory") && !warning.contains("Redis"),
        "{warning}"
    );
    assert_eq!(warnings(builder()), [""; 0]);
    let durable = builder().store(LeasedStore::new());
    assert_eq!(warnings(durable.workflow::<Refund>(())), [""; 0]);
}
