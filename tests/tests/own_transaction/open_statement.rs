//! The time between the statement and the end of its transaction, in which the row of the key is
//! locked.

use std::time::Duration;

use idempotent_runtime::{PostgresStore, Settings};
use idempotent_tests::{log::Log, wait::eventually};
use tokio::{select, time::sleep};

use crate::shop::{
    Attempt, Outcome, Paused, SHORT_LEASE, Shop, pause_after_commit, pause_before_commit, runtime,
};

async fn impatient_shop() -> Shop {
    let mut shop = Shop::new().await;
    shop.settings = Settings::default().wait(Duration::from_millis(100));
    shop.with_short_lease()
}

/// Runs `work`, and fails if any statement waits for a lock meanwhile.
async fn without_lock_waits<T>(shop: &Shop, work: impl Future<Output = T>) -> T {
    const WAITING: &str = "SELECT query FROM pg_stat_activity
        WHERE datname = current_database() AND wait_event_type = 'Lock' AND wait_event <> 'extend'";
    let watch = async {
        loop {
            let waiting = sqlx::query_scalar::<_, String>(WAITING).fetch_optional(&shop.pool);
            if let Some(statement) = waiting.await.unwrap() {
                break statement;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    select! {
        result = work => result,
        statement = watch => panic!("this statement waits for a lock:\n{statement}"),
    }
}

#[tokio::test]
async fn a_commit_that_takes_several_leases_delays_no_command_of_the_store() {
    let (log, _guard) = Log::begin();
    let shop = impatient_shop().await;
    let other = shop.good_replica().await;
    let purger = PostgresStore::new(shop.pool.clone(), "orders").await;
    let purger = purger.unwrap();
    let first = Paused::start(&shop, pause_before_commit).await;
    // The rounds begin while the lease is valid, and end long after it.
    let rounds = async {
        for round in 0..4 {
            let duplicate = other.order().await;
            assert_eq!(duplicate.problem(), "urn:idempotency:in-flight");
            let other_key = other.send(&round.to_string(), "tea").await;
            other_key.assert_fresh(201);
            assert_eq!(purger.purge().await.unwrap(), 0);
            sleep(SHORT_LEASE / 2).await;
        }
    };
    without_lock_waits(&shop, rounds).await;
    first.finish().await.assert_fresh(201);
    other.order().await.assert_replayed(201);
    assert_eq!(shop.order_ids().await.len(), 5);
    assert_eq!(log.with("ERROR"), [""; 0]);
}

#[tokio::test]
async fn a_renewal_that_finds_its_own_record_has_not_lost_its_claim() {
    let (log, _guard) = Log::begin();
    let shop = impatient_shop().await;
    let first = Paused::start(&shop, async |attempt: Attempt, pause| {
        let context = attempt.context.clone();
        let record = pause_after_commit(attempt, pause).await?;
        assert!(!context.lease_lost());
        Ok(record)
    });
    let first = first.await;
    sleep(2 * SHORT_LEASE).await;
    first.finish().await.assert_fresh(201);
    assert_eq!(log.with("ERROR"), [""; 0]);
}

#[tokio::test]
async fn a_handler_that_returns_before_its_commit_gets_no_success_and_blocks_nothing() {
    for (succeeds, status) in [(true, 503), (false, 502)] {
        let (log, _guard) = Log::begin();
        let shop = Shop::new().await;
        let (sender, mut transactions) = tokio::sync::mpsc::unbounded_channel();
        let replica = shop.replica(move |attempt| {
            let sender = sender.clone();
            async move {
                let (mut tx, id) = attempt.insert().await?;
                let record = attempt.record(&mut tx, id).await?;
                sender.send(tx).unwrap();
                Outcome::Ok(succeeds.then_some(record).ok_or("the commit is slow")?)
            }
        });
        let replica = replica.await;
        let reply = without_lock_waits(&shop, replica.order()).await;
        reply.assert_fresh(status);
        let advice = log.with("commit before the handler returns");
        assert_eq!(advice.is_empty(), !succeeds);
        transactions.recv().await.unwrap().commit().await.unwrap();
        replica.order().await.assert_replayed(201);
        assert_eq!(shop.order_ids().await, [1]);
    }
}

#[tokio::test]
async fn a_handler_that_hangs_after_its_statement_is_rolled_back_after_the_idle_timeout() {
    let shop = Shop::new().await;
    let store = PostgresStore::new(shop.pool.clone(), "orders").await;
    let store = store.unwrap().try_idle_timeout(Duration::from_millis(500));
    let runtime = runtime(store.unwrap(), Settings::default());
    let first = Paused::start_in(runtime, &shop, pause_before_commit).await;
    eventually("the server has ended the transaction", async || {
        let unlocked = sqlx::query("SELECT FROM idempotency_records FOR UPDATE NOWAIT");
        unlocked.execute(&shop.pool).await.is_ok()
    })
    .await;
    first.finish().await.assert_fresh(502);
    shop.good_replica().await.order().await.assert_fresh(201);
    assert_eq!(shop.order_ids().await, [2]);
}

#[tokio::test]
async fn the_idle_timeout_of_the_application_stays() {
    let shop = Shop::new().await;
    let replica = shop.replica(async |attempt| {
        let (mut tx, id) = attempt.insert().await?;
        let set = sqlx::query("SET LOCAL idle_in_transaction_session_timeout = '7min'");
        set.execute(&mut *tx).await?;
        let record = attempt.record(&mut tx, id).await?;
        let timeout = sqlx::query_scalar::<_, String>("SHOW idle_in_transaction_session_timeout");
        assert_eq!(timeout.fetch_one(&mut *tx).await?, "7min");
        tx.commit().await?;
        Ok(record)
    });
    replica.await.order().await.assert_fresh(201);
}
