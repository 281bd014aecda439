//! The lookup of a request whose key is in a transaction, or in one of two stores.

use std::sync::Arc;

use axum::{Extension, Router, extract::State, routing::post};
use idempotent_runtime::{
    BoxError, PostgresStore, SqliteStore, Subject, Tx, idempotent,
    operator::KeyState,
    workflow::{Steps, Workflow},
};
use idempotent_tests::{
    by_key::ByKey as _,
    http::{Reply, keyed, send},
    log::Log,
    postgres::PostgresDatabase,
    redis::{RedisServer, assuming_durable},
    service::Service,
    sqlite::SqliteFile,
    stored_form::StoredForm,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sqlx::{Postgres, Sqlite};
use tokio::{sync::Barrier, task::JoinHandle};

use crate::site::{Site, assert_shows, json_of};

const FORMS: [StoredForm; 2] = [StoredForm::Plaintext, StoredForm::Ciphertext];
const LOOKUP: &str = "caller=alice&route=POST+/&key=k";

/// The handler meets the test here twice: when it has begun, and before it ends.
type Gate = Arc<Barrier>;

#[idempotent(transaction, subject = String::from("alice"))]
async fn on_postgres(State(gate): State<Gate>, _tx: Tx<Postgres>) {
    gate.wait().await;
    gate.wait().await;
}

#[idempotent(transaction, subject = String::from("alice"))]
async fn on_sqlite(State(gate): State<Gate>, _tx: Tx<Sqlite>) {
    gate.wait().await;
    gate.wait().await;
}

struct Running {
    gate: Gate,
    reply: JoinHandle<Reply>,
}

impl Running {
    async fn begin(site: &Site, routes: Router<Gate>) -> Self {
        let gate = Arc::new(Barrier::new(2));
        let app = routes.with_state(Arc::clone(&gate));
        let app = app.layer(Extension(site.runtime.clone()));
        let reply = tokio::spawn(async move { send(&app, keyed("/", "k", "")).await });
        gate.wait().await;
        Self { gate, reply }
    }

    async fn assert_running_until_its_commit(self, site: &Site) {
        assert_eq!(json_of(&look_up(site, "k").await)["state"], "running");
        let page = site.submit("lookup", LOOKUP).await;
        assert_shows(&page, 200, &["Running", "can still take effect"]);
        let alice = Subject::new("alice");
        let forgotten = site.runtime.forget_key(Some(&alice), "POST /", "k").await;
        assert_eq!(forgotten.unwrap(), Some(KeyState::Running));
        assert_eq!(look_up(site, "other").await.status, 404);

        self.gate.wait().await;
        self.reply.await.unwrap().assert_fresh(200);
        assert_eq!(json_of(&look_up(site, "k").await)["state"], "finished");
    }
}

async fn look_up(site: &Site, key: &str) -> Reply {
    let lookup = json!({ "caller": "alice", "route": "POST /", "key": key });
    site.post("api/lookup", lookup).await
}

/// The pool has one connection, which the handler takes.
async fn postgres_store(database: &PostgresDatabase, namespace: &str) -> PostgresStore {
    let pool = database.pool(1);
    PostgresStore::migrate(&pool).await.unwrap();
    PostgresStore::new(pool, namespace).await.unwrap()
}

#[tokio::test]
async fn every_replica_sees_a_running_transaction_on_postgres() {
    for form in FORMS {
        let (database, other_database) =
            (PostgresDatabase::new().await, PostgresDatabase::new().await);
        let site = |store| Site::from(Service::on([store]).with_form(form));
        let store = postgres_store(&database, "tests").await;
        let (front, replica) = (site(store.clone()), site(store));
        let strangers = [
            site(postgres_store(&database, "other").await),
            site(postgres_store(&other_database, "tests").await),
        ];
        let running = Running::begin(&front, Router::new().route("/", post(on_postgres))).await;
        for stranger in &strangers {
            assert_eq!(look_up(stranger, "k").await.status, 404);
        }
        running.assert_running_until_its_commit(&replica).await;
    }
}

#[tokio::test]
async fn its_own_replica_sees_a_running_transaction_on_sqlite() {
    for form in FORMS {
        let file = SqliteFile::new();
        SqliteStore::migrate(&file.pool()).await.unwrap();
        let store = SqliteStore::new(file.pool(), "tests").await.unwrap();
        let site = Site::from(Service::on([store]).with_form(form));
        let running = Running::begin(&site, Router::new().route("/", post(on_sqlite))).await;
        running.assert_running_until_its_commit(&site).await;
    }
}

#[tokio::test]
async fn while_one_store_is_down_a_hit_has_a_note_and_a_miss_is_an_error() {
    for form in FORMS {
        let (mut server, database) = (RedisServer::start(), PostgresDatabase::new().await);
        let redis = assuming_durable().connect(&server.url(), "tests").await;
        let service = Service::on([redis.unwrap()]).with_form(form);
        let store = postgres_store(&database, "tests").await;
        let [front, site] = [(); 2].map(|()| {
            Site::with(service.clone(), |builder| {
                builder.transactions(store.clone())
            })
        });
        let running = Running::begin(&front, Router::new().route("/", post(on_postgres))).await;
        running.assert_running_until_its_commit(&site).await;
        assert!(json_of(&look_up(&site, "k").await)["note"].is_null());

        assert_shows(&site.get("overview").await, 200, &["Main store <strong>"]);

        server.kill();
        let hit = json_of(&look_up(&site, "k").await);
        assert_eq!(hit["state"], "finished");
        assert!(hit["note"].is_string());
        let id = hit["id"].as_str().unwrap();
        let shown = ["Finished", "Only one of the stores"];
        assert_shows(&site.submit("lookup", LOOKUP).await, 200, &shown);
        assert_shows(&site.get(&format!("request?id={id}")).await, 200, &shown);
        assert_eq!(look_up(&site, "other").await.status, 503);
        let job = site.post("api/lookup", json!({ "once": "report" })).await;
        assert_eq!(job.status, 503);
        // The other store may have a record too, so the key would not be free.
        site.runtime
            .operator()
            .forget(id.parse().unwrap())
            .await
            .unwrap_err();
    }
}

#[tokio::test]
async fn the_advice_to_change_the_main_store_leads_to_the_rules_for_a_move() {
    #[derive(Serialize, Deserialize)]
    struct Order;

    impl Workflow for Order {
        const NAME: &str = "order";
        type State = ();
        type Response = ();

        async fn run(self, (): &(), steps: &mut Steps) -> Result<(), BoxError> {
            let insert = async |_: &mut Tx<Postgres>| Ok::<_, BoxError>(());
            Ok(steps.transaction("insert", &(), insert).await?)
        }
    }

    #[idempotent(workflow, subject = String::from("alice"))]
    async fn order() -> Order {
        Order
    }

    let (log, _guard) = Log::begin();
    let database = PostgresDatabase::new().await;
    let store = postgres_store(&database, "tests").await;
    let site = Site::with(Service::default(), |builder| {
        builder.transactions(store).workflow::<Order>(())
    });
    let app = Router::new().route("/", post(order));
    let reply = send(&app.layer(Extension(site.runtime)), keyed("/", "k", "")).await;
    assert_eq!(reply.status, 500);
    let lines = log.with("moving to another store in `guide::upgrades`");
    assert!(lines[0].contains("run again"), "{lines:?}");
}
