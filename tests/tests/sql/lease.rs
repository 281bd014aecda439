//! Claims in PostgreSQL have an end, whatever happens to their requests.

use idempotent_runtime::Settings;
use idempotent_tests::{
    http::{hang_up, keyed, until},
    postgres::{PostgresDatabase, proxied},
    service::{Run, Service},
};
use tokio::time::{Duration, sleep};

use super::stores;

const LEASE: Duration = Duration::from_secs(1);

/// A replica dies while a hundred requests are running, each a little further than the next one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_claim_of_a_dead_replica_ends_with_its_lease() {
    let database = PostgresDatabase::new().await;
    let living = stores::postgres(database.pool(10)).await;
    let (proxy, pool) = proxied(database.url(), 10);
    let service = Service::on([stores::postgres(pool).await, living]);
    let settings = Settings::default().lease(LEASE);
    let dying = service
        .replica_with(settings)
        .other_runs(Run::new().delay_ms(30));
    let keys: Vec<_> = (0..100).map(|n| n.to_string()).collect();
    for key in &keys {
        drop(dying.spawn_with("/", key, "x"));
        sleep(Duration::from_millis(1)).await;
    }
    proxy.cut();

    let claims = "SELECT
            count(*),
            count(*) FILTER (WHERE expires_at <= clock_timestamp() + interval '1 s')
        FROM idempotency_records WHERE record IS NULL";
    let claims = sqlx::query_as(claims).fetch_one(&database.pool(1)).await;
    let (all, with_an_end): (i64, i64) = claims.unwrap();
    assert!(all > 0, "all requests have ended before the cut");
    assert_eq!(all, with_an_end);
    let replica = service.replica();
    let retries: Vec<_> = keys
        .iter()
        .map(|key| replica.spawn_with("/", key, "x"))
        .collect();
    for retry in retries {
        assert_eq!(retry.await.unwrap().status, 201);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claims_are_renewed_while_handlers_use_the_whole_pool() {
    let database = PostgresDatabase::new().await;
    let pool = database.pool(2);
    let other = stores::postgres(database.pool(2)).await;
    let service = Service::on([stores::postgres(pool.clone()).await, other]);
    let settings = || Settings::default().lease(LEASE).wait(Duration::ZERO);
    let one = service
        .replica_with(settings())
        .next_run(Run::new().delay_ms(4000));
    let two = service.replica_with(settings());
    let first = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    let _held = [pool.acquire().await.unwrap(), pool.acquire().await.unwrap()];
    for _ in 0..3 {
        sleep(LEASE).await;
        assert_eq!(two.send("/", "x").await.status, 409);
    }
    first.await.unwrap().assert_fresh(201);
}

/// The server needs some time for each claim.
const SLOW: &str = "
    CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN PERFORM pg_sleep(0.3); RETURN NEW; END';
    CREATE TRIGGER slow BEFORE INSERT ON idempotency_records
        FOR EACH ROW EXECUTE FUNCTION slow();";

/// The client leaves while the server writes the claim, so the claim is stored after its release.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_runs_after_a_claim_that_arrived_after_its_release() {
    let database = PostgresDatabase::new().await;
    let store = stores::postgres(database.pool(10)).await;
    sqlx::raw_sql(SLOW)
        .execute(&database.pool(1))
        .await
        .unwrap();
    let service = Service::on([store]);
    let replica = service.replica_with(Settings::default().lease(LEASE));
    hang_up(
        &replica.app,
        keyed("/closed", "k", "x"),
        Duration::from_millis(100),
    )
    .await;
    sleep(Duration::from_millis(400)).await;
    replica.send("/closed", "x").await.assert_fresh(201);
    assert_eq!(service.runs.count(), 1);
}
