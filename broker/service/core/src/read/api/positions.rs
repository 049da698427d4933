//! A consumer's next offset in each partition of a topic, formatted as `0:12,1:40`. In a partition that
//! caches writes or has lost records, the offset has its leader epoch, as in `0:12@7`.

use std::collections::BTreeMap;

use alluvium_formats::offset_spec::{Bound, OffsetSpec, is_padded_time};
use alluvium_protocol::ErrorCode;
use log_store::LeaderEpoch;

use super::leader_offsets;
use crate::{
    caller::{Caller, END, START},
    error::ServiceError,
    partitions::Topic,
    rpc::routing::RetryBackoff,
};

/// The next offset by partition.
pub type Positions = BTreeMap<i32, i64>;

/// By partition, the leader epoch whose log a position refers to.
pub(super) type Epochs = BTreeMap<i32, LeaderEpoch>;

pub fn format_cursor(positions: &Positions) -> String {
    format_with_epochs(positions, &Epochs::new())
}

pub fn format_with_epochs(positions: &Positions, epochs: &Epochs) -> String {
    let format = |(index, offset)| match epochs.get(index) {
        Some(epoch) => format!("{index}:{offset}@{}", epoch.get()),
        None => format!("{index}:{offset}"),
    };
    positions.iter().map(format).collect::<Vec<_>>().join(",")
}

pub(super) enum Position {
    Exact(Positions),
    /// An offset expression, which applies to every partition.
    Relative(Bound),
}

impl Position {
    pub(super) fn parse(caller: &Caller, topic: &Topic, text: &str) -> Result<Self, ServiceError> {
        if let Some((positions, _)) = parse_cursor(text) {
            for index in positions.keys() {
                topic.check_partition(*index)?;
            }
            return Ok(Self::Exact(positions));
        }

        match OffsetSpec::parse(text, caller.broker.clock.now_ms()) {
            Ok((OffsetSpec { from, to: None }, _)) => Ok(Self::Relative(from)),
            _ => Err(ServiceError::invalid(format!(
                "'{text:.100}' is not a valid position: use start, end, 10, -5, 2026-02-14T08:00Z, 1h30m ago or 0:12,1:40"
            ))),
        }
    }
}

/// The inverse of [`format_with_epochs`]. That never writes `01:30`, which is a time of day.
pub fn parse_cursor(text: &str) -> Option<(Positions, Epochs)> {
    if is_padded_time(text) {
        return None;
    }

    let mut positions = Positions::new();
    let mut epochs = Epochs::new();
    for pair in text.split(',') {
        let (index, mut offset) = pair.split_once(':')?;
        let index = index.parse().ok()?;
        if let Some((before, epoch)) = offset.split_once('@') {
            epochs.insert(index, LeaderEpoch::new(epoch.parse().ok().filter(|epoch| *epoch >= 0)?));
            offset = before;
        }
        positions.insert(index, offset.parse().ok().filter(|offset| *offset >= 0)?);
    }
    Some((positions, epochs))
}

/// Resolves `text` to offsets, in one partition or in all. `text` is either partition:offset pairs such as `0:12,1:40`,
/// or an offset expression as the CLI accepts.
pub async fn locate(
    caller: &Caller,
    topic: &Topic,
    partition: Option<i32>,
    text: &str,
) -> Result<Positions, ServiceError> {
    locate_for(caller, topic, partition, text, false).await
}

/// Like `locate`. If `reads_committed` is set, the last stable offset counts as the end of a partition.
pub(super) async fn locate_for(
    caller: &Caller,
    topic: &Topic,
    partition: Option<i32>,
    text: &str,
    reads_committed: bool,
) -> Result<Positions, ServiceError> {
    let from = match Position::parse(caller, topic, text)? {
        Position::Exact(mut positions) => {
            positions.retain(|index, _| partition.is_none_or(|only| only == *index));
            return Ok(positions);
        }
        Position::Relative(from) => from,
    };
    let all: Vec<_> = match partition {
        Some(index) => vec![topic.check_partition(index)?],
        None => (0..topic.info.partitions.len() as i32).collect(),
    };

    let retries = RetryBackoff::new();
    loop {
        let offsets = |at| leader_offsets(caller, &topic.info, all.clone(), at, reads_committed);
        let starts = offsets(START).await;
        let ends = offsets(END).await;
        let by_time = if let Bound::Time(ms) = from { offsets(ms.max(0)).await } else { Positions::new() };

        // `None` if one of the partition's lookups has failed.
        let position = |index: &i32| {
            let start = *starts.get(index)?;
            let end = *ends.get(index)?;
            let found = if let Bound::Time(_) = from { *by_time.get(index)? } else { -1 };
            Some((*index, from.resolve((start, end), found).min(end).max(start)))
        };
        if let Some(positions) = all.iter().map(position).collect() {
            return Ok(positions);
        }
        retries.back_off(ErrorCode::LeaderNotAvailable.into()).await?;
    }
}
