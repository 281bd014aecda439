//! Each committed order has exactly one workflow, and no other order has one.

use futures_util::future::{join, join_all};
use idempotent_runtime::{Subject, Tx, operator::OperatorHandle, rpc::RpcError};
use idempotent_tests::{database::Backend, databases, http::until, provider::Plan, store::HOUR};

use super::service::{Database, SendReceipt, WITH_AND_WITHOUT_KEY, place, without_worker};

databases! {
    also encrypted:
    the_local_worker_begins_the_workflow_at_once,
    a_payment_is_answered_while_its_receipt_fails,
    the_returned_id_finds_the_workflow,
}

databases! {
    only_a_commit_starts_a_workflow,
    duplicates_on_two_replicas_start_one_workflow,
    a_commit_during_a_drain_leaves_the_workflow_to_another_replica,
    a_slow_hook_does_not_delay_the_worker,
    an_rpc_starts_a_workflow_only_with_its_commit,
    a_step_that_rolls_back_starts_nothing,
    ten_thousand_workflows_start_in_one_transaction,
}

async fn the_local_worker_begins_the_workflow_at_once<DB: Backend>(shop: Database<DB>) {
    for (key, mails) in WITH_AND_WITHOUT_KEY.into_iter().zip([1, 2]) {
        shop.order(key, "").await.assert_fresh(201);
        until(|| shop.provider.calls("mail") == mails).await;
    }
    shop.order(Some("k"), "").await.assert_replayed(201);
    assert_eq!(shop.orders_and_mails().await, (2, 2));
    // The two receipts have the same input, but a provider must not take one for a repeat.
    assert_eq!(shop.provider.all_effects(), "mail 5, mail 5");
}

async fn only_a_commit_starts_a_workflow<DB: Backend>(shop: Database<DB>) {
    let mut orders = 0;
    for (number, (script, status, commits)) in [
        ("error", 500, false),
        ("panic", 500, false),
        ("402", 402, false),
        ("201 release", 201, false),
        ("402 store", 402, true),
        ("502 unknown", 502, true),
        ("failed savepoint", 201, true),
        ("open savepoint", 500, false),
        // The deferred constraint fails only at the commit, after the journal was written.
        ("INSERT INTO children VALUES (7)", 500, false),
        ("ROLLBACK", 500, false),
        ("ROLLBACK; BEGIN", 500, false),
    ]
    .into_iter()
    .enumerate()
    {
        for key in [Some(&*format!("k{number}")), None] {
            let reply = shop.order(key, script).await;
            orders += usize::from(commits);
            assert_eq!(reply.status, status, "{script}, {key:?}");
            let counts = shop.orders_and_mails().await;
            assert_eq!(counts, (orders, orders), "{script}, {key:?}");
        }
    }
}

async fn duplicates_on_two_replicas_start_one_workflow<DB: Backend>(shop: Database<DB>) {
    let other = shop.replica(|builder| builder).await;
    let duplicates = [&shop, &other, &shop, &other].map(async |replica| {
        loop {
            let reply = replica.order(Some("k"), "").await;
            if !reply.headers.contains_key("retry-after") {
                assert_eq!(reply.status, 201);
                return;
            }
        }
    });
    join_all(duplicates).await;
    assert_eq!(shop.orders_and_mails().await, (1, 1));
}

async fn a_commit_during_a_drain_leaves_the_workflow_to_another_replica<DB: Backend>(
    shop: Database<DB>,
) {
    shop.provider.next("handler", Plan::WaitAtGate);
    let drain = async {
        until(|| shop.provider.calls("handler") == 1).await;
        // The drain has begun when the gate opens.
        let open_gate = async { shop.provider.open_gate() };
        join(shop.runtime.drain(HOUR), open_gate).await.0.unwrap();
    };
    let (reply, ()) = join(shop.order(Some("k"), "wait"), drain).await;
    reply.assert_fresh(201);
    assert_eq!(shop.provider.calls("mail"), 0);

    let next = shop.replica(|builder| builder).await;
    until(|| shop.provider.calls("mail") == 1).await;
    assert_eq!(next.orders_and_mails().await, (1, 1));
}

async fn a_slow_hook_does_not_delay_the_worker<DB: Backend>(shop: Database<DB>) {
    // This order shows that the only poll of the worker is over.
    shop.order(None, "").await.assert_fresh(201);
    until(|| shop.provider.calls("mail") == 1).await;
    shop.order(Some("k"), "slow hook").await.assert_fresh(201);
    until(|| shop.provider.calls("mail") == 2).await;
}

async fn an_rpc_starts_a_workflow_only_with_its_commit<DB: Backend>(shop: Database<DB>) {
    let ann = Subject::new("ann");
    let call = |key, script: &'static str| {
        let provider = shop.provider.clone();
        let work = async move |script, mut tx: Tx<DB>| place(&mut tx, &provider, script).await;
        (shop.runtime).handle_rpc_in_transaction("Order", &ann, key, script, work)
    };
    assert!(matches!(call("a", "error").await, Err(RpcError::Failed(_))));
    assert_eq!(shop.orders_and_mails().await, (0, 0));
    for _ in 0..2 {
        call("b", "").await.unwrap();
    }
    until(|| shop.provider.calls("mail") == 1).await;
    assert_eq!(shop.orders_and_mails().await, (1, 1));
}

async fn a_payment_is_answered_while_its_receipt_fails<DB: Backend>(shop: Database<DB>) {
    shop.provider.next("mail", Plan::RefuseConnection);
    shop.send("/pay", Some("k"), "").await.assert_fresh(201);
    until(|| shop.provider.calls("mail") == 1).await;
    shop.send("/pay", Some("k"), "").await.assert_replayed(201);
    assert_eq!(shop.orders_and_mails().await, (1, 2));
    assert_eq!(shop.provider.all_effects(), "charge 5, mail 5");
}

async fn a_step_that_rolls_back_starts_nothing<DB: Backend>(shop: Database<DB>) {
    let front = shop.replica(without_worker).await;
    shop.runtime.drain(HOUR).await.unwrap();
    let scripts = ["error", "ROLLBACK", "INSERT INTO children VALUES (7)"];
    for (key, script) in ["a", "b", "c"].into_iter().zip(scripts) {
        let reply = front.send("/pay", Some(key), script).await;
        assert!(reply.status.is_server_error(), "{script}");
    }
    assert_eq!(front.strings("SELECT item FROM orders").await, [""; 0]);
    // Only the payments are open.
    assert_eq!(front.open_workflows().await, 3);
}

async fn the_returned_id_finds_the_workflow<DB: Backend>(shop: Database<DB>) {
    shop.provider.next("mail", Plan::Hang);
    let work = async |(), mut tx: Tx<DB>| {
        let item = "tea".to_owned();
        Ok::<_, ()>(tx.start(SendReceipt { item }))
    };
    let ann = Subject::new("ann");
    let started = (shop.runtime).handle_rpc_in_transaction("Order", &ann, "k", (), work);
    let id = started.await.unwrap();
    let key = OperatorHandle::id_of_workflow(&id).unwrap();
    let journal = shop.runtime.operator().journal(key).await.unwrap().unwrap();
    assert_eq!(journal.label.start_id, Some(id));
}

/// Their journals need more than one statement.
async fn ten_thousand_workflows_start_in_one_transaction<DB: Backend>(shop: Database<DB>) {
    let front = shop.replica(without_worker).await;
    shop.runtime.drain(HOUR).await.unwrap();
    front.order(Some("k"), "9999").await.assert_fresh(201);
    assert_eq!(front.open_workflows().await, 10_000);
}
