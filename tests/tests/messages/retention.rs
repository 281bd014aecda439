//! The inbox forgets a message after a week, unless the message may still come again.

use idempotent_runtime::messages::{
    Consumer, Delivery, InProcessBus, Inbox, Message, MessageBusSettings, NoopInbox, Relay,
};
use sqlx::SqlitePool;

use crate::{
    message_service::{MessageService, OrderPlaced, TestDatabase, message, order, start},
    on_both,
};

on_both! {
    a_late_duplicate_renews_its_id_or_its_fact
    an_early_duplicate_changes_nothing
    an_event_that_is_stuck_for_another_consumer_takes_effect_once
    a_stuck_event_takes_effect_once_although_the_service_was_off_for_a_week
    a_long_backlog_of_old_events_postpones_the_purge
}

const KNOWN: &str = "SELECT count(*) FROM inbox_messages WHERE event_type = $1";

async fn pass_days<DB: TestDatabase>(service: &MessageService<DB>, days: u32) {
    for _ in 0..days {
        service.run(DB::PASS_A_DAY).await;
    }
}

async fn is_handled<DB: TestDatabase>(inbox: &Inbox<DB>, message: &Message) -> bool {
    let handled = inbox.process(message, async |mut tx| DB::write(&mut tx, "tea").await);
    handled.await.unwrap().is_some()
}

fn placed(item: &str) -> Message {
    Message::from_event(&order(item)).unwrap()
}

async fn billing<DB: TestDatabase>(service: &MessageService<DB>) -> Consumer<DB> {
    let settings = MessageBusSettings::default().prefetch(1);
    let billing = Consumer::new(service.inbox().await, settings).unwrap();
    billing.on(async |placed: Delivery<OrderPlaced>, mut tx| {
        Ok(DB::write(&mut tx, &placed.item).await?)
    })
}

/// A relay for `billing`, and for a second consumer whose database is down.
async fn stuck_relay<DB: TestDatabase>(service: &MessageService<DB>) -> Relay<DB> {
    let closed = SqlitePool::connect_lazy("sqlite::memory:").unwrap();
    closed.close().await;
    let inbox = NoopInbox::new(closed, "archive").unwrap();
    let archive = Consumer::new(inbox, MessageBusSettings::default()).unwrap();
    let archive = archive.on(async |_: Delivery<OrderPlaced>, _| Ok(()));
    let bus = InProcessBus::new().try_subscribe(archive).unwrap();
    let bus = bus.try_subscribe(billing(service).await).unwrap();
    Relay::new(&service.outbox, bus)
}

async fn a_late_duplicate_renews_its_id_or_its_fact<DB: TestDatabase>(service: MessageService<DB>) {
    let inbox = service.inbox().await;
    let (repeated, single) = (message("{}"), message("{}"));
    let same_fact = || message("{}").fact_for_inbox("order-17");
    for message in [&repeated, &single, &same_fact()] {
        assert!(is_handled(&inbox, message).await);
    }
    for purged in [0, 1, 0] {
        pass_days(&service, 4).await;
        assert_eq!(inbox.purge().await.unwrap(), purged);
        assert!(!is_handled(&inbox, &repeated).await);
        assert!(!is_handled(&inbox, &same_fact()).await);
    }
    pass_days(&service, 7).await;
    assert_eq!(inbox.purge().await.unwrap(), 2);
}

async fn an_early_duplicate_changes_nothing<DB: TestDatabase>(service: MessageService<DB>) {
    let (inbox, message) = (service.inbox().await, message("{}"));
    assert!(is_handled(&inbox, &message).await);
    pass_days(&service, 3).await;
    assert!(!is_handled(&inbox, &message).await);
    pass_days(&service, 4).await;
    assert_eq!(inbox.purge().await.unwrap(), 1);
}

async fn an_event_that_is_stuck_for_another_consumer_takes_effect_once<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    assert_eq!(
        billing(&service).await.deliver(&placed("milk")).await,
        Ok(())
    );
    service.enqueue([placed("tea")]).await;
    for _ in 0..10 {
        stuck_relay(&service).await.run(async {}).await;
        pass_days(&service, 1).await;
        service.inbox().await.purge().await.unwrap();
    }
    let attempts = "SELECT attempts FROM outbox_messages WHERE event_type = $1";
    assert!(service.messages(attempts).await >= 10);
    assert_eq!(service.effects("tea").await, 1);
    assert_eq!(service.messages(KNOWN).await, 1, "the milk is not purged");
}

/// The first delivery after the start causes a purge, before the other events have had their turn.
async fn a_stuck_event_takes_effect_once_although_the_service_was_off_for_a_week<
    DB: TestDatabase,
>(
    service: MessageService<DB>,
) {
    assert_eq!(
        billing(&service).await.deliver(&placed("milk")).await,
        Ok(())
    );
    service.enqueue(["tea"; 20].map(placed)).await;
    stuck_relay(&service).await.run(async {}).await;
    pass_days(&service, 8).await;

    let bus = InProcessBus::new().try_subscribe(billing(&service).await);
    let relay = start(Relay::new(&service.outbox, bus.unwrap()));
    service.until_left(0).await;
    relay.stop().await;
    assert_eq!(service.effects("tea").await, 20);
    assert_eq!(service.messages(KNOWN).await, 20, "the milk is not purged");
}

/// The event that was handled comes after more events than a purge can leave out.
async fn a_long_backlog_of_old_events_postpones_the_purge<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    service.run(
        "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 10000)
        INSERT INTO outbox_messages (namespace, message_id, event_type, body, headers, ordering_key)
        SELECT 'tests', n, 'order.placed', '{\"item\": \"milk\"}', '[]', 'same' FROM numbers",
    )
    .await;
    let last = placed("tea").ordered_by("same");
    assert_eq!(billing(&service).await.deliver(&last).await, Ok(()));
    service.enqueue([last]).await;
    pass_days(&service, 8).await;

    stuck_relay(&service).await.run(async {}).await;
    assert_eq!(service.effects("milk").await, 1);
    assert_eq!(service.messages(KNOWN).await, 2);
}
