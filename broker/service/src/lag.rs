//! How far consumer groups are behind, in messages and in time.

use std::{
    collections::{BTreeSet, HashMap},
    ops::Range,
    sync::{Arc, Mutex, PoisonError},
};

use replication::Partition;

use crate::{broker::Broker, partitions::Lookup};

/// The lag of one group on one partition, from one reading.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupLag {
    /// The group.
    pub group: Arc<str>,
    /// The topic.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: i32,
    /// The committed offset.
    pub committed: i64,
    /// Messages between it and the high watermark; never negative.
    pub lag: i64,
    /// For how long the first of these messages has been there, at least.
    pub behind_ms: i64,
}

/// The ends that readings of the lag saw: each time with the end of the partition at that time, oldest first.
#[derive(Debug, Default)]
pub struct Ends(Mutex<HashMap<Place, Seen>>);

/// A topic and one of its partitions.
type Place = (Arc<str>, i32);

/// Times in milliseconds, each with the end then.
type Seen = Vec<(i64, i64)>;

/// How many ends are remembered for a partition.
const REMEMBERED: usize = 64;

/// Adds an end. When there are too many, the one goes whose neighbours are nearest to each other, measured by how long ago they were: an age
/// that is found later is short by a part of itself, not by a fixed time.
fn remember(seen: &mut Seen, now_ms: i64, end: i64) {
    if seen.last().is_none_or(|last| last.1 != end) {
        seen.push((now_ms, end));
    }
    if seen.len() > REMEMBERED {
        let missed = |at: &usize| {
            let (before, after) = (seen[at - 1].0, seen[at + 1].0);
            (after - before).saturating_mul(1_000_000) / (now_ms - before).max(1)
        };
        if let Some(least) = (1..seen.len() - 1).min_by_key(missed) {
            seen.remove(least);
        }
    }
}

/// Since when there has been a message at `offset`, as far as it was seen.
fn since(seen: &[(i64, i64)], offset: i64) -> Option<i64> {
    let behind = seen.partition_point(|(_, end)| *end <= offset);
    seen.get(behind).map(|(time, _)| *time)
}

/// The lag of every group on every partition it committed for. Requests of groups wait only while the commits are copied.
pub async fn lags(broker: &Broker) -> Vec<GroupLag> {
    let mut lags = broker.groups.commits(broker);
    // The ends are read after the commits, so they can only be further on.
    let ends =
        ends_of(broker, lags.iter().map(|lag| (Arc::clone(&lag.topic), lag.partition)).collect()).await;
    let now_ms = broker.clock.now_ms();
    let mut seen = broker.groups.ends.0.lock().unwrap_or_else(PoisonError::into_inner);
    let mut before = std::mem::take(&mut *seen);
    lags.retain_mut(|lag| {
        let place = (Arc::clone(&lag.topic), lag.partition);
        let Some((offsets, replica)) = ends.get(&place) else { return false };
        let seen = seen.entry(place).or_insert_with_key(|place| {
            let mut seen = before.remove(place).unwrap_or_default();
            remember(&mut seen, now_ms, offsets.end);
            seen
        });
        // A client may commit any number, but no group is behind by records below the log's start, which are deleted.
        let committed = lag.committed.max(offsets.start);
        lag.lag = (offsets.end - committed).max(0);
        if lag.lag > 0 {
            // The message is as old as the last one of its segment, or older. In the segment that grows this says little, but for that
            // the ends were seen.
            let appended_ms = replica.as_ref().map_or(now_ms, |replica| replica.appended_ms(committed));
            let since = since(seen, committed).unwrap_or(now_ms).min(appended_ms);
            lag.behind_ms = (now_ms - since).max(0);
        }
        true
    });
    lags
}

/// The committed offsets of a partition, and its replica here if that reaches as far back.
type End = (Range<i64>, Option<Arc<Partition>>);

/// Asks the leaders of partitions for their ends. If a leader does not answer, the replica here counts; without one, the partition is
/// left out.
async fn ends_of(broker: &Broker, places: BTreeSet<Place>) -> HashMap<Place, End> {
    let known: Vec<_> =
        places.into_iter().filter_map(|it| Some((broker.partitions.topic(&it.0)?, it))).collect();
    let asked: Vec<_> = known.iter().map(|(topic, (_, index))| (&*topic.info, *index)).collect();
    let answers = broker.node.offsets_at_leaders(&asked).await;
    let ends = known.into_iter().zip(answers).filter_map(|((topic, place), answer)| {
        let Lookup::Here(replica) = broker.partitions.partition(&topic, place.1) else {
            return Some((place, (answer?, None)));
        };
        let here = replica.offsets().or_else(|_| replica.follower_offsets()).ok();
        let offsets = answer.or(here.map(|it| it.log_start..it.high_watermark))?;
        let is_whole = here.is_some_and(|it| it.log_start <= offsets.start);
        Some((place, (offsets, is_whole.then_some(replica))))
    });
    ends.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_of_a_message_is_known_from_the_ends() {
        let mut seen = Vec::new();
        for minute in 0..1000 {
            remember(&mut seen, minute * 60_000, minute * 10);
        }
        assert!(seen.len() <= REMEMBERED);
        assert_eq!(since(&seen, 9990), None, "there is no such message yet");
        assert_eq!(since(&seen, 9985), Some(999 * 60_000));
        for offset in 0..9900 {
            let (age, truth) = (999 - since(&seen, offset).unwrap() / 60_000, 999 - (offset / 10 + 1));
            assert!((truth * 3 / 4..=truth).contains(&age), "{offset}: {age} minutes, in truth {truth}");
        }
        remember(&mut seen, 60_000_000, 9990);
        assert_eq!(since(&seen, 9989), Some(999 * 60_000), "a partition at rest keeps its times");
    }
}
