//! Turns a request into the offsets to which a group goes, or into a refusal.

use std::{collections::BTreeSet, ops::Range};

use alluvium_api::{pauses::Uncommitted, seeks::Jump};
use alluvium_formats::{
    offset_spec::{Bound, SeekTarget},
    topic_partition::TopicPartition,
};

use crate::{Cluster, Offsets, Passed, Plan, Refusal};

/// How far another clock's "now" may be ahead, without being a time in the future.
const MAX_SKEW_MS: i64 = 5_000;

pub enum Target {
    /// A place or a distance that applies to each of the partitions, or with `None` to those with a committed offset.
    Place { place: SeekTarget, partitions: Option<Vec<TopicPartition>> },
    /// Offsets that were recorded earlier, so that retention may have overtaken them.
    Offsets(Offsets),
    /// The offsets from before the last seek.
    Undo(Offsets),
}

pub struct Request {
    pub target: Target,
    /// Leaves a partition alone unless the target is before its committed offset.
    pub back_only: bool,
    /// Where running members continue in partitions without a committed offset.
    pub uncommitted: Option<Uncommitted>,
    pub now_ms: i64,
}

/// A group's place in one partition.
struct Standing<'a> {
    partition: &'a TopicPartition,
    committed: Option<i64>,
    log: Range<i64>,
}

impl Standing<'_> {
    /// Where the group continues. Retention may have overtaken its committed offset.
    fn position(&self) -> i64 {
        self.committed.map_or(self.log.start, |committed| committed.max(self.log.start))
    }

    fn jump(&self, to: i64) -> Jump {
        let position = self.committed.map(|_| self.position());
        let is_moved = self.committed != Some(to);
        let distance = |from: i64, to: i64| if is_moved && from < to { to.abs_diff(from) } else { 0 };
        Jump {
            topic: self.partition.topic.to_string(),
            partition: self.partition.partition,
            from: self.committed,
            to,
            replayed: position.map(|position| distance(to, position)),
            skipped: position.map(|position| distance(position, to)),
            next: None,
        }
    }

    fn lacks(&self, offset: i64) -> Refusal {
        Refusal::NoSuchOffset { partition: self.partition.clone(), offset, log: self.log.clone() }
    }
}

impl Request {
    /// Works out where the seek goes from the offsets that the group has at the moment.
    pub async fn plan<C: Cluster>(&self, cluster: &C) -> Result<Plan, C::Error> {
        let time_ms = self.time_ms();
        if let Some(time_ms) = time_ms
            && time_ms > self.now_ms.saturating_add(MAX_SKEW_MS)
        {
            return Err(cluster.error(Refusal::FutureTime { time_ms }));
        }

        let committed = cluster.committed().await?;
        let partitions = self.partitions(&committed);
        if partitions.is_empty() {
            return Err(cluster.error(Refusal::NothingCommitted));
        }

        // In this order, no offset of a time is beyond the end of its log.
        let by_time = match time_ms {
            Some(time_ms) => cluster.offsets_at(&partitions, time_ms.max(0)).await?,
            None => Offsets::new(),
        };
        let logs = cluster.logs(&partitions).await?;
        let read_topics: BTreeSet<&str> = committed.keys().map(|partition| &*partition.topic).collect();

        let mut plan = Plan::default();
        for (partition, log) in logs {
            let standing =
                Standing { partition: &partition, committed: committed.get(&partition).copied(), log };
            self.check_distance(&standing).map_err(|refusal| cluster.error(refusal))?;
            if let Some(count) = self.records_to_skip() {
                plan.jumps.push(skip(cluster, &standing, count).await?);
                continue;
            }

            let wanted = self.wanted(&standing, &by_time);
            let to = self.destination(&standing, wanted).map_err(|refusal| cluster.error(refusal))?;
            let Range { start, end } = standing.log;
            if to > wanted {
                plan.warnings
                    .push(format!("{partition} has the offsets {start} to {end}, so {wanted} becomes {to}"));
            }
            if standing.committed.is_none() && to > start && read_topics.contains(&*partition.topic) {
                plan.passed_uncommitted.insert(partition.clone(), to.abs_diff(start));
            }
            plan.jumps.push(standing.jump(to));
        }
        Ok(plan)
    }

    /// The time that the seek goes to, if it goes to one.
    pub fn time_ms(&self) -> Option<i64> {
        match self.target {
            Target::Place { place: SeekTarget::Bound(Bound::Time(time_ms)), .. } => Some(time_ms),
            _ => None,
        }
    }

    /// The N of `+N`.
    pub fn records_to_skip(&self) -> Option<u64> {
        match self.target {
            Target::Place { place: SeekTarget::Shift(count @ 1..), .. } if !self.back_only => {
                Some(count.unsigned_abs())
            }
            _ => None,
        }
    }

    fn partitions(&self, committed: &Offsets) -> Vec<TopicPartition> {
        let mut partitions: Vec<TopicPartition> = match &self.target {
            Target::Place { partitions: Some(partitions), .. } => partitions.clone(),
            Target::Place { partitions: None, .. } => committed.keys().cloned().collect(),
            Target::Offsets(offsets) | Target::Undo(offsets) => offsets.keys().cloned().collect(),
        };
        if self.back_only {
            partitions.retain(|partition| committed.contains_key(partition));
        }
        partitions
    }

    /// Without a committed offset, a distance counts from the log start offset, unless the group continues at the end.
    fn check_distance(&self, standing: &Standing<'_>) -> Result<(), Refusal> {
        let is_distance = matches!(self.target, Target::Place { place: SeekTarget::Shift(_), .. });
        let is_at_unknown_place = standing.committed.is_none() && self.uncommitted == Some(Uncommitted::End);
        if is_distance && is_at_unknown_place && !standing.log.is_empty() {
            return Err(Refusal::NothingToCountFrom { partition: standing.partition.clone() });
        }
        Ok(())
    }

    /// The offset that the target names, which the partition may lack.
    fn wanted(&self, standing: &Standing<'_>, by_time: &Offsets) -> i64 {
        let Range { start, end } = standing.log;
        match &self.target {
            Target::Offsets(offsets) | Target::Undo(offsets) => offsets[standing.partition],
            Target::Place { place: SeekTarget::Shift(distance), .. } => {
                standing.position().saturating_add(*distance).min(end).max(start)
            }
            Target::Place { place: SeekTarget::Bound(bound), .. } => {
                // Retention may have overtaken the time's offset since it was looked up.
                let found = by_time.get(standing.partition).filter(|offset| **offset >= 0);
                bound.resolve((start, end), found.map_or(-1, |offset| start.max(*offset)))
            }
        }
    }

    fn destination(&self, standing: &Standing<'_>, wanted: i64) -> Result<i64, Refusal> {
        let Range { start, end } = standing.log;
        if self.back_only
            && let Some(committed) = standing.committed
            && wanted.max(start) >= committed
        {
            return Ok(committed);
        }

        let was_recorded = !matches!(self.target, Target::Place { .. });
        if wanted > end || (wanted < start && !was_recorded) {
            return Err(standing.lacks(wanted));
        }
        Ok(wanted.max(start))
    }
}

/// Passes the next `count` records that the group would get, or as many as there are.
async fn skip<C: Cluster>(cluster: &C, standing: &Standing<'_>, count: u64) -> Result<Jump, C::Error> {
    let from = standing.position();
    let mut passed = Passed::new(count);
    if from < standing.log.end {
        cluster.read(standing.partition, from, &mut passed).await?;
    }

    let to = passed.last_offset.map_or(from, |last| last + 1);
    Ok(Jump { skipped: Some(passed.count), next: passed.first, ..standing.jump(to) })
}
