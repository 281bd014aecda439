//! An outage of the broker or of the database, and a clock that is set back.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::future::join;
use idempotent_runtime::messages::{Failure, Inbox, Outbox, Relay};
use idempotent_tests::{
    http::until,
    log::Log,
    postgres::{PostgresServer, proxied},
    proxy::{NewConnections, Proxy},
    wait::eventually,
};
use sqlx::{PgPool, Postgres, postgres::PgPoolOptions};
use tokio::{
    task::block_in_place,
    time::{Instant, sleep},
};

use crate::{
    broker::Broker,
    message_service::{MessageService, TestDatabase, message, numbered, start},
    on_both,
};

on_both! {
    an_outage_of_the_broker_is_no_failure_of_a_message
    after_the_clock_was_set_back_events_are_published_at_once
    a_running_relay_notices_that_the_clock_was_set_back
    a_lease_counts_while_the_clock_is_right
}

fn down_until(is_back: &Arc<AtomicBool>) -> Broker {
    let is_back = Arc::clone(is_back);
    Broker::answering(move |_| {
        if !is_back.load(Ordering::Relaxed) {
            return Err(Failure::outage("connection refused"));
        }
        Ok(())
    })
}

async fn an_outage_of_the_broker_is_no_failure_of_a_message<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let is_back = Arc::default();
    let broker = down_until(&is_back);
    service.enqueue(numbered(100)).await;
    let relay = start(
        Relay::new(&service.outbox, broker.clone())
            .try_batch_size(10)
            .unwrap(),
    );
    until(|| broker.sent().len() > 10).await;
    // Without a backoff, the relay would send many messages in this time.
    sleep(Duration::from_secs(3)).await;
    let failed = "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND failures > 0";
    assert_eq!(service.messages(failed).await, 0);
    is_back.store(true, Ordering::Relaxed);
    service.until_left(0).await;
    relay.stop().await;
    assert_eq!(broker.accepted().len(), 100);
    // After two batches, the relay tries only one message at a time.
    let sent = broker.sent().len();
    assert!((111..=135).contains(&sent), "{sent}");
}

/// The log has one line for the whole outage, and one for its end.
#[tokio::test]
async fn an_outage_is_logged_once() {
    let (log, _guard) = Log::begin();
    let service = MessageService::sqlite().await;
    service.enqueue(numbered(20)).await;
    let is_back = Arc::default();
    let broker = down_until(&is_back);
    let relay = start(
        Relay::new(&service.outbox, broker.clone())
            .try_batch_size(5)
            .unwrap(),
    );
    // After its batches, the relay has tried at least two single messages.
    until(|| broker.sent().len() % 5 >= 2).await;
    is_back.store(true, Ordering::Relaxed);
    service.until_left(0).await;
    relay.stop().await;
    let logged = log.with("the relay");
    let is_shown = |line: &&String| !line.starts_with("DEBUG") && !line.starts_with("TRACE");
    let logged: Vec<_> = logged.iter().filter(is_shown).collect();
    assert_eq!(logged.len(), 2, "{logged:#?}");
    assert!(logged[0].starts_with("WARN") && logged[0].contains("connection refused"));
    assert!(logged[1].starts_with("INFO"), "{logged:#?}");
}

/// After the first outage, the broker rejects the only message, so it has stored nothing before the
/// second outage.
#[tokio::test]
async fn each_outage_is_logged() {
    let (log, _guard) = Log::begin();
    let service = MessageService::sqlite().await;
    let attempts = AtomicU32::new(0);
    let broker = Broker::answering(move |message| {
        Err(
            match (&message.body[..], attempts.fetch_add(1, Ordering::Relaxed)) {
                (b"large", 0) => Failure::outage("the first outage"),
                (b"large", _) => Failure::permanent("too large"),
                _ => Failure::outage("the second outage"),
            },
        )
    });
    service.enqueue([message("large")]).await;
    let relay = start(Relay::new(&service.outbox, broker));
    let dead = "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND dead_at IS NOT NULL";
    service.until(dead, 1).await;
    service.enqueue([message("tea")]).await;
    eventually("the outage is logged", async || {
        !log.with("the second outage").is_empty()
    })
    .await;
    relay.stop().await;
}

/// The broker works, but the outbox is in a database that is down, while no message waits.
#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_outage_of_the_database_and_its_end_are_logged() {
    let (log, _guard) = Log::begin();
    let mut server = PostgresServer::start();
    let relay = start(Relay::new(
        &MessageService::at(server.url()).await.outbox,
        Broker::new(),
    ));
    for outages in 1..=2 {
        server.kill();
        eventually("the outage is logged", async || {
            log.with("cannot publish").len() == outages
        })
        .await;
        server.restart();
        eventually("its end is logged", async || {
            log.with("has ended").len() == outages
        })
        .await;
    }
    relay.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn no_message_is_published_twice_because_the_database_was_down() {
    let mut server = PostgresServer::start();
    let service = MessageService::at(server.url()).await;
    let broker = Broker::new().slow(Duration::from_millis(500));
    service.enqueue([message("in work")]).await;
    let relay = start(Relay::new(&service.outbox, broker.clone()));
    until(|| !broker.sent().is_empty()).await;
    // The relay cannot delete the published message any more.
    server.kill();
    until(|| !broker.accepted().is_empty()).await;
    sleep(Duration::from_secs(2)).await;
    block_in_place(|| server.restart());
    service.until_left(0).await;
    service.enqueue([message("later")]).await;
    service.until_left(0).await;
    relay.stop().await;
    assert_eq!(broker.sent(), ["in work", "later"]);
}

/// DNS may be down. A connection that the library closes during the pause cannot be replaced.
#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_inbox_and_the_relay_survive_a_pause_while_new_connections_fail() {
    let service = MessageService::postgres().await;
    let [(inbox_proxy, inbox_pool), (relay_proxy, relay_pool)] =
        [(); 2].map(|()| proxied(&service.url, 10));
    let inbox = Inbox::new(inbox_pool.clone(), "billing").await.unwrap();
    let outbox = Outbox::new(relay_pool.clone(), "tests").await.unwrap();
    let is_idle = |pool: &PgPool| pool.num_idle() == pool.size() as usize;
    until(|| is_idle(&inbox_pool) && is_idle(&relay_pool)).await;
    let proxies = [inbox_proxy, relay_proxy];
    for proxy in &proxies {
        proxy.set_new_connections(NewConnections::Closed);
        proxy.stall();
    }

    let broker = Broker::new();
    service.enqueue([message("milk")]).await;
    let relay = start(Relay::new(&outbox, broker.clone()));
    let tea = message("tea");
    let is_handled = async || {
        let handled = inbox.process(&tea, async |mut tx| Postgres::write(&mut tx, "tea").await);
        handled.await.is_ok()
    };
    let end_pause = async {
        sleep(Duration::from_secs(2)).await;
        proxies.iter().for_each(Proxy::pass);
    };
    join(eventually("the event is handled", is_handled), end_pause).await;
    service.until_left(0).await;
    relay.stop().await;
    assert_eq!(service.effects("tea").await, 1);
    assert_eq!(broker.accepted(), ["milk"]);
}

/// After a failover, the connections of the pool lead to a server that is a replica now.
#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_relay_replaces_connections_to_a_read_only_server() {
    let service = MessageService::postgres().await;
    let pool = PgPoolOptions::new().max_connections(2);
    let pool = pool.connect(&service.url).await.unwrap();
    let outbox = Outbox::new(pool.clone(), "tests").await.unwrap();
    let all = [pool.acquire().await.unwrap(), pool.acquire().await.unwrap()];
    for mut one in all {
        let demote = sqlx::raw_sql("SET default_transaction_read_only = on");
        demote.execute(&mut *one).await.unwrap();
    }
    let relay = start(Relay::new(&outbox, Broker::new()));
    service.enqueue([message("tea")]).await;
    service.until_left(0).await;
    relay.stop().await;
}

/// The backoff after a failed statement grows to 10 s, which is longer than this lease.
#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_row_that_cannot_be_leased_delays_no_renewal() {
    let service = MessageService::postgres().await;
    let broker = Broker::new().slow(Duration::from_mins(10));
    service.enqueue([message("in work")]).await;
    let relay = Relay::new(&service.outbox, broker.clone()).try_lease(Duration::from_secs(2));
    let relay = start(relay.unwrap());
    until(|| broker.sent().len() == 1).await;
    service
        .run("ALTER TABLE outbox_messages ADD CHECK (body <> 'bad' OR leased_by IS NULL)")
        .await;
    service.enqueue([message("bad")]).await;
    let expired = "SELECT count(*) FROM outbox_messages
        WHERE event_type = $1 AND leased_by IS NOT NULL AND due_at <= clock_timestamp()";
    for _ in 0..80 {
        sleep(Duration::from_millis(100)).await;
        assert_eq!(service.messages(expired).await, 0);
    }
    relay.abort().await;
}

/// Some events are new, some have failed, and a dead relay was publishing others.
async fn after_the_clock_was_set_back_events_are_published_at_once<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let broker = Broker::answering(|message| match &message.body[..] {
        b"failed" => Err(Failure::temporary("not yet")),
        _ => Ok(()),
    });
    let broker = broker.slow(Duration::from_mins(10)).only_for("in work");
    service.enqueue([message("failed")]).await;
    // The database may still carry out the last statement of this relay after `abort`, and lease
    // one more event.
    let relay = Relay::new(&service.outbox, broker.clone())
        .try_batch_size(1)
        .unwrap()
        .try_lease(Duration::from_secs(1))
        .unwrap();
    let relay = start(relay);
    let failed = "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND failures = 1";
    service.until(failed, 1).await;
    service.enqueue([message("in work")]).await;
    until(|| broker.sent().contains(&"in work".to_owned())).await;
    relay.abort().await;
    let ordered = |number| message(format!("a{number}")).ordered_by("a");
    service
        .enqueue((0..3).map(ordered).chain(numbered(600)))
        .await;
    service.run(DB::SET_CLOCK_BACK).await;
    service.enqueue([ordered(3)]).await;

    let broker = Broker::new();
    let relay = start(Relay::new(&service.outbox, broker.clone()));
    let begun = Instant::now();
    service.until_left(0).await;
    assert!(
        begun.elapsed() < Duration::from_secs(10),
        "{:?}",
        begun.elapsed()
    );
    relay.stop().await;
    let accepted = broker.accepted().into_iter();
    let ordered: Vec<_> = accepted.filter(|body| body.starts_with('a')).collect();
    assert_eq!(ordered, ["a0", "a1", "a2", "a3"]);
}

async fn a_running_relay_notices_that_the_clock_was_set_back<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let relay = start(Relay::new(&service.outbox, Broker::new()));
    service.enqueue([message("tea")]).await;
    service.until_left(0).await;
    let mut transaction = service.begin().await;
    service
        .outbox
        .publish_message(&mut transaction, &message("milk"))
        .await
        .unwrap();
    DB::run(&mut transaction, DB::SET_CLOCK_BACK).await.unwrap();
    transaction.commit().await.unwrap();
    service.until_left(0).await;
    relay.stop().await;
}

async fn a_lease_counts_while_the_clock_is_right<DB: TestDatabase>(service: MessageService<DB>) {
    let (slow, idle) = (Broker::new().slow(Duration::from_secs(2)), Broker::new());
    service.enqueue(numbered(10)).await;
    let first = start(Relay::new(&service.outbox, slow.clone()));
    until(|| slow.sent().len() == 10).await;
    let outbox = service.outbox_elsewhere().await;
    let second = start(
        Relay::new(&outbox, idle.clone())
            .try_poll_interval(Duration::from_millis(2))
            .unwrap(),
    );
    service.until_left(0).await;
    first.stop().await;
    second.stop().await;
    assert_eq!(idle.sent(), [""; 0]);
}
