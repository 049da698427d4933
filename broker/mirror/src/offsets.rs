//! Copies group offsets, in passes.
//!
//! An application's input offset can arrive before its output records, and a failover would then skip that input for good.
//! So each pass, in this order:
//! 1. reads the groups' offsets,
//! 2. reads the source's high watermarks,
//! 3. waits until the last stable offsets here have reached them,
//! 4. commits the offsets.
//!
//! Partitions that cannot be copied or have never caught up are not awaited, and their own offsets are clamped. One whose
//! source is unreachable is awaited for as long as that lasts.
//!
//! An application may delete its input once it has committed, as Kafka Streams does. So the logs here follow only those
//! log start offsets of the source that were seen before a completed pass began (but see `limit_start_delay`).

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use alluvium_service::operations::mirrors::{
    GroupKind, GroupOffset, GroupOffsets, Mirror, MirroredTopic, PartitionId, PartitionProgress,
};
use futures_util::{FutureExt, StreamExt, stream};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::{
    Context, TICK,
    groups::{self, Group, Groups},
    promotion::Promotions,
    source::{Cluster, Key, Source},
    topics,
};

/// Unchanged offsets are sent again this often, because their group may have had members here, or they were deleted.
const RESEND_INTERVAL: Duration = Duration::from_secs(60);
/// After this time, a partition that has caught up without reaching a pass's target never will.
const LONG_PASS: Duration = Duration::from_secs(60);
const CONCURRENT_COMMITS: usize = 128;
/// The most offsets in one commit.
const OFFSETS_PER_COMMIT: usize = 1000;
/// Kafka's ID of the source of a value that is set on a group.
const GROUP_OVERRIDE: i8 = 8;

pub(crate) type Progress = HashMap<PartitionId, PartitionProgress>;

/// What one pass has read from the source.
pub(crate) struct SourceState {
    /// When the pass began.
    pub(crate) began: Instant,
    /// As of before the reads.
    pub(crate) mirror: Arc<Mirror>,
    pub(crate) cluster: Cluster,
    pub(crate) groups: Groups,
    /// A partition is missing if its leader has not responded.
    pub(crate) ends: HashMap<Key, i64>,
}

/// Why offsets were not copied.
pub(crate) struct Problem {
    /// The topics of those offsets, if they are known.
    pub(crate) topics: Option<HashSet<Uuid>>,
    pub(crate) reason: String,
}

impl From<String> for Problem {
    fn from(reason: String) -> Self {
        Self { topics: None, reason }
    }
}

struct OffsetCopier<'a> {
    context: &'a Context,
    source: Source,
    promotions: Promotions,
    /// What the coordinators here have accepted since `resent`.
    sent: HashMap<String, GroupOffsets>,
    resent: Instant,
    /// The share groups whose settings have been copied.
    configured: HashSet<String>,
    /// The source's new log start offsets, as of the last pass.
    starts: Vec<(PartitionId, i64)>,
}

pub(crate) async fn run(context: &Context) {
    let mut copier = OffsetCopier {
        context,
        source: context.source(),
        promotions: Promotions::default(),
        sent: HashMap::new(),
        resent: Instant::now(),
        configured: HashSet::new(),
        starts: Vec::new(),
    };
    loop {
        let began = Instant::now();
        let mirror = context.host.mirror(&context.name).filter(|it| it.copied().next().is_some());
        let is_idle = mirror.is_none();
        if let Some(mirror) = mirror
            && let Err(reason) = copier.run_pass(mirror).await
        {
            copier.report_wait(reason);
        }
        // A promotion does not wait for the interval.
        let is_promoting = || context.host.mirror(&context.name).is_some_and(|it| has_promotion(&it));
        loop {
            sleep(TICK).await;
            if is_idle
                || began.elapsed() + TICK / 2 >= context.settings.offset_sync_interval
                || is_promoting()
            {
                break;
            }
        }
    }
}

fn has_promotion(mirror: &Mirror) -> bool {
    mirror.copied().any(|it| it.promotion().is_some())
}

/// Whether group offsets wait for a partition.
fn is_awaited(topic: &MirroredTopic, index: i32, progress: Option<&PartitionProgress>) -> bool {
    let has_caught_up = topic.caught_up_ms().is_some() || progress.is_some_and(|it| it.behind_ms.is_some());
    has_caught_up && progress.is_none_or(|it| !it.is_uncopyable) && topic.divergence(index).is_none()
}

impl OffsetCopier<'_> {
    async fn run_pass(&mut self, mirror: Arc<Mirror>) -> Result<(), String> {
        let Context { host, name, settings, .. } = self.context;
        let began = Instant::now();
        // The promotion of a whole mirror must not miss a new topic.
        let is_closing = mirror.copied().any(|it| it.closes_mirror());
        let names = (!is_closing).then(|| mirror.copied().map(|it| &**it.name()).collect());
        let cluster = self.source.metadata(names, false).await?;
        let groups = groups::read(&self.source, &cluster, settings).await;
        let leaders = mirror.copied().flat_map(|topic| {
            let cluster = &cluster;
            topic.indexes().filter_map(move |index| {
                Some((
                    (Arc::clone(topic.name()), index),
                    cluster.leader(topic.name(), topic.source_id, index).ok()?,
                ))
            })
        });
        let ends = self.source.ends(leaders.collect()).await;
        let source_state = SourceState { began, mirror, cluster, groups, ends };
        self.promotions.note_ends(&source_state);
        let progress = self.wait_for_records(&source_state).await?;
        let is_ready = self.promotions.any_is_ready(&source_state, &progress);
        if is_ready || self.resent.elapsed() >= RESEND_INTERVAL {
            self.sent.clear();
            self.resent = began;
        }
        let copies: Vec<_> = source_state
            .groups
            .all
            .iter()
            .filter_map(|group| copy_of(group, &source_state, &progress))
            .collect();
        let count = copies.len();
        let mut problems = self.commit(copies).await;
        problems.extend(source_state.groups.problem.clone().map(Problem::from));
        host.report(name, |report| {
            report.groups = count;
            report.offsets_read = if problems.is_empty() { Some(began) } else { report.offsets_read };
            report.offsets_problem = problems.first().map(|it| it.reason.clone());
        });
        self.follow_starts(&progress, problems.is_empty()).await;
        self.promotions.advance(self.context, &source_state, &progress, &problems).await;
        Ok(())
    }

    async fn follow_starts(&mut self, progress: &Progress, is_complete: bool) {
        let new = progress.iter().filter_map(|(partition, it)| Some((*partition, it.new_start?)));
        let earlier = std::mem::replace(&mut self.starts, new.collect());
        if !earlier.is_empty() && is_complete {
            self.context.host.follow_starts(&self.context.name, &earlier).await;
        }
    }

    /// Waits until each awaited partition has all that the source had after the offsets were read.
    async fn wait_for_records(&self, source_state: &SourceState) -> Result<Progress, String> {
        let Context { host, name, .. } = self.context;
        let mut interval = TICK / 10;
        loop {
            let progress = host.progress(name).await;
            let Some(current) = host.mirror(name) else { return Err("the mirror is deleted".to_owned()) };
            self.store_caught_up(&current, &progress).await;
            let Some(wait) = first_wait(source_state, &current, &progress)? else { return Ok(progress) };
            if source_state.began.elapsed() > 5 * TICK {
                self.report_wait(wait);
            }
            sleep(interval).await;
            interval = (2 * interval).min(5 * TICK);
        }
    }

    fn report_wait(&self, reason: String) {
        let Context { host, name, .. } = self.context;
        let promotions: Vec<_> = host
            .mirror(name)
            .iter()
            .flat_map(|mirror| mirror.copied())
            .filter_map(|topic| topic.promotion())
            .collect();
        host.report(name, |report| {
            report.promotions = promotions.into_iter().map(|it| (it, reason.clone())).collect();
            report.offsets_problem = Some(reason);
        });
    }

    /// Makes it known to later leaders and controllers that a topic has caught up.
    async fn store_caught_up(&self, mirror: &Mirror, progress: &Progress) {
        let now_ms = self.context.now_ms();
        let times = mirror.copied().filter_map(|topic| {
            let live = topic.indexes().filter(|index| topic.divergence(*index).is_none());
            let behind = live
                .map(|index| progress.get(&PartitionId::new(topic.id(), index))?.behind_ms)
                .collect::<Option<Vec<_>>>()?;
            Some((&**topic, now_ms - behind.into_iter().max()?))
        });
        // The next pass tries again.
        let _ = self.context.host.store_caught_up(&self.context.name, times.collect()).await;
    }

    async fn commit(&mut self, mut copies: Vec<GroupOffsets>) -> Vec<Problem> {
        let host = &self.context.host;
        let current: HashSet<_> = copies.iter().map(|copy| &copy.group).collect();
        self.sent.retain(|group, _| current.contains(group));
        self.configured.retain(|group| current.contains(group));
        copies.retain(|it| self.sent.get(&it.group) != Some(it));

        let mut problems = Vec::new();
        if let Err(reason) = self.copy_settings(&copies).await {
            problems.push(Problem::from(reason));
        }

        let commits = copies.into_iter().map(|copy| {
            async move {
                for offsets in copy.offsets.chunks(OFFSETS_PER_COMMIT) {
                    let part = GroupOffsets {
                        group: copy.group.clone(),
                        kind: copy.kind,
                        offsets: offsets.to_vec(),
                    };
                    host.commit(part).await.map_err(|it| Problem {
                        topics: Some(copy.offsets.iter().map(|it| it.partition.topic_id).collect()),
                        reason: format!(
                            "the offsets of group '{}' cannot be stored here: {}",
                            copy.group, it.reason
                        ),
                    })?;
                }
                Ok(copy)
            }
            .boxed()
        });
        let commits: Vec<_> = commits.collect();
        let mut commits = stream::iter(commits).buffer_unordered(CONCURRENT_COMMITS);
        while let Some(result) = commits.next().await {
            match result {
                Ok(copy) => _ = self.sent.insert(copy.group.clone(), copy),
                Err(problem) => problems.push(problem),
            }
        }
        problems
    }

    async fn copy_settings(&mut self, copies: &[GroupOffsets]) -> Result<(), String> {
        let new =
            copies.iter().filter(|it| it.kind == GroupKind::Share && !self.configured.contains(&it.group));
        let names: Vec<_> = new.map(|copy| copy.group.as_str()).collect();
        for result in topics::describe_configs(&self.source, topics::GROUP, &names).await? {
            let group = result.resource_name.to_string();
            let own = result.configs.iter().filter(|it| it.config_source == GROUP_OVERRIDE);
            let settings: BTreeMap<_, _> = own
                .filter_map(|config| Some((config.name.to_string(), config.value.as_ref()?.to_string())))
                .collect();
            match self.context.host.copy_group_settings(&group, settings).await {
                Err(error) if error.error.is_retriable() => return Err(error.reason),
                Err(error) => tracing::warn!(
                    mirror = self.context.name,
                    group,
                    "the group's settings are not copied: {}",
                    error.reason
                ),
                Ok(()) if result.error_code != 0 => {
                    tracing::warn!(
                        mirror = self.context.name,
                        group,
                        "the group's settings are not copied: {}",
                        crate::source::explain(result.error_code)
                    );
                }
                Ok(()) => {}
            }
            self.configured.insert(group);
        }
        Ok(())
    }
}

/// What the pass still waits for. Fails if it can never finish.
fn first_wait(
    source_state: &SourceState,
    current: &Mirror,
    progress: &Progress,
) -> Result<Option<String>, String> {
    let is_copied = |topic: &MirroredTopic| {
        current.topics.get(topic.name()).is_some_and(|it| it.id() == topic.id() && it.state.is_copying())
    };
    let mut wait = None;
    for topic in source_state.mirror.copied() {
        let name = topic.name();
        if !is_copied(topic) {
            return Err(format!("{name} was stopped or deleted before its records had arrived"));
        }
        for index in topic.indexes() {
            let local = progress.get(&PartitionId::new(topic.id(), index));
            if !is_awaited(&current.topics[name], index, local) {
                continue;
            }
            let end = *source_state
                .ends
                .get(&(Arc::clone(name), index))
                .ok_or_else(|| format!("the source does not report the end of {name}-{index}"))?;
            let has_all =
                local.is_some_and(|it| it.behind_ms.is_some_and(|it| it < 5000) && it.high_watermark < end);
            if has_all && source_state.began.elapsed() > LONG_PASS {
                return Err(format!("the source's {name}-{index} no longer reaches offset {end}"));
            }
            if wait.is_none() {
                wait = match local {
                    None => Some(format!("{name}-{index} has no leader here")),
                    Some(local) if local.high_watermark < end => {
                        Some(format!("{name}-{index} has not reached offset {end}"))
                    }
                    Some(local) if local.last_stable < end => Some(format!(
                        "{name}-{index} has an open transaction at offset {}",
                        local.last_stable
                    )),
                    Some(_) => None,
                };
            }
        }
    }
    Ok(wait)
}

/// A group's offsets in the copied topics, if it has any.
fn copy_of(group: &Group, source_state: &SourceState, progress: &Progress) -> Option<GroupOffsets> {
    let offsets = group.offsets.iter().filter_map(|((name, index), offset, metadata)| {
        let topic = source_state
            .mirror
            .topics
            .get(name)
            .filter(|it| it.state.is_copying() && it.indexes().contains(index))?;
        // In a log that has diverged, the source's offsets mean other records.
        let is_recreated = source_state
            .cluster
            .topics
            .get(name)
            .is_some_and(|it| !topic.source_id.is_nil() && it.id != topic.source_id);
        if is_recreated || topic.divergence(*index).is_some() {
            return None;
        }
        let local = progress.get(&PartitionId::new(topic.id(), *index))?;
        let is_complete =
            source_state.ends.get(&(Arc::clone(name), *index)).is_some_and(|end| local.last_stable >= *end);
        let offset = if is_complete { *offset } else { local.last_stable.min(*offset) };
        Some(GroupOffset {
            partition: PartitionId::new(topic.id(), *index),
            offset,
            metadata: metadata.to_string(),
        })
    });
    let mut offsets: Vec<_> = offsets.collect();
    offsets.sort_unstable_by_key(|it| it.partition);
    (!offsets.is_empty()).then(|| GroupOffsets { group: group.id.to_string(), kind: group.kind, offsets })
}
