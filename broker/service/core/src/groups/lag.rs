//! Computes consumer group lag, in records and in time.

use std::{
    collections::{BTreeSet, HashMap},
    ops::Range,
    sync::{Arc, Mutex, PoisonError},
};

use replication::Partition;

use super::{Groups, new_partitions};
use crate::{
    broker::{Broker, BrokerInternals},
    partitions::Lookup,
};

/// A snapshot of one group's lag on one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupLag {
    pub group: Arc<str>,
    pub topic: Arc<str>,
    pub partition: i32,
    pub is_queue: bool,
    /// The committed offset. For a queue, its start offset plus the number of finished records after that.
    pub committed: i64,
    /// The number of records between the committed offset and the high watermark; never negative.
    pub lag: i64,
    /// A lower bound on the age of the oldest unconsumed record.
    pub behind_ms: i64,
}

/// A history of each partition's end offset, sampled whenever lag is computed.
#[derive(Debug, Default)]
pub struct EndOffsetHistory(Mutex<HashMap<PartitionKey, Samples>>);

/// (topic name, partition index).
type PartitionKey = (Arc<str>, i32);

/// A partition's end offset, and when it was first seen.
#[derive(Debug)]
struct Sample {
    time_ms: i64,
    end_offset: i64,
}

/// Oldest first.
type Samples = Vec<Sample>;

/// Maximum number of samples kept per partition.
const MAX_SAMPLES: usize = 64;
/// Scales the ratio of gap to age, so that integer division keeps its precision.
const RATIO_SCALE: i64 = 1_000_000;

/// Adds an end offset sample, and drops one if there are more than `MAX_SAMPLES`. Dropping a sample leaves a time gap
/// between its neighbours. The sample with the smallest ratio of gap to age is dropped. Older samples thus become
/// sparser, and the error in a record's estimated age is proportional to that age.
fn add_sample(samples: &mut Samples, now_ms: i64, end_offset: i64) {
    if samples.last().is_none_or(|last| last.end_offset != end_offset) {
        samples.push(Sample { time_ms: now_ms, end_offset });
    }

    if samples.len() > MAX_SAMPLES {
        let gap_to_age = |index: &usize| {
            let previous_ms = samples[index - 1].time_ms;
            let gap_ms = samples[index + 1].time_ms - previous_ms;
            let age_ms = (now_ms - previous_ms).max(1);
            gap_ms.saturating_mul(RATIO_SCALE) / age_ms
        };
        if let Some(index) = (1..samples.len() - 1).min_by_key(gap_to_age) {
            samples.remove(index);
        }
    }
}

/// Returns the time at which the record at `offset` was first known to exist. This is the time of the first sample
/// whose end offset is past `offset`.
fn since(samples: &[Sample], offset: i64) -> Option<i64> {
    let first_past = samples.partition_point(|sample| sample.end_offset <= offset);
    samples.get(first_past).map(|sample| sample.time_ms)
}

pub struct Lags {
    pub known: Vec<GroupLag>,
    /// The committed offsets in partitions that are offline, whose `lag` and `behind_ms` are not known.
    pub unknown: Vec<GroupLag>,
}

/// The lag of every group and queue on every partition with a committed offset. Coordinators are locked only while
/// their offsets are copied.
pub async fn lags(broker: &Broker) -> Lags {
    let mut lags = broker.state::<Groups>().commits(broker);
    // To consumers, a negative offset means that none is committed.
    lags.retain(|lag| lag.committed >= 0);

    let added = new_partitions::uncommitted(broker);
    if !added.is_empty() {
        // Callers need each group's partitions together.
        lags.extend(added);
        lags.sort_by_cached_key(|lag| (Arc::clone(&lag.group), Arc::clone(&lag.topic), lag.partition));
    }

    // Read the committed offsets first and the end offsets second, so that an end offset is never staler than the
    // committed offset.
    let partitions = lags.iter().map(|lag| (Arc::clone(&lag.topic), lag.partition)).collect();
    let ends = ends_of(broker, partitions).await;
    let now_ms = broker.clock.now_ms();

    // The history is rebuilt, which samples each partition once and drops those that no longer appear.
    let mut history = broker.state::<Groups>().ends.0.lock().unwrap_or_else(PoisonError::into_inner);
    let mut old_history = std::mem::take(&mut *history);
    let mut unknown = Vec::new();
    lags.retain_mut(|lag| {
        let key = (Arc::clone(&lag.topic), lag.partition);
        let Some(End { offsets, replica }) = ends.get(&key) else {
            let topic = broker.partitions.topic(&lag.topic);
            if topic.is_some_and(|topic| topic.check_partition(lag.partition).is_ok()) {
                unknown.push(lag.clone());
            }
            return false;
        };

        let samples = history.entry(key).or_insert_with_key(|key| {
            let mut samples = old_history.remove(key).unwrap_or_default();
            add_sample(&mut samples, now_ms, offsets.end);
            samples
        });

        // A client may commit any offset, but deleted records below the log start offset do not count as lag.
        let committed = lag.committed.max(offsets.start);
        lag.lag = (offsets.end - committed).max(0);
        if lag.lag > 0 {
            // Estimate when the oldest unconsumed record was appended. It was no later than the last append to its
            // segment, but that bound is loose for the active segment. So also use the time of the first sample whose
            // end offset was past the record.
            let appended_ms = replica.as_ref().map_or(now_ms, |replica| replica.appended_ms(committed));
            let since_ms = since(samples, committed).unwrap_or(now_ms).min(appended_ms);
            lag.behind_ms = (now_ms - since_ms).max(0);
        }
        true
    });
    Lags { known: lags, unknown }
}

struct End {
    /// The partition's `log_start..high_watermark`.
    offsets: Range<i64>,
    /// The local replica, if it still has the records from `log_start` on.
    replica: Option<Arc<Partition>>,
}

/// Fetches the partitions' offset ranges from their leaders. If a leader does not respond, falls back to the local
/// replica, or omits the partition if there is none.
async fn ends_of(broker: &Broker, keys: BTreeSet<PartitionKey>) -> HashMap<PartitionKey, End> {
    let known: Vec<_> = keys
        .into_iter()
        .filter_map(|(name, index)| Some((broker.partitions.topic(&name)?, (name, index))))
        .collect();
    let requested: Vec<_> = known.iter().map(|(topic, (_, index))| (&*topic.info, *index)).collect();
    let responses = broker.node.offsets_at_leaders(&requested).await;

    let ends = known.into_iter().zip(responses).filter_map(|((topic, (name, index)), at_leader)| {
        let Lookup::Here(replica) = broker.partitions.partition(&topic, index) else {
            return Some(((name, index), End { offsets: at_leader?, replica: None }));
        };

        let local = replica.offsets().or_else(|_| replica.follower_offsets()).ok();
        let offsets = at_leader.or(local.map(|local| local.log_start..local.high_watermark))?;
        let is_whole = local.is_some_and(|local| local.log_start <= offsets.start);
        Some(((name, index), End { offsets, replica: is_whole.then_some(replica) }))
    });
    ends.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_age_is_estimated_from_end_offset_samples() {
        let mut samples = Vec::new();
        for minute in 0..1000 {
            add_sample(&mut samples, minute * 60_000, minute * 10);
        }
        assert!(samples.len() <= MAX_SAMPLES);
        assert_eq!(since(&samples, 9990), None, "there is no such message yet");
        assert_eq!(since(&samples, 9985), Some(999 * 60_000));
        for offset in 0..9900 {
            let (age, truth) = (999 - since(&samples, offset).unwrap() / 60_000, 999 - (offset / 10 + 1));
            assert!((truth * 3 / 4..=truth).contains(&age), "{offset}: {age} minutes, in truth {truth}");
        }
        add_sample(&mut samples, 60_000_000, 9990);
        assert_eq!(since(&samples, 9989), Some(999 * 60_000), "an idle partition keeps its times");
    }
}
