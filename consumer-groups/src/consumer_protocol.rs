//! The subscriptions and assignments that consumers embed in JoinGroup and SyncGroup.
//!
//! The encoders write version 0, which every consumer supports. The decoders ignore trailing fields, and return `None`
//! for malformed input.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use crate::record::{Reader, put_string};

const ENCODED_VERSION: i16 = 0;
/// The length that marks a byte array as null.
const NULL_LENGTH: i32 = -1;

/// Partition indexes by topic name.
pub type TopicPartitions = Vec<(Arc<str>, Vec<i32>)>;

pub fn encode_subscription(topics: &[Arc<str>]) -> Bytes {
    encode(topics, |out, topic| put_string(out, topic), None)
}

pub fn encode_assignment(topics: &TopicPartitions, user_data: Option<&[u8]>) -> Bytes {
    encode(topics, put_partitions, user_data)
}

/// Replaces the partitions of an assignment, and keeps its version, user data and any later fields.
pub(crate) fn with_partitions(assignment: &[u8], topics: &TopicPartitions) -> Option<Bytes> {
    let mut reader = Reader::new("an assignment", assignment);
    let version = reader.int16().ok()?;
    read_partitions(&mut reader)?;

    let mut out = BytesMut::new();
    out.put_i16(version);
    out.put_i32(topics.len() as i32);
    for topic in topics {
        put_partitions(&mut out, topic);
    }
    out.put_slice(reader.rest());
    Some(out.freeze())
}

fn put_partitions(out: &mut BytesMut, (name, partitions): &(Arc<str>, Vec<i32>)) {
    put_string(out, name);
    out.put_i32(partitions.len() as i32);
    for &index in partitions {
        out.put_i32(index);
    }
}

fn encode<T>(topics: &[T], put_topic: impl Fn(&mut BytesMut, &T), user_data: Option<&[u8]>) -> Bytes {
    let mut out = BytesMut::new();
    out.put_i16(ENCODED_VERSION);

    out.put_i32(topics.len() as i32);
    for topic in topics {
        put_topic(&mut out, topic);
    }

    out.put_i32(user_data.map_or(NULL_LENGTH, |data| data.len() as i32));
    out.put_slice(user_data.unwrap_or_default());
    out.freeze()
}

pub fn subscribed_topics(subscription: &[u8]) -> Option<Vec<Arc<str>>> {
    let mut reader = Reader::new("a subscription", subscription);
    let _version = reader.int16().ok()?;
    read_names(&mut reader)
}

/// Returns the subscribed topics and the partitions that the member owns.
pub(crate) fn decode_subscription(subscription: &[u8]) -> Option<(Vec<Arc<str>>, TopicPartitions)> {
    let mut reader = Reader::new("a subscription", subscription);
    let version = reader.int16().ok()?;
    let topics = read_names(&mut reader)?;
    let _user_data = reader.bytes().ok()?;
    let owned = if version >= 1 { read_partitions(&mut reader)? } else { Vec::new() };
    Some((topics, owned))
}

/// Returns the assigned partitions and the user data. The user data is `None` if that field is truncated.
pub fn decode_assignment(assignment: &[u8]) -> Option<(TopicPartitions, Option<Bytes>)> {
    let mut reader = Reader::new("an assignment", assignment);
    let _version = reader.int16().ok()?;
    let assigned = read_partitions(&mut reader)?;
    let user_data = reader.bytes().ok();
    Some((assigned, user_data))
}

fn read_names(reader: &mut Reader<'_>) -> Option<Vec<Arc<str>>> {
    let count = reader.array().ok()?;
    (0..count).map(|_| reader.string().ok()).collect()
}

fn read_partitions(reader: &mut Reader<'_>) -> Option<TopicPartitions> {
    let topic_count = reader.array().ok()?;
    let mut topics = Vec::new();
    for _ in 0..topic_count {
        let name = reader.string().ok()?;
        let partition_count = reader.array().ok()?;
        let partitions: Option<_> = (0..partition_count).map(|_| reader.int32().ok()).collect();
        topics.push((name, partitions?));
    }
    Some(topics)
}
