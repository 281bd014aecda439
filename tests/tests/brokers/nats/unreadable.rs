//! Messages that the client library cannot read. They close the connection that receives them.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use idempotent_tests::{http::until, log::Log, wait::eventually};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};

use super::TestStream;
use crate::{
    broker::{Broker as _, Running},
    payments::{Payments, paid, settings},
};

const LINE_BREAK: &[u8] = b"NATS/1.0\r\nNats-Msg-Id: bad\r\nnote: two\nlines\r\n\r\n";
const UNREADABLE: [&[u8]; 5] = [
    b"NATS/1.0\r\nnote: two\r\nlines\r\n\r\n",
    b"NATS/1.0\r\nname: M\xfcller\r\n\r\n",
    b"NATS/1.0\r\nfirst name: Ann\r\n\r\n",
    b"NATS/1.0\r\nnote: two\n\n paragraphs\r\n\r\n",
    b"HTTP/1.1\r\n\r\n",
];

async fn new_stream() -> TestStream {
    let mut broker = TestStream::new().await;
    broker.bind("shop", ">", None).await;
    broker
}

/// Stores a message that the client library would not send.
async fn send_raw(broker: &TestStream, subject: impl AsRef<[u8]>, headers: &[u8], body: &str) {
    let before = broker.len("shop").await;
    let address = broker.url().strip_prefix("nats://").unwrap();
    let mut producer = TcpStream::connect(address).await.unwrap();
    let sizes = format!(" {} {}\r\n", headers.len(), headers.len() + body.len());
    let start = [
        b"CONNECT {\"headers\":true}\r\nHPUB ",
        subject.as_ref(),
        sizes.as_bytes(),
    ]
    .concat();
    let commands = [&start, headers, body.as_bytes(), b"\r\n"].concat();
    producer.write_all(&commands).await.unwrap();
    eventually("the message is stored", async || {
        broker.len("shop").await > before
    })
    .await;
}

async fn until_acknowledged(broker: &TestStream) {
    eventually("all messages are acknowledged", async || {
        broker.len("billing").await == Some(0)
    })
    .await;
}

async fn handle_events_behind_ten_unreadable_messages(replicas: usize, is_in_order: bool) {
    let (mut broker, payments) = (new_stream().await, Payments::new().await);
    let mut unreadable = UNREADABLE.repeat(2);
    for headers in &unreadable {
        send_raw(&broker, "shop.paid", headers, &paid("bad")).await;
    }
    let items: Vec<_> = (100..250).map(|number| number.to_string()).collect();
    for item in &items {
        broker.publish(item, &paid(item)).await;
    }
    let mut running = Vec::new();
    for _ in 0..replicas {
        let source = broker.source("billing");
        let source = if is_in_order {
            source.in_order()
        } else {
            source
        };
        running.push(Running::start(
            source,
            payments.consumer("billing", settings(4)).await,
        ));
    }
    payments.until_handled(150).await;
    until_acknowledged(&broker).await;
    for replica in running {
        replica.end().await;
    }
    assert_eq!(payments.items().await, items);
    assert!(!is_in_order || payments.history().await == items);

    let mut stored = Vec::new();
    while broker.len("billing.dead").await > Some(0) {
        let dead = broker.dead_letter().await;
        assert_eq!(dead.data, paid("bad").as_bytes());
        stored.push(
            BASE64_STANDARD
                .decode(&dead.headers["x-idempotent-raw-headers"])
                .unwrap(),
        );
    }
    stored.sort();
    unreadable.sort_unstable();
    assert_eq!(stored, unreadable);
}

#[tokio::test]
async fn unreadable_messages_become_dead_letters_and_later_events_are_handled() {
    handle_events_behind_ten_unreadable_messages(1, false).await;
}

#[tokio::test]
async fn two_replicas_store_one_dead_letter_for_each_unreadable_message() {
    handle_events_behind_ten_unreadable_messages(2, false).await;
}

#[tokio::test]
async fn the_events_behind_unreadable_messages_keep_their_order() {
    handle_events_behind_ten_unreadable_messages(2, true).await;
}

#[tokio::test]
async fn odd_messages_that_the_client_can_read_stay_with_their_handlers() {
    let (mut broker, payments) = (new_stream().await, Payments::new().await);
    let (log, _guard) = Log::begin();
    let readable = [
        "NATS/1.0\r\nNats-Msg-Id: 1\r\nnote: two\r\n  lines\r\n\r\n",
        "NATS/1.0\r\nNats-Msg-Id: 2\r\nnote: two\n\u{a0}lines\r\n\r\n",
        "NATS/1.0\r\nNats-Msg-Id: 3\r\nnote: a\rb\n\nempty:\r\n\r\n",
        "NATS/1.0 200 OK\r\nNats-Msg-Id: 4\r\n\r\n",
    ];
    for headers in readable {
        send_raw(&broker, "shop.paid", headers.as_bytes(), &paid("tea")).await;
    }
    send_raw(&broker, "shop.paid", LINE_BREAK, "{}").await;
    send_raw(
        &broker,
        "shop.not\u{a0}paid",
        b"NATS/1.0\r\na: b\r\n\r\n",
        "{}",
    )
    .await;
    let gate = payments.gate.write().await;
    let consumer = payments.consumer("billing", settings(8)).await;
    let running = Running::start(broker.source("billing"), consumer);
    eventually("only the handlers have messages", async || {
        broker.len("billing").await == Some(4)
    })
    .await;
    assert_eq!(broker.len("billing.dead").await, Some(2));
    assert!(log.with("is now a dead letter")[0].contains("message 5 of the stream `shop`"));
    drop(gate);
    payments.until_handled(4).await;

    // Without its real id, the inbox could not recognize a duplicate.
    broker.move_back(&broker.dead_letter().await).await;
    until(|| log.with("is now a dead letter").len() == 3).await;
    running.end().await;
    assert_eq!(payments.handled().await, 4);
}

#[tokio::test]
async fn an_unreadable_message_stays_if_its_dead_letter_does_not_fit() {
    let (mut broker, payments) = (new_stream().await, Payments::new().await);
    let (log, _guard) = Log::begin();
    send_raw(
        &broker,
        "shop.paid",
        LINE_BREAK,
        &" ".repeat((1 << 20) - 100),
    )
    .await;
    send_raw(&broker, "shop.paid", UNREADABLE[0], "{}").await;
    broker.publish("one", &paid("tea")).await;
    let consumer = payments.consumer("billing", settings(4)).await;
    let running = Running::start(broker.source("billing"), consumer);
    payments.until_handled(1).await;
    until(|| log.with("`nats stream rmm shop 1`").len() > 1).await;
    eventually("the other messages are acknowledged", async || {
        broker.len("billing").await <= Some(1)
    })
    .await;
    running.end().await;
    assert_eq!(broker.len("billing.dead").await, Some(1));
    let durable = broker.durable("billing").await.unwrap();
    assert_eq!((durable.num_pending, durable.num_ack_pending), (0, 1));
}

/// The client ends the status code only at a space.
#[tokio::test]
async fn a_tab_after_the_status_blocks_no_later_event() {
    let (mut broker, payments) = (new_stream().await, Payments::new().await);
    send_raw(&broker, "shop.paid", b"NATS/1.0 200\tOK\r\n\r\n", "1").await;
    broker.publish("one", &paid("tea")).await;
    let consumer = payments.consumer("billing", settings(2)).await;
    let running = Running::start(broker.source("billing").in_order(), consumer);
    payments.until_handled(1).await;
    running.end().await;
    assert_eq!(broker.dead_letter().await.data, b"1");
}

#[tokio::test]
async fn a_status_a_binary_subject_and_huge_headers_block_no_later_event() {
    let (mut broker, payments) = (new_stream().await, Payments::new().await);
    let stack_trace = format!("NATS/1.0\r\nerror: {}\r\n\r\n", "line\n".repeat(12_000));
    // The client takes this status for the end of the batch. Newer servers remove it.
    send_raw(&broker, "shop.paid", b"NATS/1.0 408\r\n\r\n", "1").await;
    send_raw(&broker, b"shop.M\xfcller", b"NATS/1.0\r\na: b\r\n\r\n", "2").await;
    send_raw(&broker, "shop.paid", stack_trace.as_bytes(), "3").await;
    broker.publish("one", &paid("tea")).await;
    let consumer = payments.consumer("billing", settings(2)).await;
    let running = Running::start(broker.source("billing").in_order(), consumer);
    payments.until_handled(1).await;
    running.end().await;
    for body in ["1", "2", &(stack_trace + "3")] {
        assert_eq!(broker.dead_letter().await.data, body.as_bytes());
    }
}
