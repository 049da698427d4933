//! Finds all that is missing from a mirror's topics and groups, the *obstacles*, and finishes the promotions that have
//! none. A promotion turns copies into ordinary topics. A *reading* has the source's group offsets and high watermarks
//! at one time.
//!
//! The source cannot be fenced, so a quiet period stands in for the end of its writes. A promotion ends only in a round
//! that began after that period, found the source's groups empty, and checked their offsets at the coordinators here.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use alluvium_service_core::access::{
    CLUSTER,
    trail::{self, Actor},
};
use consumer_groups::assigned::PartitionId;
use tokio::time::Instant;

use crate::{
    copying::{
        Context,
        copies::{Copies, differing_topics},
        groups::Group,
        readings::{Progress, Reading},
        repeats,
        source::Key,
    },
    progress::PartitionProgress,
    readiness::{Obstacle, ObstacleKind, schedule_obstacles},
    view::MirroredTopic,
};

const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// Longer than the default interval of automatic commits.
const COMMIT_PERIOD: Duration = Duration::from_millis(5500);

/// Watches for how long the source has been quiet.
#[derive(Default)]
pub(crate) struct Promotions {
    /// Each partition's end at the source, and since when it is known to have that end.
    ends: HashMap<Key, (i64, Instant)>,
    /// The sum of the offsets of each group whose consumers are not members, and since when it is known to have that sum.
    commits: HashMap<String, (i64, Instant)>,
}

/// The topics that stop together.
struct Promotion<'a> {
    topics: HashMap<&'a str, &'a MirroredTopic>,
    /// Whether the whole mirror is promoted.
    is_whole: bool,
}

impl Promotion<'_> {
    fn waits_for(&self, obstacle: &Obstacle) -> bool {
        obstacle.holds_up(|topic| self.is_whole || self.topics.contains_key(topic))
    }
}

/// The promotions under way, by the deadline that identifies each.
fn promotions(reading: &Reading) -> BTreeMap<i64, Promotion<'_>> {
    let mut promotions = BTreeMap::new();
    for topic in reading.mirror.copied() {
        if let Some(id) = topic.promotion() {
            let promotion =
                promotions.entry(id).or_insert_with(|| Promotion { topics: HashMap::new(), is_whole: false });
            promotion.topics.insert(&**topic.name(), &**topic);
            promotion.is_whole |= topic.closes_mirror();
        }
    }
    promotions
}

/// Whether some promotion is held up by none of `obstacles`.
pub(crate) fn any_is_ready(reading: &Reading, obstacles: &[Obstacle]) -> bool {
    promotions(reading)
        .values()
        .any(|promotion| !obstacles.iter().any(|obstacle| promotion.waits_for(obstacle)))
}

/// Finishes the promotions that are complete, and reports what the others wait for.
pub(crate) async fn advance(context: &Context, reading: &Reading, obstacles: &[Obstacle]) {
    let mut waits = BTreeMap::new();
    for (id, promotion) in promotions(reading) {
        let own: Vec<_> = obstacles.iter().filter(|obstacle| promotion.waits_for(obstacle)).collect();
        let outsider = reading.mirror.copied().find(|topic| !promotion.topics.contains_key(&**topic.name()));

        if let Some(first) = own.iter().min_by_key(|obstacle| obstacle.kind) {
            let others = match own.len() - 1 {
                0 => String::new(),
                count => format!(" (and {count} more, which --dry-run lists)"),
            };
            waits.insert(id, format!("{}{others}", first.reason));
        } else if let Some(topic) = outsider.filter(|_| promotion.is_whole) {
            waits.insert(id, format!("topic '{}' is not part of the promotion yet", topic.name()));
        } else {
            let checked =
                promotion.topics.values().map(|topic| (topic.id(), topic.indexes().len())).collect();
            match context.finish_promotion(id, checked).await {
                Ok(()) => record_promoted(context, &promotion),
                Err(error) => _ = waits.insert(id, error.reason),
            }
        }
    }
    context.report(|report| report.promotions = waits);
}

/// Adds the promoted topics to the audit trail. A promotion that has just gained a topic or a partition has none yet.
fn record_promoted(context: &Context, promotion: &Promotion<'_>) {
    let view = crate::view::current(&context.broker);
    let Some(mirror) = view.mirrors.get(&context.name) else { return };

    for topic in promotion.topics.values().filter(|topic| !mirror.wants(topic.name())) {
        let what = format!("promoted topic '{}' of mirror '{}'", topic.name(), mirror.name);
        let change = trail::Change::new("mirror_promoted", CLUSTER, what).in_topic(topic.name());
        trail::record(&context.broker, Actor::Broker("the copy is complete"), change);
    }
}

impl Promotions {
    pub(crate) fn note_changes(&mut self, reading: &Reading) {
        self.ends.retain(|key, (end, _)| reading.ends.get(key) == Some(end));
        for (key, end) in &reading.ends {
            if !self.ends.contains_key(key) {
                self.ends.insert(key.clone(), (*end, reading.ended));
            }
        }

        let earlier = std::mem::take(&mut self.commits);
        for group in reading.groups.all.iter().filter(|group| group.is_simple) {
            let sum = group.offsets.iter().fold(0_i64, |sum, (_, offset, _)| sum.wrapping_add(*offset));
            let unchanged = earlier.get(&*group.id).filter(|(earlier_sum, _)| *earlier_sum == sum);
            self.commits.insert(group.id.to_string(), unchanged.copied().unwrap_or((sum, reading.ended)));
        }
    }

    /// All obstacles but those of [`offset_obstacles`].
    pub(crate) fn obstacles(
        &self,
        context: &Context,
        reading: &Reading,
        progress: &Progress,
    ) -> Vec<Obstacle> {
        let mut obstacles = missing_topics(context, reading);
        obstacles.extend(reading.groups.problem.clone().map(Obstacle::of_source));

        for topic in reading.mirror.copied() {
            let name = topic.name();
            let found_before = obstacles.len();
            let source = reading.cluster.topics.get(name);
            if source.is_some_and(|source| source.leaders.len() > topic.indexes().len()) {
                let reason = format!("the source has added partitions to {name}");
                obstacles.push(Obstacle::of_topic(ObstacleKind::MissingTopic, name, reason));
            }
            for index in topic.indexes() {
                let local = progress.get(&PartitionId::new(topic.id(), index));
                for (kind, reason) in self.check_partition(&(Arc::clone(name), index), reading, local) {
                    let obstacle = Obstacle::of_topic(kind, name, format!("{name}-{index}: {reason}"));
                    obstacles.push(Obstacle { partition: Some(index), ..obstacle });
                }
            }
            if obstacles.len() > found_before && reading.mirror.excludes(name) {
                let reason = format!(
                    "topic '{name}' is excluded, but its copy began before that: to stop it as it is, run 'alluvium \
                     mirror failover {} {name} --yes'",
                    context.name
                );
                obstacles.push(Obstacle::of_topic(ObstacleKind::ExcludedTopic, name, reason));
            }
        }

        for group in &reading.groups.all {
            obstacles.extend(self.check_group(group, reading));
        }
        obstacles.extend(schedule_obstacles(&context.broker, &reading.mirror));
        obstacles.extend(repeats::warnings(reading));
        obstacles
    }

    fn check_group(&self, group: &Group, reading: &Reading) -> Vec<Obstacle> {
        let id = &*group.id;
        let mut found = Vec::new();
        let has_committed_recently =
            |(_, since): &(i64, Instant)| reading.began.saturating_duration_since(*since) < COMMIT_PERIOD;
        if group.is_active {
            let reason = format!("group '{id}' still has members at the source");
            found.push(of_group(ObstacleKind::ActiveGroup, group, wanted_topics(group, reading), reason));
        } else if self.commits.get(id).is_some_and(has_committed_recently) {
            let reason = format!(
                "group '{id}' has to be without commits at the source for 5 s, because its consumers are not members"
            );
            found.push(of_group(ObstacleKind::Offsets, group, wanted_topics(group, reading), reason));
        }

        let mut topics: BTreeSet<_> = group.behind_start.keys().cloned().collect();
        topics.retain(|topic| reading.mirror.wants(topic));
        if !topics.is_empty() {
            let unread: i64 = topics.iter().map(|topic| group.behind_start[topic]).sum();
            let reason = format!(
                "group '{id}' has yet to read {unread} offsets below the mirror's start position: let it read them at the \
                 source, or add it to groups.exclude"
            );
            found.push(of_group(ObstacleKind::BehindStart, group, topics, reason));
        }
        found
    }

    /// A partition is ready if it is copied without a problem, and all of these hold:
    /// 1. Its end at the source has not moved for `QUIET_PERIOD`.
    /// 2. The copy has caught up within that period, and ends at the same offset. The ends are compared only once 1 holds.
    /// 3. No transaction is open in the copy.
    fn check_partition(
        &self,
        key: &Key,
        reading: &Reading,
        local: Option<&PartitionProgress>,
    ) -> Vec<(ObstacleKind, String)> {
        let failed = |reason: &str| vec![(ObstacleKind::Failed, reason.to_owned())];
        let Some(local) = local else { return failed("it has no leader here") };
        if let Some((_, reason)) = &local.problem {
            return failed(reason);
        }
        let Some((source_end, unchanged_since)) = self.ends.get(key) else {
            return failed("the source does not report its end");
        };

        let mut found = Vec::new();
        let is_quiet = reading.began.saturating_duration_since(*unchanged_since) >= QUIET_PERIOD;
        // Equal ends do not prove equal records. A leader that has recently caught up has compared the last one.
        let has_caught_up_recently =
            local.behind_ms.is_some_and(|behind_ms| behind_ms <= QUIET_PERIOD.as_millis() as i64);
        if !is_quiet {
            found
                .push((ObstacleKind::Writes, "it has to be without writes at the source for 5 s".to_owned()));
        }
        if !has_caught_up_recently || (is_quiet && local.high_watermark != *source_end) {
            let reason = format!(
                "the copy ends at offset {}, and has not caught up with {source_end}",
                local.high_watermark
            );
            found.push((ObstacleKind::Lag, reason));
        }
        if local.open_transactions > 0 {
            let reason = format!("a transaction is open at offset {}", local.last_stable);
            found.push((ObstacleKind::OpenTransaction, reason));
        }
        found
    }
}

/// The topics that the mirror wants, and has no copy of.
fn missing_topics(context: &Context, reading: &Reading) -> Vec<Obstacle> {
    let mirror = &reading.mirror;
    let mut obstacles = Vec::new();
    for (name, topic) in &reading.cluster.topics {
        if topic.is_internal || !mirror.wants(name) || mirror.topics.contains_key(name) {
            continue;
        }
        if context.is_temporary(name) {
            continue;
        }
        let reason = match context.skip_reason(name) {
            Some(reason) => format!("topic '{name}' is not copied: {reason}"),
            None => format!("topic '{name}' is not copied yet"),
        };
        obstacles.push(Obstacle::of_topic(ObstacleKind::MissingTopic, name, reason));
    }
    obstacles.sort_by(|one, next| one.topics.cmp(&next.topics));
    obstacles
}

/// The groups whose offsets here are not those of the reading. `errors` has the reasons of failed commits, by group.
pub(crate) fn offset_obstacles(
    reading: &Reading,
    copies: &Copies,
    errors: &BTreeMap<String, String>,
) -> Vec<Obstacle> {
    let mirror = &reading.mirror;
    let mut obstacles = Vec::new();
    for group in &reading.groups.all {
        let id = &*group.id;
        let note = copies.notes.get(id).filter(|note| !note.uncopied.is_empty());
        if let Some(note) = note {
            let topics = mirror.copied().filter(|topic| note.uncopied.contains(&topic.id()));
            let topics = topics.map(|topic| Arc::clone(topic.name())).collect();
            obstacles.push(of_group(ObstacleKind::UncopiedGroup, group, topics, mirror.explain_uncopied(id)));
        } else if copies.held(id).is_some() {
            let reason = format!(
                "group '{id}' has committed other offsets here: 'alluvium mirror recopy {} {id}' replaces them",
                mirror.name
            );
            obstacles.push(of_group(ObstacleKind::MovedGroup, group, BTreeSet::new(), reason));
        }

        let differing = differing_topics(group, mirror, copies.delivered(id));
        if let Some(reason) = errors.get(id) {
            obstacles.push(of_group(
                ObstacleKind::Offsets,
                group,
                wanted_topics(group, reading),
                reason.clone(),
            ));
        } else if reading.groups.unread.contains(id) {
            let reason = format!("the offsets of group '{id}' cannot be read at the source");
            obstacles.push(of_group(ObstacleKind::Offsets, group, BTreeSet::new(), reason));
        } else if !group.is_active
            && let Some(topic) = differing.first()
        {
            let reason = format!("the last offsets of group '{id}' in topic '{topic}' are not copied yet");
            obstacles.push(of_group(ObstacleKind::Offsets, group, differing, reason));
        }
    }
    obstacles
}

/// The groups that an operator can wait for.
pub(crate) fn known_groups(reading: &Reading) -> HashSet<String> {
    let is_known = |group: &&Group| {
        group.is_active
            || reading.groups.unread.contains(&*group.id)
            || !wanted_topics(group, reading).is_empty()
    };
    reading.groups.all.iter().filter(is_known).map(|group| group.id.to_string()).collect()
}

fn wanted_topics(group: &Group, reading: &Reading) -> BTreeSet<Arc<str>> {
    let mut topics: BTreeSet<_> = group.offsets.iter().map(|((name, _), ..)| Arc::clone(name)).collect();
    topics.retain(|name| reading.mirror.wants(name));
    topics
}

fn of_group(kind: ObstacleKind, group: &Group, topics: BTreeSet<Arc<str>>, reason: String) -> Obstacle {
    let topics = topics.iter().map(|topic| topic.to_string()).collect();
    Obstacle { kind, topics, partition: None, group: Some(group.id.to_string()), reason }
}
