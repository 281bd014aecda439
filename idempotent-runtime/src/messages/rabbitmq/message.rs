//! Converts messages to the format of RabbitMQ, and back.

use std::collections::BTreeMap;

use bytes::Bytes;
use lapin::{
    BasicProperties,
    message::Delivery,
    types::{AMQPValue, FieldTable, ShortString},
};

use crate::messages::{
    broker::{FailedDelivery, HEADER_PREFIX, restore_counts},
    message::Message,
    outcome::Failure,
    raw_message::{FindId, RawMessage},
};

/// These headers keep the exchange and the routing key of the first publication. A copy for another
/// queue is published with a different exchange and routing key.
const EXCHANGE: &str = "x-idempotent-exchange";
const ROUTING_KEY: &str = "x-idempotent-routing-key";
/// This header says how many deliveries from a classic queue got no acknowledgement.
const DELIVERIES: &str = "x-idempotent-deliveries";
/// A quorum queue counts them in this header.
const DELIVERY_COUNT: &str = "x-delivery-count";
/// This delivery mode tells RabbitMQ to store a message on disk.
const PERSISTENT: u8 = 2;

/// A message in the form in which it is sent to RabbitMQ.
pub(super) struct Publishing {
    pub(super) routing_key: ShortString,
    pub(super) properties: BasicProperties,
    pub(super) body: Bytes,
}

impl Publishing {
    /// # Errors
    ///
    /// RabbitMQ would not accept the message id, the event type or the name of a header.
    pub(super) fn event(message: &Message) -> Result<Self, Failure> {
        message.check()?;
        let mut headers = FieldTable::default();
        for (name, value) in &message.headers {
            headers.insert(name.as_str().into(), text(value));
        }
        let event_type = ShortString::from(message.event_type.as_str());
        let properties = BasicProperties::default()
            .with_message_id(message.id.as_str().into())
            .with_type(event_type.clone())
            .with_content_type("application/json".into())
            .with_delivery_mode(PERSISTENT)
            .with_headers(headers);
        Ok(Self {
            routing_key: event_type,
            properties,
            body: message.body.clone(),
        })
    }
}

/// A message that a queue has delivered.
#[derive(Clone)]
pub(super) struct Received {
    pub(super) message: Message,
    /// The headers of the producer, and two headers that say where the message was first published.
    headers: BTreeMap<ShortString, AMQPValue>,
    properties: BasicProperties,
}

impl Received {
    pub(super) fn new(
        delivery: Delivery,
        queue: &str,
        find_id: &FindId,
        has_handler: impl Fn(&str) -> bool,
    ) -> Self {
        let properties = delivery.properties;
        let received = properties.headers().clone().unwrap_or_default();
        let header = |name| received.inner().get(name).and_then(read_text);
        // A message that comes back from a retry queue or from the dead-letter queue has another
        // exchange and routing key than before. This library or RabbitMQ has stored the first ones
        // in headers. They count only on the default exchange, so a forwarded header has no effect.
        let first_address = header(EXCHANGE).zip(header(ROUTING_KEY));
        let (exchange, routing_key) = first_address
            .or_else(|| first_death(&received, queue))
            .filter(|_| delivery.exchange.is_empty())
            .unwrap_or_else(|| (delivery.exchange.into(), delivery.routing_key.into()));
        // Producers that do not use this library may use the property `type` for something else.
        // Then the routing key is the event type.
        let event_type = properties.kind().as_ref().map_or("", ShortString::as_str);
        let is_type =
            has_handler(event_type) || !event_type.is_empty() && !has_handler(&routing_key);
        let event_type = if is_type {
            event_type
        } else if routing_key.is_empty() {
            // That is usual on a fanout exchange.
            &exchange
        } else {
            &routing_key
        };

        let mut message = Message::new("", event_type, delivery.data);
        let mut headers = received.inner().clone();
        headers.retain(|name, _| !is_about_delivery(name.as_str()));
        let texts = headers
            .iter()
            .map(|(name, value)| Some((name.to_string(), read_text(value)?)));
        message.headers = texts.flatten().collect();
        let raw = RawMessage {
            id: properties.message_id().as_ref().map(ShortString::as_str),
            subject: &routing_key,
            headers: &message.headers,
            body: &message.body,
        };
        message.id = raw.find_id(find_id).unwrap_or_default();
        headers.insert(EXCHANGE.into(), text(&exchange));
        headers.insert(ROUTING_KEY.into(), text(&routing_key));
        restore_counts(&mut message, header);
        Self {
            message,
            headers,
            properties,
        }
    }

    /// Makes a copy of the message for another queue. If there is a backoff, the copy waits in a
    /// retry queue for this time, and then RabbitMQ moves it back. Otherwise the copy is a dead
    /// letter, and a header contains the reason.
    pub(super) fn copy(&self, queue: &str, failed: &FailedDelivery) -> Publishing {
        let mut headers = self.headers.clone();
        for (name, value) in failed.headers(&self.message) {
            headers.insert(name.into(), text(&value));
        }
        let mut properties = copy_properties(&self.properties);
        if let Some(backoff) = failed.backoff {
            let expiration = backoff.as_millis().max(1).to_string();
            properties = properties.with_expiration(expiration.into());
        }
        let properties = properties.with_headers(headers.into());
        Publishing {
            routing_key: queue.into(),
            properties,
            body: self.message.body.clone(),
        }
    }

    /// Lets the next copy say how many deliveries got no acknowledgement.
    pub(super) fn set_deliveries(&mut self, count: i32) {
        self.headers
            .insert(DELIVERIES.into(), AMQPValue::LongInt(count));
    }

    /// Leaves out the headers of the producer. This is necessary if they are so large that RabbitMQ
    /// does not store the message in another queue.
    pub(super) fn without_headers(&self) -> Self {
        let mut smaller = self.clone();
        smaller
            .headers
            .retain(|name, _| is_about_delivery(name.as_str()));
        smaller
    }
}

/// How many earlier deliveries of a message got no acknowledgement.
pub(super) fn earlier_deliveries(delivery: &Delivery) -> i32 {
    let counted = number(delivery, DELIVERY_COUNT).filter(|_| delivery.redelivered);
    counted.unwrap_or_else(|| {
        let copied = number(delivery, DELIVERIES).unwrap_or_default();
        copied.saturating_add(delivery.redelivered.into())
    })
}

/// True if a classic queue has delivered the message again. Such a queue does not count this.
pub(super) fn is_uncounted(delivery: &Delivery) -> bool {
    delivery.redelivered && number(delivery, DELIVERY_COUNT).is_none()
}

fn number(delivery: &Delivery, header: &str) -> Option<i32> {
    let headers = delivery.properties.headers().as_ref()?;
    read_text(headers.inner().get(header)?)?.parse().ok()
}

/// Copies all properties except the headers, `user_id` and `expiration`. RabbitMQ rejects a message
/// if its `user_id` is not the user that publishes it. And a dead letter must not expire. Also
/// leaves out a string that contains a NUL, because lapin can receive such a string, but cannot
/// send it.
fn copy_properties(properties: &BasicProperties) -> BasicProperties {
    let mut copy = BasicProperties::default().with_delivery_mode(PERSISTENT);
    macro_rules! copy {
        ($($name:ident $with:ident),*) => {
            $(if let Some(value) = properties.$name() && !value.to_string().contains('\0') {
                copy = copy.$with(value.clone());
            })*
        };
    }
    copy! {
        content_type with_content_type, content_encoding with_content_encoding, priority with_priority,
        correlation_id with_correlation_id, reply_to with_reply_to, message_id with_message_id,
        timestamp with_timestamp, kind with_type, app_id with_app_id
    }
    copy
}

/// Returns the exchange and the routing key that the message had before RabbitMQ itself made it a
/// dead letter of this queue. `None` if RabbitMQ has not done so.
/// <https://www.rabbitmq.com/docs/dlx#effects>
fn first_death(headers: &FieldTable, queue: &str) -> Option<(String, String)> {
    let deaths = headers.inner().get("x-death")?.as_array()?.as_slice();
    let mut deaths = deaths
        .iter()
        .filter_map(AMQPValue::as_field_table)
        .map(FieldTable::inner);
    let death = deaths.find(|death| {
        death
            .get("queue")
            .and_then(read_text)
            .is_some_and(|died_in| died_in == queue)
    })?;
    let routing_keys = death.get("routing-keys")?.as_array()?.as_slice();
    Some((
        read_text(death.get("exchange")?)?,
        read_text(routing_keys.first()?)?,
    ))
}

/// True for headers that do not come from the producer of the message, but from RabbitMQ or this
/// library. Also true for `CC` and `BCC`, which would send a copy of the message to more queues.
fn is_about_delivery(name: &str) -> bool {
    let prefixes = [
        HEADER_PREFIX,
        "x-death",
        "x-first-death-",
        "x-last-death-",
        DELIVERY_COUNT,
        // Since version 4.3.
        "x-acquired-count",
    ];
    ["CC", "BCC"].contains(&name) || prefixes.iter().any(|prefix| name.starts_with(prefix))
}

pub(super) fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(value.into())
}

/// Returns a string, a number or a boolean as text, and `None` for other values such as lists.
///
/// A string that is not UTF-8 gives `None` too. With replaced characters, two ids could become one.
fn read_text(value: &AMQPValue) -> Option<String> {
    let utf8 = |bytes| str::from_utf8(bytes).ok().map(str::to_owned);
    macro_rules! text_of {
        ($($kind:ident)*) => {
            match value {
                AMQPValue::ByteArray(bytes) => utf8(bytes.as_slice()),
                AMQPValue::LongString(bytes) => utf8(bytes.as_bytes()),
                $(AMQPValue::$kind(value) => Some(value.to_string()),)*
                _ => None,
            }
        };
    }
    text_of! {
        Boolean ShortShortInt ShortShortUInt ShortInt ShortUInt LongInt LongUInt LongLongInt
        Timestamp Float Double
    }
}
