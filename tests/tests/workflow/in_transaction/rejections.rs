//! A workflow that cannot start rolls its transaction back, and the log names the cure.

use idempotent_runtime::{
    MemoryStore,
    messages::{Inbox, Message},
    store::SqlStore,
};
use idempotent_tests::{database::Backend, databases, log::Log};

use super::service::{Database, WITH_AND_WITHOUT_KEY, place};

databases! {
    an_unregistered_or_unstorable_workflow_rolls_everything_back,
    a_step_names_the_workflow_that_is_not_registered,
    a_store_that_only_transactions_use_gets_no_journal,
    a_consumer_cannot_start_a_workflow_in_its_transaction,
}

async fn assert_nothing_is_stored<DB: Backend>(shop: &Database<DB>) {
    let rows = "SELECT item FROM orders UNION ALL SELECT namespace FROM idempotency_records";
    assert_eq!(shop.strings(rows).await, [""; 0]);
}

async fn an_unregistered_or_unstorable_workflow_rolls_everything_back<DB: Backend>(
    shop: Database<DB>,
) {
    for (script, cure) in [
        ("unregistered", "service::Forgotten>(state)` to the builder"),
        ("large", "make the input smaller, or raise the setting"),
    ] {
        let (log, _guard) = Log::begin();
        for key in WITH_AND_WITHOUT_KEY {
            let reply = shop.order(key, script).await;
            assert_eq!(reply.problem(), "urn:idempotency:transaction-failed");
        }
        assert_eq!(log.with(cure).len(), 2, "{:?}", log.with("ERROR"));
        assert_nothing_is_stored(&shop).await;
    }
}

async fn a_step_names_the_workflow_that_is_not_registered<DB: Backend>(shop: Database<DB>) {
    let (log, _guard) = Log::begin();
    let reply = shop.send("/pay", Some("k"), "unregistered").await;
    assert_eq!(reply.problem(), "urn:idempotency:misconfigured");
    assert_ne!(log.with("the workflow `forgotten` cannot start"), [""; 0]);
    assert_eq!(shop.strings("SELECT item FROM orders").await, [""; 0]);
    assert_eq!(shop.open_workflows().await, 1);
}

async fn a_store_that_only_transactions_use_gets_no_journal<DB: Backend>(shop: Database<DB>) {
    for is_main_store_sql in [false, true] {
        let transactions = SqlStore::new(shop.pool.clone(), "other").await.unwrap();
        let replica = shop.replica(|builder| match builder.transactions(transactions) {
            builder if is_main_store_sql => builder,
            builder => builder.store(MemoryStore::new()),
        });
        let replica = replica.await;
        let (log, _guard) = Log::begin();
        for key in WITH_AND_WITHOUT_KEY {
            replica.order(key, "").await.assert_fresh(500);
        }
        let cure = "pass that store to `RuntimeBuilder::store` instead";
        assert_eq!(log.with(cure).len(), 2);
        assert_nothing_is_stored(&shop).await;
    }
}

async fn a_consumer_cannot_start_a_workflow_in_its_transaction<DB: Backend>(shop: Database<DB>) {
    Inbox::migrate(&shop.pool).await.unwrap();
    let inbox = Inbox::new(shop.pool.clone(), "shop").await.unwrap();
    let handler = async |mut tx| place::<DB>(&mut tx, &shop.provider, "").await;
    let message = Message::new("1", "order.placed", "{}");
    let failure = inbox.process(&message, handler).await.unwrap_err();
    let cure = "In a consumer, publish an event";
    assert!(failure.to_string().contains(cure), "{failure}");
    assert_nothing_is_stored(&shop).await;
}
