//! Journals and their index on the server.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use axum::{BoxError, Extension, Router, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, RedisStore, idempotent,
    operator::{JournalFilter, StepOutcome},
    store::{
        StorageKey,
        unstable::{AgeRange, JournalList, Journals as _, ListPosition},
    },
    workflow::{CallSafety, Steps, Workflow},
};
use idempotent_tests::{
    http::{Runs, keyed, send},
    log::Log,
    payments::{Payments, WORKFLOW, settings},
    redis::RedisServer,
    wait::eventually,
};
use serde::{Deserialize, Serialize};

use super::client::{keys, statistic, store, stored};

/// The name of the index that lists this journal.
pub(crate) fn index(id: StorageKey) -> String {
    stored(&id).replace(&id.to_string(), "journals")
}

/// Leaves payments open, and checks that the worker of another replica finishes each of them once.
/// In a cluster, they are on several nodes.
pub(crate) async fn the_worker_finishes_payments(
    store: &RedisStore,
    meanwhile: impl AsyncFnOnce(),
) {
    let first = Payments::on(store.clone());
    let mut ids = Vec::new();
    for key in 0..20 {
        ids.push(first.leave_open(&format!("abandoned-{key}")).await);
    }
    meanwhile().await;
    let second = Payments::with_worker(store.clone());
    for id in ids {
        second.wait_until_finished(id).await;
    }
    second.drain().await;
    assert_eq!((second.calls(), second.listed().await), (20, vec![]));
    first.pay("abandoned-0").await.assert_replayed(200);
}

#[tokio::test]
async fn an_open_journal_never_expires_and_its_record_lasts_a_week() {
    let server = RedisServer::start();
    let payments = Payments::on(store(&server).await);
    let id = payments.leave_open("k").await;
    let mut open = keys(&server);
    open.sort();
    assert_eq!(open, [(stored(&id), -1), (index(id), -1)]);

    payments.pay("k").await.assert_fresh(200);
    let [(key, millis)] = keys(&server).try_into().expect("the index is gone");
    assert_eq!(key, stored(&id));
    let week = 7 * 24 * 3_600_000;
    assert!((week - 60_000..=week).contains(&millis), "{millis}");
}

#[tokio::test]
async fn a_full_server_rejects_a_new_payment_and_lets_an_open_one_finish() {
    let server = RedisServer::start();
    let payments = Payments::on(store(&server).await);
    let id = payments.leave_open("open").await;
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);

    assert_eq!(payments.pay("new").await.status, 503);
    assert_eq!((payments.calls(), payments.listed().await), (1, vec![id]));
    payments.pay("open").await.assert_fresh(200);
    assert_eq!(payments.listed().await, []);
    let other_replica = Payments::on(store(&server).await);
    other_replica.pay("open").await.assert_replayed(200);
}

#[derive(Serialize, Deserialize)]
struct Charge;

impl Workflow for Charge {
    const NAME: &str = "charge";
    type State = Runs;
    type Response = ();

    async fn run(self, calls: &Runs, steps: &mut Steps) -> Result<(), BoxError> {
        let charge = |_| async { Ok::<_, &str>(calls.add()) };
        steps
            .call("charge", &(), CallSafety::AtMostOnce, charge)
            .await?;
        Ok(())
    }
}

#[idempotent(workflow)]
async fn fill_and_pay(Extension(server): Extension<Arc<RedisServer>>) -> Charge {
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    Charge
}

#[tokio::test]
async fn a_server_that_fills_up_after_the_claim_rejects_the_first_call() {
    let server = Arc::new(RedisServer::start());
    let calls = Runs::default();
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .settings(settings())
        .store(store(&server).await)
        .workflow::<Charge>(calls.clone())
        .build()
        .unwrap();
    let app = Router::new()
        .route("/", post(fill_and_pay))
        .layer(Extension(Arc::clone(&server)))
        .layer(Extension(runtime.clone()));
    assert_eq!(send(&app, keyed("/", "k", "")).await.status, 503);
    runtime.drain(Duration::from_secs(10)).await.unwrap();
    assert_eq!((calls.count(), keys(&server)), (0, vec![]));
}

#[tokio::test]
async fn the_worker_finishes_open_payments_on_a_full_server() {
    let server = RedisServer::start();
    let fill = async || drop(server.cli(&["CONFIG", "SET", "maxmemory", "1"]));
    the_worker_finishes_payments(&store(&server).await, fill).await;
}

#[tokio::test]
async fn a_due_journal_that_is_deleted_by_hand_leaves_the_due_index_and_does_not_run() {
    let (log, _guard) = Log::begin();
    let server = RedisServer::start();
    let store = store(&server).await;
    let first = Payments::on(store.clone());
    let deleted = first.leave_open("deleted").await;
    let kept = first.leave_open("kept").await;
    let due = async || {
        store
            .list_due(WORKFLOW, AgeRange::ALL, ListPosition::START, 10)
            .await
            .unwrap()
    };
    eventually("both are due", async || due().await.len() == 2).await;
    let members = || server.cli(&["ZRANGE", &index(deleted), "[due", "(due!", "BYLEX"]);
    server.cli(&["DEL", &stored(&deleted)]);
    assert!(members().contains(&deleted.to_string()));

    let second = Payments::with_worker(store.clone());
    second.wait_until_finished(kept).await;
    second.drain().await;
    assert_eq!((members(), due().await), (String::new(), vec![]));
    assert_eq!(second.calls(), 1);
    // The worker reports it, because nobody may ever read the list.
    assert!(log.with("evicted or deleted")[0].contains(&deleted.to_string()));
    assert_eq!(server.cli(&["EXISTS", &stored(&deleted)]), "0");
}

#[tokio::test]
async fn a_paused_journal_that_is_deleted_by_hand_leaves_the_index() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let payments = Payments::on(store.clone());
    let id = payments.leave_open("k").await;
    payments.runtime.operator().pause(id).await.unwrap();
    assert_eq!(store.stats().await.unwrap().paused, 1);
    server.cli(&["DEL", &stored(&id)]);
    assert_eq!(payments.listed().await, []);
    assert_eq!(keys(&server), []);
}

#[tokio::test]
async fn the_list_of_paused_journals_reads_only_these_and_drops_a_deleted_one() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let payments = Payments::on(store.clone());
    let mut ids = Vec::new();
    for key in 0..10 {
        ids.push(payments.leave_open(&key.to_string()).await);
    }
    let (kept, deleted) = (ids[8], ids[9]);
    for id in [kept, deleted] {
        payments.runtime.operator().pause(id).await.unwrap();
    }
    drop(payments);
    server.cli(&["DEL", &stored(&deleted)]);
    let paused = async || {
        let page = store.list(JournalList::Paused, ListPosition::START, 100);
        page.await
            .unwrap()
            .into_iter()
            .map(|(id, _)| id)
            .collect::<Vec<_>>()
    };
    assert_eq!(paused().await, [kept]);
    let stats = store.stats().await.unwrap();
    assert_eq!((stats.open, stats.in_doubt, stats.paused), (9, 9, 1));

    server.cli(&["CONFIG", "RESETSTAT"]);
    assert_eq!(paused().await, [kept]);
    let commands = server.cli(&["INFO", "commandstats"]);
    assert!(commands.contains("cmdstat_get:calls=1,"), "{commands}");
}

#[tokio::test]
async fn a_journal_that_is_deleted_by_hand_is_logged_and_leaves_the_index() {
    let (log, _guard) = Log::begin();
    let server = RedisServer::start();
    let store = store(&server).await;
    let payments = Payments::on(store.clone());
    let deleted = payments.leave_open("deleted").await;
    let kept = payments.leave_open("kept").await;
    payments.runtime.operator().resume(deleted).await.unwrap();
    server.cli(&["DEL", &stored(&deleted)]);

    assert_eq!(payments.listed().await, [kept]);
    let stats = store.stats().await.unwrap();
    assert_eq!((stats.open, stats.in_doubt), (1, 1));
    assert_eq!(payments.pay("kept").await.status, 200);
    // If no replica has the workflow, a due time that stayed would be counted as overdue.
    assert_eq!(keys(&server).len(), 1, "no index is left");
    assert_eq!(payments.listed().await, []);
    let [line] = log.with("evicted or deleted").try_into().unwrap();
    assert!(line.contains("ERROR"), "{line}");
    assert!(line.contains(&deleted.to_string()), "{line}");
}

#[tokio::test]
async fn an_unreadable_journal_gives_a_503_and_does_not_hide_other_journals() {
    let server = RedisServer::start();
    let payments = Payments::on(store(&server).await);
    let damaged = payments.leave_open("damaged").await;
    let intact = payments.leave_open("intact").await;
    let key = stored(&damaged);
    let journal = server.cli(&["GET", &key]);
    for (part, changed) in [
        ("IDP1J", "IDP2J"),
        (" in_doubt ", " unheard_of "),
        (r#""format":1"#, r#""format":2"#),
        (r#""steps":["#, ""),
    ] {
        let (log, _guard) = Log::begin();
        let value = journal.replacen(part, changed, 1);
        server.cli(&["SET", &key, &value]);
        assert_eq!(payments.pay("damaged").await.status, 503, "{value}");
        assert_eq!(payments.listed().await, [intact], "{value}");
        assert!(log.with("left out of the list")[0].contains(&damaged.to_string()));
        assert_eq!(server.cli(&["GET", &key]), value);
    }
    assert_eq!(payments.calls(), 2);

    server.cli(&["SET", &key, &journal]);
    assert!(payments.listed().await.contains(&damaged));
    payments.pay("damaged").await.assert_fresh(200);
}

#[tokio::test]
async fn one_script_finds_out_that_no_journal_is_due() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let id = StorageKey::from_bytes([7; 32]);
    let in_2200 = format!("due {WORKFLOW} 007258118400000 {id}");
    server.cli(&["ZADD", &index(id), "0", &in_2200]);

    let due = store
        .list_due(WORKFLOW, AgeRange::ALL, ListPosition::START, 10)
        .await;
    assert_eq!(due.unwrap(), []);
    let commands = server.cli(&["INFO", "commandstats"]);
    assert!(commands.contains("cmdstat_evalsha:calls=1,"), "{commands}");
}

#[tokio::test]
async fn beside_many_journals_one_command_finds_out_that_none_is_due() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let ids: Vec<_> = (0..64).map(|n| StorageKey::from_bytes([n; 32])).collect();
    for id in &ids {
        let in_2200 = format!("due {WORKFLOW} 007258118400000 {id}");
        server.cli(&["ZADD", &index(*id), "0", &in_2200]);
    }
    let due = async |store: &RedisStore| {
        let due = store
            .list_due(WORKFLOW, AgeRange::ALL, ListPosition::START, 10)
            .await;
        due.unwrap().len()
    };
    assert_eq!(due(&store).await, 0);

    server.cli(&["CONFIG", "RESETSTAT"]);
    assert_eq!(due(&store).await, 0);
    let commands = server.cli(&["INFO", "commandstats"]);
    assert!(commands.contains("cmdstat_evalsha:calls=1,"), "{commands}");
    assert!(!commands.contains("cmdstat_exists:"), "{commands}");

    let id = Payments::on(store.clone()).leave_open("k").await;
    let other = self::store(&server).await;
    eventually("the journal is due", async || due(&other).await == 1).await;
    assert_eq!(due(&store).await, 1);

    for emptied in ids.iter().filter(|it| index(**it) != index(id)) {
        server.cli(&["DEL", &index(*emptied)]);
    }
    assert_eq!(due(&store).await, 1);
}

#[tokio::test]
async fn one_script_counts_the_journals_of_all_indexes() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let payments = Payments::on(store.clone());
    for key in 0..10 {
        payments.leave_open(&key.to_string()).await;
    }

    server.cli(&["CONFIG", "RESETSTAT"]);
    let stats = store.stats().await.unwrap();
    assert_eq!((stats.open, stats.in_doubt), (10, 10));
    let commands = server.cli(&["INFO", "commandstats"]);
    assert!(commands.contains("cmdstat_evalsha:calls=1,"), "{commands}");
}

#[tokio::test]
async fn the_overdue_journals_of_all_workflows_are_counted() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let id = Payments::on(store.clone()).leave_open("k").await;
    let now = UNIX_EPOCH.elapsed().unwrap().as_millis();
    for workflow in ["a", "a-b", "open"] {
        for due_for in [20_000, 70_000, 80_000] {
            let member = format!("due {workflow} {:015} {id}", now - due_for);
            server.cli(&["ZADD", &index(id), "0", &member]);
        }
    }
    for damaged in [
        "due",
        "due ",
        "due a",
        "dueling",
        "open",
        "stuck",
        "zebra 1 2",
    ] {
        server.cli(&["ZADD", &index(id), "0", damaged]);
    }

    let stats = store.stats().await.unwrap();
    assert_eq!((stats.open, stats.in_doubt, stats.overdue), (1, 1, 6));
    assert!(stats.oldest_age > Duration::ZERO && stats.stuck_age > Duration::ZERO);
}

#[tokio::test]
async fn a_damaged_member_of_an_index_hides_no_journal() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let first = Payments::on(store.clone());
    let id = first.leave_open("k").await;
    // More than one read of the index returns.
    for number in 0..20 {
        for list in ["open".to_owned(), format!("due {WORKFLOW}")] {
            let member = format!("{list} 000000000000001 damaged-{number}");
            server.cli(&["ZADD", &index(id), "0", &member]);
        }
    }
    assert_eq!(first.listed().await, [id]);
    Payments::with_worker(store).wait_until_finished(id).await;
}

/// Stores a result of 900 KB, and then fails.
#[derive(Serialize, Deserialize)]
struct Report;

impl Workflow for Report {
    const NAME: &str = "report";
    type State = ();
    type Response = ();

    async fn run(self, (): &(), steps: &mut Steps) -> Result<(), BoxError> {
        let fetch = async |_| Ok::<_, BoxError>("x".repeat(900_000));
        steps
            .call("fetch", &(), CallSafety::AtMostOnce, fetch)
            .await?;
        Err("the printer is down".into())
    }
}

#[idempotent(workflow, subject = String::from("alice"))]
async fn report() -> Report {
    Report
}

/// A large reply would hold up the renewals, which use the same connection.
#[tokio::test]
async fn a_list_does_not_transfer_large_results() {
    let server = RedisServer::start();
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .settings(settings().workflows(|workflows| workflows.worker_concurrency(0)))
        .store(store(&server).await)
        .workflow::<Report>(())
        .build()
        .unwrap();
    let app = Router::new()
        .route("/", post(report))
        .layer(Extension(runtime.clone()));
    for key in ["a", "b", "c"] {
        assert_eq!(send(&app, keyed("/", key, "")).await.status, 502);
    }
    runtime.drain(Duration::from_secs(10)).await.unwrap();

    server.cli(&["CONFIG", "RESETSTAT"]);
    let operator = runtime.operator();
    let filter = JournalFilter::new().last_step("fetch");
    let listed = operator.journals(&filter).await.unwrap().journals;
    assert_eq!(
        (listed.len(), operator.journal_stats().await.unwrap().open),
        (3, 3)
    );
    let sent = statistic(&server, "total_net_output_bytes");
    assert!(sent < 20_000, "{sent} bytes");

    let journal = operator.journal(listed[0].id).await.unwrap().unwrap();
    assert!(
        matches!(&journal.steps[0].outcome, StepOutcome::Result(json) if json.len() == 900_002)
    );
}
