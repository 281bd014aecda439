//! A handler that runs again after a crash leaves a trace.

use std::time::Duration;

use idempotent_runtime::{
    Settings,
    store::Token,
    testing::{Fault, Operation},
};
use idempotent_tests::{
    http::until,
    log::Log,
    on_both,
    postgres::PostgresDatabase,
    service::{LEASE, Run, Service},
    store::{Commands as _, claim, key},
};
use metrics_exporter_prometheus::PrometheusBuilder;
use sqlx::Executor as _;
use tokio::time::sleep;

use super::{editable_database::EditableDatabase, stores};

on_both! {
    a_run_after_a_crash_is_logged_and_counted
    a_run_after_a_failure_or_an_expired_record_is_not_reported
    a_run_after_a_failure_in_an_outage_is_not_reported
    a_crash_in_a_stall_is_a_warning_with_the_key
}

const SECOND: Duration = Duration::from_secs(1);
const REPORT: &str = "ERROR a handler runs again";
const COUNT: &str = r#"idempotency_claim_expired{route="/"} 1"#;

/// Leaves a claim for the key `k`, which expires after a second.
async fn crash(service: &Service) {
    let dying = service.replica_with(Settings::default().lease(SECOND));
    let dying = dying.next_run(Run::new().waits_at_gate());
    let lost = dying.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    dying.link.down(Fault::Hang);
    lost.abort();
}

async fn a_run_after_a_crash_is_logged_and_counted(database: EditableDatabase) {
    let service = &database.service;
    crash(service).await;

    let (log, _guard) = Log::begin();
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let living = service.replica_with(Settings::default());
    living.send("/", "x").await.assert_fresh(201);
    living.send("/", "x").await.assert_replayed(201);
    let reports = log.with(REPORT);
    assert_eq!(reports.len(), 1);
    assert!(reports.concat().contains("key="), "{reports:?}");
    let metrics = recorder.handle().render();
    assert!(metrics.contains(COUNT), "{metrics}");
}

async fn a_run_after_a_failure_or_an_expired_record_is_not_reported(database: EditableDatabase) {
    let (log, _guard) = Log::begin();
    let replica = database.service.replica_with(Settings::default());
    let replica = replica.next_run(Run::new().status(502));
    replica.send("/", "x").await.assert_fresh(502);
    replica.send("/", "x").await.assert_fresh(201);
    database.set("expires_at", "now()", "0").await;
    replica.send("/", "x").await.assert_fresh(201);
    assert_eq!(log.with(REPORT), [""; 0]);
}

async fn a_run_after_a_failure_in_an_outage_is_not_reported(database: EditableDatabase) {
    let (log, _guard) = Log::begin();
    let replica = database.service.replica_with(Settings::default());
    let replica = replica.next_run(Run::new().status(503));
    replica.link.always(Operation::Release, Fault::Fail);
    replica.link.always(Operation::Probe, Fault::Fail);
    replica.send("/", "x").await.assert_fresh(503);
    database.set("expires_at", "now()", "0").await;

    replica.link.heal();
    replica.runtime.drain(SECOND * 60).await.unwrap();
    let other = database.service.replica();
    other.send("/", "x").await.assert_fresh(201);
    assert_eq!(log.with(REPORT), [""; 0]);
}

async fn a_crash_in_a_stall_is_a_warning_with_the_key(database: EditableDatabase) {
    let service = &database.service;
    crash(service).await;
    database.set("expires_at", "now()", "0").await;

    let (log, _guard) = Log::begin();
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let living = service.replica();
    living.link.always(Operation::Claim, Fault::Fail);
    living.send("/", "x").await.assert_fresh(503);
    sleep(LEASE / 2).await;
    living.send("/", "x").await.assert_fresh(503);

    living.link.heal();
    living.send("/", "x").await.assert_fresh(503);
    living.send("/", "x").await.assert_fresh(201);
    let [warning] = log
        .with("WARN the claim of an earlier request")
        .try_into()
        .unwrap();
    assert!(warning.contains("key="), "{warning}");
    assert_eq!(log.with("ERROR"), [""; 0]);
    let metrics = recorder.handle().render();
    assert!(!metrics.contains(COUNT), "{metrics}");
}

/// While a release has the lock, the owner of the key can neither renew nor complete its claim.
#[tokio::test]
async fn a_release_takes_no_lock_if_another_request_has_the_key() {
    const COUNT_LOCKS: &str = "CREATE TABLE locks (id serial, held bigint);
        CREATE FUNCTION count_locks() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO locks (held) SELECT count(*) FROM pg_locks
            WHERE locktype = 'advisory' AND pid = pg_backend_pid();
            RETURN NULL;
        END $$;
        CREATE TRIGGER count_locks AFTER DELETE ON idempotency_records
        FOR EACH STATEMENT EXECUTE FUNCTION count_locks()";
    let database = PostgresDatabase::new().await;
    let store = stores::postgres(database.pool(1)).await;
    store.pool().execute(COUNT_LOCKS).await.unwrap();
    let (key, owner) = (key(1), Token::unique());
    store.claim(&key, claim(owner)).await.unwrap();

    store.release(&key, Token::unique()).await.unwrap();
    store.release(&key, owner).await.unwrap();
    let held = sqlx::query_scalar("SELECT held FROM locks ORDER BY id");
    let held: Vec<i64> = held.fetch_all(store.pool()).await.unwrap();
    assert_eq!(held, [0, 1]);
}
