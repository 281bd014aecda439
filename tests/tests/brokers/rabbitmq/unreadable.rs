//! A message that the client library cannot read. It closes the connection that receives the
//! message.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
};

use idempotent_runtime::messages::MessageBusSettings;
use idempotent_tests::{http::until, log::Log, wait::eventually};

use super::TestExchange;
use crate::{
    broker::{Broker as _, Running},
    payments::{PAID, Payments, paid},
};

/// The flags of these properties in the header of a message.
const MESSAGE_ID: [u8; 2] = [0, 128];
const CORRELATION_ID: [u8; 2] = [4, 0];

#[tokio::test]
async fn a_message_whose_id_is_not_utf8_is_a_dead_letter() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let settings = MessageBusSettings::default();
    let consumer = payments.consumer("billing", settings.clone()).await;
    // All messages must be in the queue before the consumer starts.
    exchange.create_queues("billing", consumer).await;
    for n in 0..20 {
        if n == 10 {
            // Some clients send the 16 bytes of a UUID.
            let id = b"\x01\x8f\xff\xfe\x00\x11\x22\x33\x44\x55\x66\x77\x88\x99\xaa\xbb";
            send(&exchange, MESSAGE_ID, id).await;
        }
        exchange
            .publish(&n.to_string(), &paid(&n.to_string()))
            .await;
    }
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(exchange.source("billing"), consumer);
    eventually("all other messages are handled", async || {
        payments.handled().await == 20
    })
    .await;
    eventually("the message is a dead letter", async || {
        exchange.len("billing.dead").await == Some(1) && exchange.len("billing").await == Some(0)
    })
    .await;
    running.end().await;
    assert_eq!(payments.items().await.len(), 20);
    assert_eq!(exchange.len("billing.dead").await, Some(1));
}

/// The client library can receive such an id, but cannot send it.
#[tokio::test]
async fn a_message_with_a_nul_in_its_id_is_a_dead_letter() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let settings = MessageBusSettings::default();
    let consumer = payments.consumer("billing", settings.clone()).await;
    exchange.create_queues("billing", consumer).await;
    send(&exchange, MESSAGE_ID, b"order-17\0").await;
    let consumer = payments.consumer("billing", settings).await;
    let running = Running::start(exchange.source("billing"), consumer);
    eventually("the message is a dead letter", async || {
        exchange.len("billing.dead").await == Some(1)
    })
    .await;
    running.end().await;
}

#[tokio::test]
async fn a_warning_explains_a_binary_correlation_id() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let (log, _guard) = Log::begin();
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    let running = Running::start(exchange.source("billing").classic(), consumer);
    exchange.until_consumed("billing").await;
    send(&exchange, CORRELATION_ID, b"text").await;
    exchange.dead_letter().await;
    assert_eq!(log.with("tries again"), [""; 0]);

    send(&exchange, CORRELATION_ID, b"\xff\xfe").await;
    until(|| !log.with("`correlation_id`").is_empty()).await;
    running.end().await;
}

async fn send(exchange: &TestExchange, property: [u8; 2], id: &'static [u8]) {
    let (address, exchange) = (exchange.url().to_owned(), exchange.name().to_owned());
    let send = move || publish(&address, &exchange, property, id, paid("bad").as_bytes());
    tokio::task::spawn_blocking(send).await.unwrap();
}

/// Publishes a message with any bytes in this property. The client library accepts only UTF-8.
fn publish(url: &str, exchange: &str, property: [u8; 2], id: &[u8], body: &[u8]) {
    let (_, address) = url.rsplit_once('@').unwrap();
    let mut broker = TcpStream::connect(address).unwrap();
    broker.write_all(b"AMQP\x00\x00\x09\x01").unwrap();
    let long = |text: &[u8]| [&u32::to_be_bytes(size(text))[..], text].concat();
    let method = |class: u16, method: u16, arguments: &[&[u8]]| {
        let start = [class.to_be_bytes(), method.to_be_bytes()].concat();
        [start, arguments.concat()].concat()
    };
    let login = long(b"\0guest\0guest");
    let start = method(
        10,
        11,
        &[&long(b""), &short(b"PLAIN"), &login, &short(b"en_US")],
    );
    // 2047 channels, frames of 128 KiB, no heartbeat.
    let tune = method(10, 31, &[&[7, 255], &[0, 2, 0, 0], &[0, 0]]);
    let open = method(10, 40, &[&short(b"/"), &short(b""), &[0]]);
    let channel = method(20, 10, &[&short(b"")]);
    let confirm = method(85, 10, &[&[0]]);
    let publish = method(
        60,
        40,
        &[
            &[0, 0],
            &short(exchange.as_bytes()),
            &short(PAID.as_bytes()),
            &[0],
        ],
    );
    let length = u64::from(size(body)).to_be_bytes();
    let header = [&[0, 60, 0, 0], &length[..], &property, &short(id)].concat();
    for (kind, number, frames, answers) in [
        (1, 0, vec![], 1),
        (1, 0, vec![start], 1),
        (1, 0, vec![tune, open], 1),
        (1, 1, vec![channel], 1),
        (1, 1, vec![confirm], 1),
        (1, 1, vec![publish], 0),
        (2, 1, vec![header], 0),
        (3, 1, vec![body.to_vec()], 1),
    ] {
        for frame in frames {
            let start = [&[kind, 0, number], &size(&frame).to_be_bytes()[..]].concat();
            let frame = [start, frame, vec![0xce]].concat();
            broker.write_all(&frame).unwrap();
        }
        for _ in 0..answers {
            let mut start = [0; 7];
            broker.read_exact(&mut start).unwrap();
            let [.., a, b, c, d] = start;
            let length = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap();
            let mut rest = vec![0; length + 1];
            broker.read_exact(&mut rest).unwrap();
        }
    }
}

fn short(text: &[u8]) -> Vec<u8> {
    let length = u8::try_from(text.len()).unwrap();
    [&[length], text].concat()
}

fn size(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).unwrap()
}
