//! A message, and the record that stores it.
//!
//! ```text
//! key       the routing key; null if it is empty
//! value     the body
//! headers   content-type, correlation-id, reply-to and message-id, and each header whose value is a long string
//! amqp      a last header: u8 0, the exchange as a short string, and all other properties in their wire format
//! ```
//! A header stays inside `amqp` if its name has another meaning in a record.

use bytes::{Buf, Bytes};

use super::{
    properties::Properties,
    table::{Table, Value},
    wire::{self, Malformed},
};
use crate::records::json::{ConsumedRecord, ProducedRecord};

const ENVELOPE: &str = "amqp";
const ENVELOPE_VERSION: u8 = 0;
/// The AMQP header with the key of a record that was not published by AMQP.
const RECORD_KEY: &str = "x-record-key";
/// Record headers with this prefix instruct the broker.
const BROKER_PREFIX: &[u8] = b"alluvium-";
const COMMON_PROPERTIES: [&str; 4] = ["content-type", "correlation-id", "reply-to", "message-id"];
/// The size of the largest frame, and what is left of it for headers after the properties and `x-death`.
const MAX_HEADER_BYTES: usize = 128 << 10;
const MAX_FOREIGN_BYTES: usize = 120 << 10;
/// The lengths and the type of a text field.
const FIELD_BYTES: usize = 6;
const PERSISTENT: u8 = 2;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    pub exchange: String,
    pub routing_key: String,
    pub properties: Properties,
    pub body: Bytes,
}

/// In the order of `COMMON_PROPERTIES`.
fn common_properties(it: &mut Properties) -> [&mut Option<Bytes>; 4] {
    [&mut it.content_type, &mut it.correlation_id, &mut it.reply_to, &mut it.message_id]
}

fn is_reserved(name: &[u8]) -> bool {
    name.starts_with(BROKER_PREFIX)
        || COMMON_PROPERTIES.iter().chain([&ENVELOPE]).any(|it| it.as_bytes() == name)
}

impl Message {
    pub fn to_record(&self) -> ProducedRecord {
        let mut properties = self.properties.clone();
        let common = common_properties(&mut properties).into_iter().flatten().count();
        let mut headers = Vec::with_capacity(common + properties.text_header_count() + 1);
        for (name, value) in COMMON_PROPERTIES.into_iter().zip(common_properties(&mut properties)) {
            headers.extend(value.take().map(|value| (name.into(), Some(value))));
        }
        if let Some(table) = &mut properties.headers {
            *table =
                table.without_texts(|name| !is_reserved(name), |name, text| headers.push((name, Some(text))));
        }
        // With a large table, the buffer should not double for the properties after it.
        let table_bytes = properties.headers.as_ref().map_or(0, Table::size);
        let mut envelope =
            Vec::with_capacity(self.exchange.len() + 32 + table_bytes + (table_bytes / 8).min(2 << 10));
        envelope.push(ENVELOPE_VERSION);
        wire::put_short_string(&mut envelope, self.exchange.as_bytes());
        properties.encode(&mut envelope);
        headers.push((ENVELOPE.into(), Some(envelope.into())));
        let key = (!self.routing_key.is_empty()).then(|| self.routing_key.clone().into());
        ProducedRecord { key, value: Some(self.body.clone()), headers, ..ProducedRecord::default() }
    }

    /// A record that was not published by AMQP comes from the default exchange, with `queue` as its routing key.
    pub fn of_record(ConsumedRecord { key, value, headers, .. }: ConsumedRecord, queue: &str) -> Self {
        Self::of_parts(key, value, headers, queue)
    }

    /// Like `of_record`.
    pub fn of_parts(
        key: Option<Bytes>,
        value: Option<Bytes>,
        mut headers: Vec<(Bytes, Option<Bytes>)>,
        queue: &str,
    ) -> Self {
        let envelope = headers.iter().rposition(|(name, _)| name == ENVELOPE);
        let published = envelope.and_then(|at| Some((at, open(headers[at].1.clone()?, key.clone()).ok()?)));
        let mut message = match published {
            Some((at, message)) => {
                headers.remove(at);
                headers.retain(|(name, _)| !name.starts_with(BROKER_PREFIX));
                message
            }
            None => {
                if key.is_some() {
                    headers.retain(|(name, _)| name != RECORD_KEY);
                    headers.push((RECORD_KEY.into(), key));
                }
                let properties = Properties { delivery_mode: Some(PERSISTENT), ..Properties::default() };
                Self { routing_key: queue.to_owned(), properties, ..Self::default() }
            }
        };
        // AMQP cannot express a longer name, or headers that do not fit into a frame.
        let mut room = if envelope.is_none() { MAX_FOREIGN_BYTES } else { MAX_HEADER_BYTES };
        headers.retain(|(name, value)| {
            let left = room.checked_sub(FIELD_BYTES + name.len() + value.as_ref().map_or(0, Bytes::len));
            match left {
                Some(left) if name.len() <= 255 => {
                    room = left;
                    true
                }
                _ => false,
            }
        });
        headers.retain_mut(|(name, value)| match COMMON_PROPERTIES.iter().position(|it| *name == *it) {
            Some(at) if value.as_ref().is_some_and(|it| it.len() <= 255) => {
                *common_properties(&mut message.properties)[at] = value.take();
                false
            }
            _ => true,
        });
        if !headers.is_empty() {
            let fields =
                headers.into_iter().map(|(name, value)| (name, value.map_or(Value::Void, Value::Text)));
            message.properties.headers.get_or_insert_default().extend(fields);
        }
        Self { body: value.unwrap_or_default(), ..message }
    }
}

fn open(mut envelope: Bytes, key: Option<Bytes>) -> Result<Message, Malformed> {
    let routing_key = String::from_utf8(key.unwrap_or_default().into()).ok().filter(|it| it.len() <= 255);
    let routing_key = routing_key.ok_or(Malformed("the key is not a routing key"))?;
    if envelope.try_get_u8()? != ENVELOPE_VERSION {
        return Err(Malformed("the envelope has an unknown version"));
    }
    let (exchange, properties) = (wire::text(&mut envelope)?, Properties::decode(&mut envelope)?);
    Ok(Message { exchange, routing_key, properties, body: Bytes::new() })
}

#[cfg(test)]
mod tests {
    use proptest::{option, prelude::*};

    use super::{super::table::tests::tables, *};

    proptest! {
        #[test]
        fn a_message_survives_its_record(
            (exchange, routing_key) in (".{0,5}", ".{0,5}"),
            (headers, reply_to, priority) in (option::of(tables()), option::of(".{0,5}"), any::<Option<u8>>()),
        ) {
            let properties = Properties { headers, priority, reply_to: reply_to.map(Bytes::from), ..Properties::default() };
            let message = Message { exchange, routing_key, properties, body: "body".into() };
            let mut record = message.to_record();
            record.headers.push(("alluvium-ttl".into(), Some("5".into())));
            let mut both = [Message::of_parts(record.key, record.value, record.headers, "q"), message];
            for headers in both.iter_mut().filter_map(|message| message.properties.headers.as_mut()) {
                headers.sort();
            }
            prop_assert_eq!(&both[0], &both[1]);
        }
    }

    #[test]
    fn a_header_that_fits_no_frame_is_left_out() {
        let headers = [("large", 200_000), ("small", 1)]
            .map(|(name, size)| (name.into(), Some("x".repeat(size).into())));
        assert_eq!(
            Message::of_parts(None, None, headers.into(), "q").properties.headers,
            Some([("small", "x".into())].into())
        );
    }

    #[test]
    fn a_kafka_record_comes_from_the_default_exchange() {
        let headers = [("content-type", Some("text/plain")), ("amqp", Some("no envelope")), ("empty", None)];
        let headers = headers.map(|(name, value)| (name.into(), value.map(Bytes::from))).into();
        let Message { exchange, routing_key, properties, .. } =
            Message::of_parts(Some("k".into()), None, headers, "q");
        assert_eq!(
            (&*exchange, &*routing_key, properties.content_type),
            ("", "q", Some("text/plain".into()))
        );
        assert_eq!(
            properties.headers,
            Some([("amqp", "no envelope".into()), ("empty", Value::Void), (RECORD_KEY, "k".into())].into())
        );
    }
}
