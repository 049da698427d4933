//! Computes consumer group lag, in records and in time.

use std::{
    collections::{BTreeSet, HashMap},
    ops::Range,
    sync::{Arc, Mutex, PoisonError},
};

use replication::Partition;

use super::Groups;
use crate::{broker::Broker, partitions::Lookup};

/// A snapshot of one group's lag on one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupLag {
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
pub(crate) struct EndOffsetHistory(Mutex<HashMap<PartitionKey, Samples>>);

/// (topic name, partition index).
type PartitionKey = (Arc<str>, i32);

/// (time in milliseconds, end offset) samples, oldest first.
type Samples = Vec<(i64, i64)>;

/// Maximum number of samples kept per partition.
const MAX_SAMPLES: usize = 64;

/// Adds an end offset sample, and drops one if there are more than `MAX_SAMPLES`. Dropping a sample leaves a time gap
/// between its neighbours. The sample with the smallest ratio of gap to age is dropped. Older samples thus become
/// sparser, and the error in a record's estimated age is proportional to that age.
fn add_sample(samples: &mut Samples, now_ms: i64, end: i64) {
    if samples.last().is_none_or(|last| last.1 != end) {
        samples.push((now_ms, end));
    }
    if samples.len() > MAX_SAMPLES {
        let missed = |at: &usize| {
            let (before, after) = (samples[at - 1].0, samples[at + 1].0);
            (after - before).saturating_mul(1_000_000) / (now_ms - before).max(1)
        };
        if let Some(min) = (1..samples.len() - 1).min_by_key(missed) {
            samples.remove(min);
        }
    }
}

/// Returns the time at which the record at `offset` was first known to exist. This is the time of the first sample
/// whose end offset is past `offset`.
fn since(samples: &[(i64, i64)], offset: i64) -> Option<i64> {
    let behind = samples.partition_point(|(_, end)| *end <= offset);
    samples.get(behind).map(|(time, _)| *time)
}

pub(crate) struct Lags {
    pub(crate) known: Vec<GroupLag>,
    /// The committed offsets in partitions that are offline, whose `lag` and `behind_ms` are not known.
    pub(crate) unknown: Vec<GroupLag>,
}

/// The lag of every group and queue on every partition with a committed offset. Coordinators are locked only while their offsets
/// are copied.
pub(crate) async fn lags(broker: &Broker) -> Lags {
    let mut lags = broker.state::<Groups>().commits(broker);
    // Read the committed offsets first and the end offsets second, so that an end offset is never staler than the
    // committed offset.
    let ends =
        ends_of(broker, lags.iter().map(|lag| (Arc::clone(&lag.topic), lag.partition)).collect()).await;
    let now_ms = broker.clock.now_ms();
    let mut history = broker.state::<Groups>().ends.0.lock().unwrap_or_else(PoisonError::into_inner);
    let mut before = std::mem::take(&mut *history);
    let mut unknown = Vec::new();
    lags.retain_mut(|lag| {
        let key = (Arc::clone(&lag.topic), lag.partition);
        let Some((offsets, replica)) = ends.get(&key) else {
            let topic = broker.partitions.topic(&lag.topic);
            unknown.extend(topic.filter(|it| it.check_partition(lag.partition).is_ok()).map(|_| lag.clone()));
            return false;
        };
        let samples = history.entry(key).or_insert_with_key(|key| {
            let mut samples = before.remove(key).unwrap_or_default();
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
            let since = since(samples, committed).unwrap_or(now_ms).min(appended_ms);
            lag.behind_ms = (now_ms - since).max(0);
        }
        true
    });
    Lags { known: lags, unknown }
}

/// A partition's `log_start..high_watermark` range and its local replica. The replica is included only if it still has
/// the records from `log_start` on.
type End = (Range<i64>, Option<Arc<Partition>>);

/// Fetches the partitions' offset ranges from their leaders. If a leader does not respond, falls back to the local
/// replica, or omits the partition if there is none.
async fn ends_of(broker: &Broker, keys: BTreeSet<PartitionKey>) -> HashMap<PartitionKey, End> {
    let known: Vec<_> =
        keys.into_iter().filter_map(|it| Some((broker.partitions.topic(&it.0)?, it))).collect();
    let requested: Vec<_> = known.iter().map(|(topic, (_, index))| (&*topic.info, *index)).collect();
    let responses = broker.node.offsets_at_leaders(&requested).await;
    let ends = known.into_iter().zip(responses).filter_map(|((topic, key), response)| {
        let Lookup::Here(replica) = broker.partitions.partition(&topic, key.1) else {
            return Some((key, (response?, None)));
        };
        let here = replica.offsets().or_else(|_| replica.follower_offsets()).ok();
        let offsets = response.or(here.map(|it| it.log_start..it.high_watermark))?;
        let is_whole = here.is_some_and(|it| it.log_start <= offsets.start);
        Some((key, (offsets, is_whole.then_some(replica))))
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
