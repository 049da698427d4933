//! Decides when nothing is missing from the topics of a promotion.
//!
//! The source cannot be fenced, so a quiet period stands in for the end of its writes. A promotion ends only in a pass
//! that began after that period, found the source's groups empty, and copied all their offsets.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use alluvium_service::operations::mirrors::{MirroredTopic, PartitionId, PartitionProgress};
use tokio::time::Instant;

use crate::{
    Context,
    offsets::{Problem, Progress, SourceState},
    source::Key,
};

const QUIET_PERIOD: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Promotions {
    /// Each partition's end at the source, and since when it is known to have that end.
    ends: HashMap<Key, (i64, Instant)>,
}

fn promotions(source_state: &SourceState) -> BTreeMap<i64, Vec<&MirroredTopic>> {
    let mut promotions: BTreeMap<i64, Vec<&MirroredTopic>> = BTreeMap::new();
    for topic in source_state.mirror.copied() {
        if let Some(promotion) = topic.promotion() {
            promotions.entry(promotion).or_default().push(topic);
        }
    }
    promotions
}

/// The promotion of a whole mirror needs a copy of each topic that the mirror wants.
fn check_whole(
    context: &Context,
    topics: &[&MirroredTopic],
    source_state: &SourceState,
) -> Result<(), String> {
    if !topics.iter().any(|it| it.closes_mirror()) {
        return Ok(());
    }
    let names: HashSet<&str> = topics.iter().map(|topic| &**topic.name()).collect();
    let wanted = source_state
        .cluster
        .topics
        .iter()
        .filter(|(name, it)| !it.is_internal && source_state.mirror.wants(name));
    let Some(name) = wanted.map(|(name, _)| &**name).filter(|it| !names.contains(it)).min() else {
        return Ok(());
    };
    Err(match context.host.skip_reason(&context.name, name) {
        Some(reason) => format!("topic '{name}' is not copied: {reason}"),
        None => format!("topic '{name}' is not part of the promotion yet"),
    })
}

impl Promotions {
    pub(crate) fn note_ends(&mut self, source_state: &SourceState) {
        let now = Instant::now();
        self.ends.retain(|key, (end, _)| source_state.ends.get(key) == Some(end));
        for (key, end) in &source_state.ends {
            if !self.ends.contains_key(key) {
                self.ends.insert(key.clone(), (*end, now));
            }
        }
    }

    /// Whether a promotion needs only this pass's offsets.
    pub(crate) fn any_is_ready(&self, source_state: &SourceState, progress: &Progress) -> bool {
        promotions(source_state).values().any(|topics| self.check(topics, source_state, progress).is_ok())
    }

    /// Finishes the promotions that are complete, and reports what the others wait for.
    pub(crate) async fn advance(
        &self,
        context: &Context,
        source_state: &SourceState,
        progress: &Progress,
        problems: &[Problem],
    ) {
        let mut waits = BTreeMap::new();
        for (promotion, topics) in promotions(source_state) {
            let concerns = |it: &&Problem| {
                it.topics.as_ref().is_none_or(|ids| topics.iter().any(|it| ids.contains(&it.id())))
            };
            let mut result = check_whole(context, &topics, source_state)
                .and_then(|()| self.check(&topics, source_state, progress))
                .and_then(|()| problems.iter().find(concerns).map_or(Ok(()), |it| Err(it.reason.clone())));
            if result.is_ok() {
                let checked = topics.iter().map(|it| (it.id(), it.indexes().len())).collect();
                result = context
                    .host
                    .finish_promotion(&context.name, promotion, checked)
                    .await
                    .map_err(|error| error.reason);
            }
            waits.extend(result.err().map(|reason| (promotion, reason)));
        }
        context.host.report(&context.name, |report| report.promotions = waits);
    }

    /// Fails with the first thing to wait for.
    fn check(
        &self,
        topics: &[&MirroredTopic],
        source_state: &SourceState,
        progress: &Progress,
    ) -> Result<(), String> {
        for topic in topics {
            let name = topic.name();
            if source_state
                .cluster
                .topics
                .get(name)
                .is_some_and(|it| it.leaders.len() > topic.indexes().len())
            {
                return Err(format!("the source has added partitions to {name}"));
            }
            for index in topic.indexes() {
                let local = progress.get(&PartitionId::new(topic.id(), index));
                self.check_partition(&(Arc::clone(name), index), source_state, local)
                    .map_err(|reason| format!("{name}-{index}: {reason}"))?;
            }
        }
        let names: HashSet<_> = topics.iter().map(|topic| topic.name()).collect();
        let mut active = source_state.groups.all.iter().filter(|it| it.is_active);
        match active.find(|group| group.offsets.iter().any(|((name, _), ..)| names.contains(name))) {
            Some(group) => Err(format!("group '{}' still has members at the source", group.id)),
            None => Ok(()),
        }
    }

    fn check_partition(
        &self,
        key: &Key,
        source_state: &SourceState,
        local: Option<&PartitionProgress>,
    ) -> Result<(), String> {
        let local = local.ok_or("it has no leader here")?;
        if let Some((_, reason)) = &local.problem {
            return Err(reason.clone());
        }
        let (end, since) = self.ends.get(key).ok_or("the source does not report its end")?;
        if source_state.began.saturating_duration_since(*since) < QUIET_PERIOD {
            return Err("it has to be without writes at the source for 5 s".to_owned());
        }
        // Equal ends do not prove equal records. A leader that has recently caught up has compared the last one.
        if local.high_watermark != *end
            || local.behind_ms.is_none_or(|it| it > QUIET_PERIOD.as_millis() as i64)
        {
            return Err(format!(
                "the copy ends at offset {}, and has not caught up with {end}",
                local.high_watermark
            ));
        }
        match local.open_transactions {
            0 => Ok(()),
            _ => Err(format!("a transaction is open at offset {}", local.last_stable)),
        }
    }
}
