//! SQS messages as records. The body is the value, the message group the key, and each message attribute a header. The
//! header `sqs` holds the rest, as JSON.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use siphasher::sip128::SipHasher13;
use uuid::{Builder, Uuid};

use crate::{
    json_shape::Shape,
    records::json::{ConsumedRecord, ProducedRecord},
};

const ENVELOPE: &str = "sqs";
/// The prefix for attributes whose names would mean something else as headers.
const ESCAPE: &str = "sqs.";
const DEAD_LETTER: &str = "__dlq.errors.";
const RECORD_ID: &str = "alluvium-id";
const STRING: &str = "String";
/// An envelope that SQS has written stays within these limits.
const MAX_ENVELOPE_BYTES: usize = 128 << 10;
const MAX_ENVELOPE_VALUES: usize = 64;
const MAX_DATA_TYPE_BYTES: usize = 256;

/// The contents of the header `sqs`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Envelope {
    /// Absent in a FIFO queue, where a duplicate must get the ID of the original. The ID then follows from the offset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<Uuid>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sender: Option<String>,
    /// `AWSTraceHeader`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trace: Option<String>,
    /// For a dead letter, the timestamp of the original.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent: Option<i64>,
    /// The data types other than `String`, by attribute.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    types: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attribute {
    /// `String`, `Number` or `Binary`, optionally followed by a period and a label.
    pub data_type: String,
    pub value: Bytes,
}

impl Attribute {
    pub fn is_binary(&self) -> bool {
        self.data_type.starts_with("Binary")
    }
}

pub type Attributes = BTreeMap<String, Attribute>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    pub body: Bytes,
    pub attributes: Attributes,
    pub group: Option<String>,
    /// It may begin with the group and a space, if it counts only within that.
    pub deduplication_id: Option<String>,
    pub envelope: Envelope,
    /// For a dead letter, its queue and how often it was received there.
    pub source: Option<(String, i64)>,
}

fn is_reserved(name: &str) -> bool {
    [ENVELOPE, "amqp", "mqtt"].contains(&name)
        || ["alluvium-", ESCAPE, DEAD_LETTER].iter().any(|it| name.starts_with(it))
}

fn text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok()
}

fn header<'a>(record: &'a ConsumedRecord, wanted: &str) -> Option<&'a str> {
    text(record.headers.iter().rfind(|(name, _)| name == wanted)?.1.as_ref()?)
}

/// The ID of a message that has none in its envelope.
pub fn id_at(topic: Uuid, partition: i32, offset: i64) -> Uuid {
    let position = [&topic.as_bytes()[..], &partition.to_be_bytes(), &offset.to_be_bytes()].concat();
    Builder::from_custom_bytes(SipHasher13::new().hash(&position).as_u128().to_be_bytes()).into_uuid()
}

impl Envelope {
    /// Fills in the ID and the time. A Kafka producer can write any header, so one that is malformed counts as absent.
    fn of(record: &ConsumedRecord, topic: Uuid) -> Self {
        let json = header(record, ENVELOPE).filter(|it| {
            it.len() <= MAX_ENVELOPE_BYTES && Shape::of(it.as_bytes()).values() <= MAX_ENVELOPE_VALUES
        });
        let mut own: Self = json.and_then(|it| serde_json::from_str(it).ok()).unwrap_or_default();
        // A type is copied for each header of its name.
        own.types.retain(|_, data_type| data_type.len() <= MAX_DATA_TYPE_BYTES);
        own.id.get_or_insert_with(|| id_at(topic, record.partition, record.offset));
        own.sent.get_or_insert(record.timestamp.max(0));
        own
    }

    fn to_header(&self) -> (Bytes, Option<Bytes>) {
        (ENVELOPE.into(), serde_json::to_vec(self).ok().map(Bytes::from))
    }
}

/// Stores a record's ID and time in its envelope, so that its dead letter has them too.
pub fn keep_identity(record: &mut ConsumedRecord, topic: Uuid) {
    let envelope = Envelope::of(record, topic);
    record.headers.retain(|(name, _)| name != ENVELOPE);
    record.headers.push(envelope.to_header());
}

impl Message {
    pub fn into_record(self) -> ProducedRecord {
        let Self { body, attributes, group, deduplication_id, mut envelope, .. } = self;
        let mut headers = Vec::with_capacity(attributes.len() + 2);
        for (name, Attribute { data_type, value }) in attributes {
            let header = if is_reserved(&name) { format!("{ESCAPE}{name}") } else { name.clone() };
            headers.push((header.into(), Some(value)));
            envelope.types.extend((data_type != STRING).then_some((name, data_type)));
        }
        headers.extend(deduplication_id.map(|id| (RECORD_ID.into(), Some(id.into()))));
        headers.extend((envelope != Envelope::default()).then(|| envelope.to_header()));
        ProducedRecord {
            key: group.map(Bytes::from),
            value: Some(body),
            headers,
            ..ProducedRecord::default()
        }
    }

    /// Leaves out the headers that SQS cannot express: those with an empty value, and all but the last of a name.
    pub fn of_record(record: ConsumedRecord, topic: Uuid) -> Self {
        let mut envelope = Envelope::of(&record, topic);
        let types = std::mem::take(&mut envelope.types);
        let attribute = |(name, value): &(Bytes, Option<Bytes>)| {
            let name = text(name)?;
            let name = name
                .strip_prefix(ESCAPE)
                .or((!is_reserved(name)).then_some(name))
                .filter(|it| !it.is_empty())?;
            let value = value.clone().filter(|it| !it.is_empty())?;
            let is_text = text(&value).is_some();
            let given = types.get(name).filter(|it| is_text || it.starts_with("Binary"));
            let data_type = given.map_or(if is_text { STRING } else { "Binary" }, String::as_str).to_owned();
            Some((name.to_owned(), Attribute { data_type, value }))
        };
        let fact = |name: &str| header(&record, &format!("{DEAD_LETTER}{name}"));
        let count = || fact("delivery.count").and_then(|it| it.parse::<i16>().ok()).unwrap_or(0).max(0);
        Self {
            attributes: record.headers.iter().filter_map(attribute).collect(),
            group: record.key.as_deref().and_then(text).filter(|it| !it.is_empty()).map(str::to_owned),
            deduplication_id: header(&record, RECORD_ID).map(str::to_owned),
            source: fact("topic").map(|topic| (topic.to_owned(), count().into())),
            envelope,
            body: record.value.unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_keep_their_types_and_cannot_control_delivery() {
        let attribute = |name: &str, data_type: &str| {
            (name.to_owned(), Attribute { data_type: data_type.to_owned(), value: "7".into() })
        };
        let names =
            [("a", "String"), ("alluvium-delay", "Number"), ("sqs", "Binary.gif"), ("sqs.x", "String.y")];
        let message = Message {
            body: "b".into(),
            attributes: names.map(|(name, data_type)| attribute(name, data_type)).into(),
            envelope: Envelope { id: Some(Uuid::max()), sent: Some(5), ..Envelope::default() },
            ..Message::default()
        };
        let ProducedRecord { key, value, headers, .. } = message.clone().into_record();
        let names = Vec::from_iter(headers.iter().map(|(name, _)| text(name).unwrap()));
        assert_eq!(names, ["a", "sqs.alluvium-delay", "sqs.sqs", "sqs.sqs.x", "sqs"]);
        let record =
            ConsumedRecord { topic: "q".into(), partition: 0, offset: 0, timestamp: 9, key, value, headers };
        assert_eq!(Message::of_record(record, Uuid::nil()), message);
    }
}
