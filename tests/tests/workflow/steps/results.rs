//! Steps and `once` return their results as read back from JSON, also in the first run.

use std::{collections::HashMap, io, time::Duration};

use axum::http::StatusCode;
use idempotent_runtime::{
    ErrorKind,
    once::OnceError,
    operator::Decision,
    workflow::{StepError, StepErrorKind},
};
use idempotent_tests::{
    log::Log,
    provider::{DAY, KEYS},
    redis::{RedisServer, assuming_durable},
    shop::{
        Shop,
        script::{Attempt, Outcome},
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::json;
use sqlx::{Postgres, Sqlite};
use tokio::time::advance;

use super::database::Database;

/// Cannot be read back if the list is empty, because the field has no default.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Fees {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    fees: Vec<u32>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Lossy {
    #[serde(skip)]
    skipped: u32,
    float: f64,
}

pub(crate) const WRITTEN: Lossy = Lossy {
    skipped: 1,
    float: 0.123_456_789_012_345_68,
};
pub(crate) const READ_BACK: Lossy = Lossy {
    skipped: 0,
    ..WRITTEN
};

async fn charge_returning<T>(attempt: Attempt<'_>, result: T) -> Result<T, StepError>
where
    T: Serialize + DeserializeOwned + Send,
{
    let provider = attempt.provider;
    let charge = |key| async move { provider.charge(Some(key)).await.map(|_| result) };
    attempt.steps.call("charge", &5, KEYS, charge).await
}

async fn expect_invalid(
    attempt: Attempt<'_>,
    result: impl Serialize + DeserializeOwned + Send,
) -> Outcome {
    let error = charge_returning(attempt, result).await.err().unwrap();
    assert_eq!(error.kind(), StepErrorKind::InvalidResult);
    Err(error.into())
}

pub(crate) async fn the_first_run_gets_a_result_as_read_back(shop: Shop) {
    let replica = shop.replica_with(async |attempt| {
        let value = attempt
            .steps
            .value("value", &(), async || io::Result::Ok(WRITTEN));
        assert_eq!(value.await?, READ_BACK);
        assert_eq!(charge_returning(attempt, WRITTEN).await?, READ_BACK);
        Ok(201)
    });
    assert_eq!(replica.pay("a").await, "201");
}

pub(crate) async fn an_unreadable_result_stays_stored_until_it_is_corrected(shop: Shop) {
    let replica = shop.replica_with(async |attempt| {
        assert_eq!(charge_returning(attempt, Fees::default()).await?.fees, [1]);
        Ok(201)
    });
    for _ in 0..2 {
        assert_eq!(replica.pay("a").await, "500 misconfigured");
        assert_eq!(replica.steps().await, "charge: {}");
    }
    replica
        .decide("a", Decision::step_result(json!({ "fees": [1] })))
        .await;
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.calls("charge"), 1);
}

pub(crate) async fn a_large_number_keeps_its_digits_in_the_journal_and_in_a_decision(shop: Shop) {
    const WEI: u128 = 25_000_000_000_000_000_001;

    let replica = shop.replica_with(async |attempt| {
        let balance = attempt
            .steps
            .value("balance", &(), async || io::Result::Ok(WEI));
        assert_eq!(balance.await?, WEI);
        match charge_returning(attempt, WEI).await? {
            WEI => Err("the invoice cannot be rendered".into()),
            decided => Ok(u16::try_from(decided - WEI)?),
        }
    });
    assert_eq!(replica.pay("a").await, "502 workflow-failed");
    assert_eq!(
        replica.steps().await,
        format!("balance: {WEI}, charge: {WEI}")
    );
    let journal = replica.decidable("a").await;
    for invalid in [
        Decision::step_result_json("ch_1"),
        Decision::close_json(StatusCode::OK, "1 2"),
    ] {
        let decided = replica.try_decide(&journal, invalid).await;
        assert_eq!(decided, Err(ErrorKind::InvalidArgument));
    }
    replica
        .decide("a", Decision::step_result_json((WEI + 201).to_string()))
        .await;
    assert_eq!(replica.pay("a").await, "201");
    let once = replica
        .runtime
        .once("balance", DAY, async || Ok::<_, ()>(WEI));
    assert_eq!(once.await, Ok(WEI));
}

pub(crate) async fn a_result_that_json_would_change_stops_its_workflow(shop: Shop) {
    let (log, _guard) = Log::begin();
    let replica = shop.replica_with(async |attempt| expect_invalid(attempt, Some(())).await);
    assert_eq!(replica.pay("a").await, "500 misconfigured");
    assert_eq!(log.with("Use a `bool` or an enum").len(), 1);

    // A version with the cure gets the provider's first answer, because the call is in doubt.
    let replica = shop.replica_with(async |attempt| {
        assert!(charge_returning(attempt, true).await?);
        Ok(201)
    });
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn a_result_that_is_nan_fails_in_the_first_run(shop: Shop) {
    let replica = shop.replica_with(async |attempt| expect_invalid(attempt, f64::NAN).await);
    assert_eq!(replica.pay("a").await, "500 misconfigured");
    assert_eq!(replica.steps().await, "charge: null");
}

pub(crate) async fn a_result_that_cannot_be_written_leaves_its_step_in_doubt(shop: Shop) {
    let shop = shop.with_settings(|settings| settings.max_response_bytes(100));
    let too_large =
        shop.replica_with(async |attempt| expect_invalid(attempt, "x".repeat(100)).await);
    let not_json = shop
        .replica_with(async |attempt| expect_invalid(attempt, HashMap::from([((1, 2), 3)])).await);
    for replica in [too_large, not_json] {
        assert_eq!(replica.pay("a").await, "500 misconfigured");
        assert_eq!(replica.steps().await, "charge: in doubt");
    }
    assert_eq!(shop.provider.all_effects(), "charge 5");
}

pub(crate) async fn null_is_a_result(shop: Shop) {
    let replica = shop.replica_with(async |attempt| {
        charge_returning(attempt, ()).await?;
        Err("the invoice cannot be rendered".into())
    });
    for _ in 0..2 {
        assert_eq!(replica.pay("a").await, "502 workflow-failed");
        assert_eq!(replica.steps().await, "charge: null");
    }
    assert_eq!(shop.provider.calls("charge"), 1);
}

pub(crate) async fn the_first_run_of_once_gets_its_result_as_read_back(shop: Shop) {
    let runtime = shop.replica().runtime;
    let lossy = runtime.once("lossy", DAY, async || Ok::<_, ()>(WRITTEN));
    assert_eq!(lossy.await, Ok(READ_BACK));
    let unreadable = runtime.once("fees", DAY, async || Ok::<_, ()>(Fees::default()));
    assert_eq!(unreadable.await, Err(OnceError::ResultUnavailable));
}

#[tokio::test]
async fn a_result_of_once_that_has_another_type_is_not_quoted_in_the_log() {
    let (log, _guard) = Log::begin();
    let runtime = Shop::leased().replica().runtime;
    let old = runtime.once("charge", DAY, async || Ok::<_, ()>("ch_4242".to_owned()));
    old.await.unwrap();

    let new = runtime.once("charge", DAY, async || Ok::<_, ()>(4242_u64));
    assert_eq!(new.await, Err(OnceError::ResultUnavailable));
    assert_eq!(log.with("cannot be read back").len(), 1);
    assert_eq!(log.with("ch_4242"), [""; 0]);
}

pub(crate) async fn a_monthly_job_keeps_its_result_for_its_whole_retention(shop: Shop) {
    let runtime = shop.replica().runtime;
    for day in 0..40 {
        let job = runtime.once("report", 35 * DAY, async move || Ok::<_, ()>(day));
        let day_of_run = job.await.unwrap();
        assert_eq!(day_of_run, if day < 35 { 0 } else { 35 }, "on day {day}");
        advance(DAY).await;
    }
}

/// `millis_left` asks the server for the remaining lifetime of each entry.
async fn assert_stored_for_35_days(shop: Shop, millis_left: impl AsyncFnOnce() -> Vec<String>) {
    let runtime = shop.replica().runtime;
    let retention = 35 * DAY;
    let job = runtime.once("report", retention, async || Ok::<_, ()>(1));
    job.await.unwrap();
    runtime.drain(Duration::from_secs(10)).await.unwrap();
    let lifetimes = millis_left().await;
    assert_eq!(lifetimes.len(), 1, "{lifetimes:?}");
    for millis in lifetimes {
        let left = Duration::from_millis(millis.parse().unwrap());
        assert!(left.abs_diff(retention).as_secs() < 60, "{left:?}");
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn redis_stores_a_monthly_job_for_its_whole_retention() {
    let server = RedisServer::start();
    let store = assuming_durable()
        .connect(&server.url(), "shop")
        .await
        .unwrap();
    let millis_left = async || {
        let keys = server.cli(&["KEYS", "*"]);
        keys.lines().map(|key| server.cli(&["PTTL", key])).collect()
    };
    assert_stored_for_35_days(Shop::on(store), millis_left).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn postgres_stores_a_monthly_job_for_its_whole_retention() {
    let database = Database::<Postgres>::new().await;
    let sql = "SELECT (extract(epoch FROM expires_at - now()) * 1000)::bigint::text
        FROM idempotency_records";
    assert_stored_for_35_days(database.shop(), || database.query(sql)).await;
}

#[tokio::test]
async fn sqlite_stores_a_monthly_job_for_its_whole_retention() {
    let database = Database::<Sqlite>::new().await;
    let sql = "SELECT CAST(expires_at - unixepoch() * 1000 AS TEXT) FROM idempotency_records";
    assert_stored_for_35_days(database.shop(), || database.query(sql)).await;
}
