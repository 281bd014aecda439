//! The outbox publishes an event if its transaction commits.

use std::{collections::HashMap, thread, time::Duration};

use axum::{Extension, Router, extract::State, http::StatusCode, routing::post};
use futures_util::{StreamExt as _, stream};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, PostgresStore, SqliteStore, Tx, idempotent,
    messages::{Event, FailedEventFilter, Inbox, Message, Outbox, Relay},
    store::SqlStore,
    workflow::{Steps, Workflow},
};
use idempotent_tests::http::{keyed, send};
use serde::{Deserialize, Serialize};
use sqlx::{Connection as _, Postgres, Sqlite};
use tokio::time::{sleep, timeout};

use crate::{
    broker::Broker,
    message_service::{MessageService, TestDatabase, message, order, start},
    on_both,
};

on_both! {
    an_event_is_published_if_its_transaction_commits
    a_savepoint_that_is_rolled_back_takes_its_events_along
    an_event_is_rejected_after_its_transaction_has_ended
    a_message_arrives_as_it_was_sent
    large_headers_and_keys_are_rejected_unless_they_are_stored
    no_event_is_lost_if_it_is_stored_just_before_the_commit
    migrations_of_existing_tables_do_not_wait_for_other_transactions
    several_replicas_can_create_an_outbox_at_once
    a_table_that_lacks_a_column_is_an_error_that_says_what_to_do
}

async fn an_event_is_published_if_its_transaction_commits<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let broker = Broker::new();
    let relay = start(Relay::new(&service.outbox, broker.clone()));
    for commits in [false, true] {
        let mut transaction = service.begin().await;
        DB::write(&mut transaction, "tea").await.unwrap();
        let id = service
            .outbox
            .publish(&mut transaction, &order("tea"))
            .await
            .unwrap();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(broker.sent(), [""; 0]);
        if commits {
            transaction.commit().await.unwrap();
            service.until_left(0).await;
            assert_eq!(broker.messages()[0].id, id);
        } else {
            transaction.rollback().await.unwrap();
        }
    }
    relay.stop().await;
    assert_eq!(broker.sent(), [r#"{"item":"tea"}"#]);
}

async fn a_savepoint_that_is_rolled_back_takes_its_events_along<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let broker = Broker::new();
    let (mut tx, receiver) = Tx::lend(service.begin().await);
    let outbox = &service.outbox;
    outbox
        .publish_message(&mut tx, &message("whole"))
        .await
        .unwrap();
    let mut part = tx.savepoint().await.unwrap();
    outbox
        .publish_message(&mut part, &message("part"))
        .await
        .unwrap();
    part.rollback().await.unwrap();
    drop(tx);
    receiver.take().unwrap().commit().await.unwrap();
    let relay = start(Relay::new(outbox, broker.clone()));
    service.until_left(0).await;
    relay.stop().await;
    assert_eq!(broker.sent(), ["whole"]);
}

async fn a_message_arrives_as_it_was_sent<DB: TestDatabase>(service: MessageService<DB>) {
    let sent = Message::new("ü-1", "order.placed", vec![0, 255, b'"'])
        .header("tenant", "a \"quoted\" one")
        .header("tenant", "")
        .ordered_by("customer-1");
    service.enqueue([sent.clone()]).await;
    let broker = Broker::new();
    let relay = start(Relay::new(&service.outbox, broker.clone()));
    service.until_left(0).await;
    relay.stop().await;
    assert_eq!(broker.messages(), [sent]);

    let mut transaction = service.begin().await;
    let nameless = message("tea").header("", "a");
    let rejected = service
        .outbox
        .publish_message(&mut transaction, &nameless)
        .await
        .unwrap_err();
    assert!(
        rejected.to_string().contains("name of a header"),
        "{rejected}"
    );
}

const ROUNDS: usize = 500;

/// Another task stores the event, while a relay reads the outbox all the time.
async fn no_event_is_lost_if_it_is_stored_just_before_the_commit<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let broker = Broker::new();
    let relay = Relay::new(&service.outbox, broker.clone());
    let relay = start(relay.try_poll_interval(Duration::from_millis(2)).unwrap());
    let inbox = service.inbox().await;
    let rounds = stream::iter(0..ROUNDS).map(async |round| {
        let (outbox, received) = (service.outbox.clone(), message("{}"));
        let handled = inbox.process(&received, async |mut tx| {
            let stored = tokio::spawn(async move {
                outbox
                    .publish_message(&mut tx, &message(round.to_string()))
                    .await
            });
            stored.await.unwrap()
        });
        handled.await.unwrap();
    });
    assert_eq!(rounds.buffer_unordered(8).count().await, ROUNDS);
    service.until_left(0).await;
    relay.stop().await;
    let mut accepted: Vec<usize> = broker
        .accepted()
        .iter()
        .map(|body| body.parse().unwrap())
        .collect();
    accepted.sort_unstable();
    assert!(accepted.into_iter().eq(0..ROUNDS));
}

macro_rules! order_and_event {
    ($(#[$attribute:meta])* $test:ident, $handler:ident, $db:ident, $store:ident, $service:expr) => {
        #[idempotent(transaction)]
        async fn $handler(
            State(outbox): State<Outbox<$db>>,
            mut tx: Tx<$db>,
            item: String,
        ) -> Result<StatusCode, StatusCode> {
            $db::write(&mut tx, &item).await.unwrap();
            outbox.publish(&mut tx, &order(&item)).await.unwrap();
            if item == "no tea" {
                return Err(StatusCode::PAYMENT_REQUIRED);
            }
            Ok(StatusCode::CREATED)
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        $(#[$attribute])*
        async fn $test() {
            let service = $service.await;
            $store::migrate(&service.pool).await.unwrap();
            let store = $store::new(service.pool.clone(), "shop").await.unwrap();
            let runtime = IdempotencyRuntime::builder(Caller::shared());
            let app = Router::new()
                .route("/orders", post($handler))
                .with_state(service.outbox.clone())
                .layer(Extension(runtime.store(store).build().unwrap()));
            for (key, item, status) in [("1", "tea", 201), ("1", "tea", 201), ("2", "no tea", 402)]
            {
                let reply = send(&app, keyed("/orders", key, item)).await;
                assert_eq!(reply.status, status, "{}", reply.text());
            }
            assert_eq!(service.left().await, 1);
            assert_eq!(
                (service.effects("tea").await, service.effects("no tea").await),
                (1, 0)
            );
        }
    };
}
order_and_event!(
    #[cfg(feature = "servers")]
    an_order_and_its_event_are_one_in_postgres,
    place_in_postgres,
    Postgres,
    PostgresStore,
    MessageService::postgres()
);
order_and_event!(
    an_order_and_its_event_are_one_in_sqlite,
    place_in_sqlite,
    Sqlite,
    SqliteStore,
    MessageService::sqlite()
);

/// sqlx silently ends the whole transaction if a savepoint cannot begin.
#[tokio::test]
#[cfg(feature = "servers")]
async fn an_event_is_rejected_outside_of_a_transaction() {
    let service = MessageService::postgres().await;
    let mut transaction = service.begin().await;
    let failed = sqlx::raw_sql("INSERT INTO nowhere VALUES (1)");
    failed.execute(&mut *transaction).await.unwrap_err();
    drop(transaction.begin().await.unwrap_err());
    let mut connection = service.pool.acquire().await.unwrap();
    for connection in [&mut *transaction, &mut *connection] {
        let published = service.outbox.publish(connection, &order("tea")).await;
        assert_has_no_transaction(&published.unwrap_err());
    }
    transaction.commit().await.unwrap();
    assert_eq!(service.left().await, 0);
}

async fn an_event_is_rejected_after_its_transaction_has_ended<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let mut connection = service.pool.acquire().await.unwrap();
    for ending in ["drop", "rollback", "commit"] {
        let transaction = connection.begin().await.unwrap();
        match ending {
            "rollback" => transaction.rollback().await.unwrap(),
            "commit" => transaction.commit().await.unwrap(),
            _ => drop(transaction),
        }
        let published = service.outbox.publish(&mut connection, &order("tea")).await;
        assert_has_no_transaction(&published.unwrap_err());
    }
    assert_eq!(service.left().await, 0);
}

/// SQLite rolls back on a thread of its own. Until then, sqlx reports an open transaction.
#[tokio::test]
async fn an_event_is_rejected_while_sqlite_still_rolls_back_its_dropped_transaction() {
    let service = MessageService::sqlite().await;
    let mut connection = service.pool.acquire().await.unwrap();
    let slowly = || thread::sleep(Duration::from_millis(100));
    connection
        .lock_handle()
        .await
        .unwrap()
        .set_rollback_hook(slowly);

    drop(connection.begin().await.unwrap());
    let published = service.outbox.publish(&mut connection, &order("tea")).await;
    assert_has_no_transaction(&published.unwrap_err());

    drop(connection.begin().await.unwrap());
    let sent = service
        .outbox
        .publish_message(&mut connection, &message("tea"))
        .await;
    assert_has_no_transaction(&sent.unwrap_err());
    assert_eq!(service.left().await, 0);
}

#[tokio::test]
async fn an_event_is_rejected_after_sqlite_has_rolled_back_its_tx() {
    let service = MessageService::sqlite().await;
    let (inbox, received) = (service.inbox().await, message("{}"));
    let handled = inbox.process(&received, async |mut tx| {
        let abort = "INSERT OR ROLLBACK INTO effects VALUES (NULL)";
        Sqlite::run(&mut tx, abort).await.unwrap_err();
        service.outbox.publish(&mut tx, &order("tea")).await
    });
    handled.await.unwrap_err();
    assert_eq!(service.left().await, 0);
}

#[tokio::test]
async fn an_event_is_rejected_after_sqlite_has_rolled_back_an_own_transaction() {
    let service = MessageService::sqlite().await;
    let mut transaction = service.begin().await;
    let abort = "INSERT OR ROLLBACK INTO effects VALUES (NULL)";
    Sqlite::run(&mut transaction, abort).await.unwrap_err();
    let published = service
        .outbox
        .publish(&mut transaction, &order("tea"))
        .await;
    assert_has_no_transaction(&published.unwrap_err());
    transaction.commit().await.unwrap_err();
    assert_eq!(service.left().await, 0);
}

#[tokio::test]
async fn an_event_that_is_no_json_is_an_encoding_error() {
    #[derive(Serialize)]
    struct Moved(HashMap<(u8, u8), u8>);
    impl Event for Moved {
        const TYPE: &'static str = "piece.moved";
    }
    let service = MessageService::sqlite().await;
    let mut transaction = service.begin().await;
    let event = Moved(HashMap::from([((1, 2), 3)]));
    let published = service.outbox.publish(&mut transaction, &event).await;
    assert!(
        matches!(published, Err(sqlx::Error::Encode(_))),
        "{published:?}"
    );
}

#[tokio::test]
async fn handlers_change_role_has_no_effect_on_sqlite() {
    let mut service = MessageService::sqlite().await;
    service.outbox = service.outbox.handlers_change_role();
    service.enqueue([message("tea")]).await;
    assert_eq!(service.left().await, 1);
}

#[tokio::test]
async fn a_dead_letter_can_be_retried_for_six_days_or_for_max_retry_age() {
    const DIED_SIX_DAYS_AGO: &str = "UPDATE outbox_messages SET dead_at = enqueued_at,
        enqueued_at = enqueued_at - 3600000 * iif(id = 1, 6 * 24 - 1, 6 * 24 + 1)";
    let mut service = MessageService::sqlite().await;
    service.enqueue(["younger", "older"].map(message)).await;
    service.run(DIED_SIX_DAYS_AGO).await;
    let dead = service
        .outbox
        .failed_events(&FailedEventFilter::new())
        .await
        .unwrap();
    let ids: Vec<_> = dead.events.iter().map(|event| event.id).collect();
    assert_eq!(service.outbox.retry(&ids).await.unwrap(), ids[..1]);

    service.outbox = service.outbox.max_retry_age(Duration::from_hours(7 * 24));
    let clone = service.outbox.clone();
    assert_eq!(clone.retry(&ids[1..]).await.unwrap(), ids[1..]);
}

#[tokio::test]
async fn the_debug_output_of_a_statement_shows_no_message() {
    let service = MessageService::sqlite().await;
    let statement = service
        .outbox
        .statement(&message("tea").ordered_by("secret"));
    let output = format!("{:?}", statement.unwrap());
    assert!(!output.contains("secret"), "{output}");
}

fn assert_has_no_transaction(error: &sqlx::Error) {
    assert!(matches!(error, sqlx::Error::InvalidArgument(_)), "{error}");
    assert!(error.to_string().contains("in a transaction"), "{error}");
}

const WRITE: &str = "UPDATE inbox_messages SET consumer = consumer; UPDATE outbox_messages SET namespace = namespace; UPDATE idempotency_records SET namespace = namespace";

/// For example, a long transaction has written to the tables.
async fn migrations_of_existing_tables_do_not_wait_for_other_transactions<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    SqlStore::migrate(&service.pool).await.unwrap();
    let mut order = service.begin().await;
    DB::run(&mut order, WRITE).await.unwrap();
    let migrated = timeout(Duration::from_secs(10), async {
        Outbox::migrate(&service.pool).await.unwrap();
        Inbox::migrate(&service.pool).await.unwrap();
        SqlStore::migrate(&service.pool).await.unwrap();
    });
    migrated.await.unwrap();
    order.rollback().await.unwrap();
}

async fn several_replicas_can_create_an_outbox_at_once<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    service.run("DROP TABLE outbox_messages").await;
    let migrate = || Outbox::migrate(&service.pool);
    let (one, two, three) = tokio::join!(migrate(), migrate(), migrate());
    one.and(two).and(three).unwrap();
    Outbox::new(service.pool.clone(), "tests").await.unwrap();
}

async fn a_table_that_lacks_a_column_is_an_error_that_says_what_to_do<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let pool = &service.pool;
    SqlStore::migrate(pool).await.unwrap();
    service
        .run("ALTER TABLE outbox_messages DROP COLUMN waiting_since")
        .await;
    service
        .run("ALTER TABLE idempotency_records DROP COLUMN replaced_token")
        .await;
    let outbox = Outbox::new(pool.clone(), "tests").await.unwrap_err();
    let store = SqlStore::new(pool.clone(), "tests").await.unwrap_err();
    for (error, table, column) in [
        (outbox, "outbox_messages", "waiting_since"),
        (store, "idempotency_records", "replaced_token"),
    ] {
        for part in [table, column, "migration files"] {
            assert!(format!("{error:#}").contains(part), "{error:#}");
        }
    }
}

async fn large_headers_and_keys_are_rejected_unless_they_are_stored<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let text = |bytes| "x".repeat(bytes);
    let mut transaction = service.begin().await;
    for (message, cure) in [
        (message("tea").header("a", text(1 << 20)), "move the data"),
        (message("tea").ordered_by(text(2049)), "use an id"),
    ] {
        let published = service.outbox.publish_message(&mut transaction, &message);
        assert!(published.await.unwrap_err().to_string().contains(cure));
        assert!(service.outbox.statement(&message).is_err());
    }
    transaction.commit().await.unwrap();

    // An earlier version has accepted a longer key.
    service
        .enqueue([message("tea").ordered_by(text(2048))])
        .await;
    service
        .run("UPDATE outbox_messages SET ordering_key = ordering_key || 'x'")
        .await;
    let broker = Broker::new();
    let relay = start(Relay::new(&service.outbox, broker.clone()));
    service.until_left(0).await;
    relay.stop().await;
    assert_eq!(broker.accepted(), ["tea"]);
}

#[derive(Serialize, Deserialize)]
struct Announce;

impl Workflow for Announce {
    const NAME: &str = "announce";
    type State = Outbox<Sqlite>;
    type Response = ();

    async fn run(self, outbox: &Outbox<Sqlite>, steps: &mut Steps) -> Result<(), BoxError> {
        let message = message("tea").ordered_by("x".repeat(2049));
        let publish = async |tx: &mut Tx<Sqlite>| outbox.publish_message(tx, &message).await;
        Ok(steps.transaction("publish", &(), publish).await?)
    }
}

#[tokio::test]
async fn the_limit_of_ordering_keys_does_not_strand_a_workflow() {
    #[idempotent(workflow)]
    async fn announce() -> Announce {
        Announce
    }

    let service = MessageService::sqlite().await;
    SqliteStore::migrate(&service.pool).await.unwrap();
    let store = SqliteStore::new(service.pool.clone(), "tests").await;
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .store(store.unwrap())
        .workflow::<Announce>(service.outbox.clone());
    let app = Router::new()
        .route("/", post(announce))
        .layer(Extension(runtime.build().unwrap()));
    send(&app, keyed("/", "k", "")).await.assert_fresh(200);
    service.until_left(1).await;
}
