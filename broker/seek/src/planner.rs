//! Turns a request into the offsets to which a group goes, or into a refusal.

use std::{collections::BTreeSet, ops::Range};

use alluvium_api::{pauses::Uncommitted, seeks::Jump};
use alluvium_formats::{
    offset_spec::{Bound, SeekTarget},
    topic_partition::TopicPartition,
};

use crate::{
    Cluster, Offsets, Plan, Refusal,
    counting::{Count, Counter, pass, start_of_last},
};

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

    /// The offsets that the group reads again or passes, if it moves to `to`.
    fn crossed(&self, to: i64) -> Range<i64> {
        let position = self.position().min(self.log.end);
        let is_moved = self.committed.is_some_and(|committed| committed != to);
        if is_moved { position.min(to)..position.max(to) } else { to..to }
    }

    /// `count` has the records that the move crosses.
    fn jump(&self, to: i64, count: Count) -> Jump {
        let is_back = to < self.position();
        let (replayed, skipped) = if is_back { (count.records, 0) } else { (0, count.records) };
        Jump {
            topic: self.partition.topic.to_string(),
            partition: self.partition.partition,
            from: self.committed,
            to,
            replayed: self.committed.and(Some(replayed)),
            skipped: self.committed.and(Some(skipped)),
            upper_bound: count.is_upper_bound,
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
            && Bound::Time(time_ms).is_in_future(self.now_ms)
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
        let mut counter = Counter::new();
        for (partition, log) in logs {
            let standing =
                Standing { partition: &partition, committed: committed.get(&partition).copied(), log };
            self.check_distance(&standing).map_err(|refusal| cluster.error(refusal))?;
            if let Some(count) = self.records_to_skip() {
                plan.jumps.push(skip(cluster, &standing, count).await?);
                continue;
            }

            let wanted = self.wanted(cluster, &standing, &by_time).await?;
            let to = self.destination(&standing, wanted).map_err(|refusal| cluster.error(refusal))?;
            let Range { start, end } = standing.log;
            if to > wanted {
                plan.warnings
                    .push(format!("{partition} has the offsets {start} to {end}, so {wanted} becomes {to}"));
            }
            if standing.committed.is_none() && to > start && read_topics.contains(&*partition.topic) {
                let unread = counter.count(cluster, &partition, start..to).await;
                if unread.records > 0 {
                    plan.passed_uncommitted.insert(partition.clone(), unread);
                }
            }

            let count = counter.count(cluster, &partition, standing.crossed(to)).await;
            plan.jumps.push(standing.jump(to, count));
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
    async fn wanted<C: Cluster>(
        &self,
        cluster: &C,
        standing: &Standing<'_>,
        by_time: &Offsets,
    ) -> Result<i64, C::Error> {
        let partition = standing.partition;
        let Range { start, end } = standing.log;
        let place = match &self.target {
            Target::Offsets(offsets) | Target::Undo(offsets) => return Ok(offsets[partition]),
            Target::Place { place, .. } => *place,
        };

        let position = standing.position().min(end);
        match place {
            SeekTarget::Shift(distance @ ..0) => {
                start_of_last(cluster, partition, start..position, distance.unsigned_abs()).await
            }
            // A distance forwards gets here only with `back_only`, which leaves the group where it is.
            SeekTarget::Shift(_) => Ok(position),
            SeekTarget::Bound(Bound::BeforeEnd(count @ 1..)) => {
                start_of_last(cluster, partition, start..end, count.unsigned_abs()).await
            }
            SeekTarget::Bound(bound) => {
                // Retention may have overtaken the time's offset since it was looked up.
                let found = by_time.get(partition).filter(|offset| **offset >= 0);
                Ok(bound.resolve((start, end), found.map_or(-1, |offset| start.max(*offset))))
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
    let passed = pass(cluster, standing.partition, from..standing.log.end, count).await?;
    if passed.held_back > 0 {
        let partition = standing.partition.clone();
        return Err(cluster.error(Refusal::OpenTransaction { partition, readable: passed.count }));
    }

    let to = passed.last_offset.map_or(from, |last| last + 1);
    Ok(Jump { skipped: Some(passed.count), next: passed.first, ..standing.jump(to, Count::default()) })
}
