//! The rules for the records of an indexed topic.
//!
//! The index knows keys and IDs by their hashes. If a topic's keys have a `Lifecycle`, as jobs do, a client's record
//! starts a key, and the broker's *events* move it through states.

use std::{collections::HashSet, ops::ControlFlow};

pub use alluvium_formats::conditions::{CONDITIONS, EXPECT, EXPECT_END, ID, REUSE};
use alluvium_formats::records::{bounded, partition_of_key};
use alluvium_protocol::ErrorCode;
use log_store::RecordBatch;
use serde::{Deserialize, Serialize};

use super::{
    entry::Term,
    lifecycle::{KeyState, Lifecycle, lifecycle_of},
};
use crate::{broker::Broker, error::ServiceError, partitions::Topic};

/// The headers that only an indexed topic honours.
pub const INDEX_HEADERS: [&[u8]; 3] = [EXPECT, EXPECT_END, ID];

/// What the writer needs to know of one record.
#[derive(Clone, Copy, Debug, Default)]
pub struct Check {
    pub key: Option<u128>,
    /// The hash of the header `alluvium-id`, by which duplicates are found.
    pub id: Option<u128>,
    /// The offset that the key's last record must have, or -1 if it must have none.
    pub expect: Option<i64>,
    /// The end offset that the partition must have.
    pub expect_end: Option<i64>,
    /// Set if keys have a lifecycle: the states in which the key may be used again.
    pub replaces: Option<&'static [KeyState]>,
    /// If set, the key may be used again only if its last event has this offset.
    pub replaces_offset: Option<i64>,
}

impl Check {
    /// Validates a client's record. `partition` is `None` if the broker will choose it.
    pub fn of<'a>(
        lifecycle: Option<&dyn Lifecycle>,
        topic: &Topic,
        partition: Option<i32>,
        key: Option<&[u8]>,
        headers: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> Result<Self, String> {
        let hash = key.map(|key| Term::Key(key).hash(topic.id()));
        let mut check = Self { key: hash, replaces: lifecycle.is_some().then_some(&[]), ..Self::default() };
        for (name, value) in headers {
            let value = value.unwrap_or_default();
            match name {
                EXPECT => check.expect = Some(parse_offset(name, value, -1)?),
                EXPECT_END => check.expect_end = Some(parse_offset(name, value, 0)?),
                ID if value.is_empty() => return Err("the header alluvium-id is empty".to_owned()),
                ID => check.id = Some(Term::Id(value).hash(topic.id())),
                _ => lifecycle.map_or(Ok(()), |rules| rules.check_header(name, value, &mut check))?,
            }
        }

        if key.is_none() && check.expect.is_some() {
            return Err("the header alluvium-expect needs a key".to_owned());
        }
        // The broker gives a key to a record that has neither one nor a partition.
        if let Some(lifecycle) = lifecycle
            && (key.is_some() || partition.is_some())
        {
            lifecycle.check_key(key)?;
        }

        let of_key = key.map(|key| partition_of_key(key, topic.partition_count()) as i32);
        if let (Some(given), Some(of_key)) = (partition, of_key)
            && given != of_key
        {
            return Err(format!(
                "the key belongs in partition {of_key}, not {given}: a topic with a key index needs the murmur2 \
                 partitioner (with librdkafka, set partitioner=murmur2_random)"
            ));
        }
        Ok(check)
    }

    pub(crate) fn is_conditional(&self) -> bool {
        self.expect.is_some() || self.expect_end.is_some()
    }

    /// The hashes whose last entries decide on the record.
    pub(super) fn reads(&self) -> impl Iterator<Item = u128> + use<> {
        let has_key_condition = self.expect.is_some() || self.replaces.is_some();
        let key = if has_key_condition { self.key } else { None };
        key.into_iter().chain(self.id)
    }

    /// The hashes that get an entry if the record is stored.
    pub(super) fn writes(&self) -> impl Iterator<Item = u128> + use<> {
        self.key.into_iter().chain(self.id)
    }
}

pub fn parse_offset(name: &[u8], value: &[u8], min: i64) -> Result<i64, String> {
    let text = String::from_utf8_lossy(&value[..value.len().min(100)]);
    text.trim().parse().ok().filter(|offset| *offset >= min).ok_or_else(|| {
        let name = String::from_utf8_lossy(name);
        format!("the header {name} takes an offset of {min} or more as decimal text, not {text:?}")
    })
}

/// Validates the records of a client's batch.
pub(crate) fn of_batch(
    broker: &Broker,
    topic: &Topic,
    index: i32,
    batch: &RecordBatch,
) -> Result<Vec<Check>, ServiceError> {
    let mut checks = Vec::new();
    let mut written = HashSet::new();
    let mut failure = None;
    let lifecycle = lifecycle_of(broker, topic);
    let visited = bounded::for_each(batch, |record| {
        let record = record.map_err(|_| "it is too large for a topic with a key index".to_owned());
        match record.and_then(|record| Check::of(lifecycle, topic, Some(index), record.key, record.headers)) {
            Ok(check) if check.reads().any(|hash| written.contains(&hash)) => {
                failure = Some(
                    "it repeats the ID, or has a condition on the key, of an earlier record in its batch"
                        .to_owned(),
                );
            }
            Ok(check) => {
                written.extend(check.writes());
                checks.push(check);
            }
            Err(reason) => failure = Some(reason),
        }
        if failure.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });

    match failure.or(visited.err()) {
        Some(reason) => {
            Err(ServiceError::new(ErrorCode::InvalidRecord, format!("record {}: {reason}", checks.len())))
        }
        None => Ok(checks),
    }
}

/// A condition that did not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflict {
    /// Whether the condition is on the partition's end offset, and not on the key.
    pub is_end: bool,
    pub expected: i64,
    /// -1 if the key has no record.
    pub actual: i64,
}

impl From<Conflict> for ServiceError {
    fn from(Conflict { is_end, expected, actual }: Conflict) -> Self {
        let reason = match (actual, expected) {
            _ if is_end => format!("the partition ends at offset {actual}, not {expected}"),
            (-1, _) => format!("the key has no record, but one was expected at offset {expected}"),
            (_, -1) => format!("the key's last record has offset {actual}, but none was expected"),
            _ => format!("the key's last record has offset {actual}, not {expected}"),
        };
        Self::new(ErrorCode::InvalidRecord, reason)
    }
}
