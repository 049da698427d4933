//! The operations that reverse a mirror after a failover, so that this cluster copies from the one that took over.
//!
//! The mirror *adopts* each topic from which the source's was copied: it truncates every partition at its *fork*, up to
//! which both logs agree, and copies from there. [`reverse`] finds the forks and blocks writes. The caller then saves
//! the records beyond the forks, and calls [`adopt`].
//!
//! The last record before a fork must be equal in both clusters, unless one has deleted it. Topics that only the source
//! has are copied as usual, and those that only this cluster has stay writable. The new mirror replaces one of the same
//! name and source whose topics are all promoted or failed over.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use alluvium_config::topic_names;
use alluvium_service_core::{
    access::{
        AccessCheck, CLUSTER, audit,
        trail::{self, Actor},
    },
    broker::{Broker, BrokerInternals},
    caller::Caller,
    error::ServiceError,
    feature_levels,
    rpc::{Call, routing::RouteTarget},
};
use log_store::config::{LogConfig, MIRROR_NAME, RETURN_MIRROR};
use replication::{
    NodeId,
    metadata::{
        TopicInfo,
        access::acl::{
            Operation::{Alter, Delete},
            ResourceType,
        },
        features::MIRRORS,
    },
};

use super::{
    Adoption, Fork,
    blocking::{self, ChangeReversal, Step},
    logs::{self, ClusterLog, Extent},
    origin::Origin,
    readers, rejected,
};
use crate::{
    Mirrors, acls,
    api::{self, GroupKind, Settings, SourceTopic},
    copying::requests::unusable,
    settings::needs_level_2,
    topics, view,
};

/// What the source says about the topics that both clusters have.
#[derive(Default)]
pub(crate) struct Lineage {
    /// The values of `ORIGIN_SETTING`, by topic.
    pub(crate) origins: HashMap<String, String>,
    /// The offsets of its groups, by topic.
    pub(crate) offsets: HashMap<String, Vec<SourceOffset>>,
    /// Its share groups, also those without offsets.
    pub(crate) share_groups: Vec<String>,
}

pub(crate) struct SourceOffset {
    pub(crate) group: String,
    pub(crate) kind: GroupKind,
    pub(crate) partition: i32,
    pub(crate) offset: i64,
}

/// Asks up to where a partition's logs agree.
pub(crate) struct ForkRequest {
    pub(crate) topic: Arc<str>,
    pub(crate) source_id: uuid::Uuid,
    pub(crate) partition: i32,
    /// Where the source's copy ended, or the log here if that is earlier.
    pub(crate) end: i64,
    pub(crate) is_compacted: bool,
    pub(crate) log: ClusterLog,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct FoundFork {
    pub(crate) offset: i64,
    /// The start of the first transaction that is open at `offset`, or `offset`.
    pub(crate) unstable: i64,
    pub(crate) source_start: i64,
    pub(crate) source_end: i64,
}

pub struct Reversal {
    pub source_cluster_id: String,
    pub topics: Vec<ReversedTopic>,
    pub warnings: Vec<String>,
}

pub struct ReversedTopic {
    pub name: String,
    pub action: Action,
    /// Why the topic cannot be mirrored.
    pub problem: Option<String>,
    /// Empty unless the action is `Adopt`.
    pub partitions: Vec<ReversedPartition>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Only the source has the topic.
    Copy,
    Adopt,
    /// An earlier run has started or finished the adoption.
    Continue,
}

pub struct ReversedPartition {
    pub start: i64,
    pub end: i64,
    /// The records from this offset on are only here.
    pub fork: i64,
    /// From this offset to `fork`, there are records of transactions that the source has aborted.
    pub unstable: i64,
    /// Whether the records below `fork` are copied from the source again.
    pub is_copied_again: bool,
    /// The offsets from `fork` on that the source has deleted.
    pub missed: i64,
}

/// A topic that waits for the caller to save its records.
struct Candidate {
    adoption: Adoption,
    info: Arc<TopicInfo>,
    extents: Vec<Extent>,
}

impl Candidate {
    /// Whether the topic must be truncated, which deletes it and creates it again.
    fn is_replaced(&self) -> bool {
        let ends: Vec<i64> = self.extents.iter().map(|extent| extent.end).collect();
        self.adoption.needs_replacement(&ends)
    }

    fn report(self) -> ReversedTopic {
        let mut partitions = Vec::new();
        for (fork, extent) in self.adoption.forks.iter().zip(self.extents) {
            partitions.push(ReversedPartition {
                start: extent.start,
                end: extent.end,
                fork: fork.offset,
                unstable: fork.unstable,
                is_copied_again: fork.kept < fork.offset,
                missed: fork.missed,
            });
        }
        ReversedTopic { name: self.adoption.topic, action: Action::Adopt, problem: None, partitions }
    }
}

/// Compares this cluster's topics with the source's. Unless `is_dry_run`, creates the mirror and blocks writes to the
/// topics that it adopts, whose log ends are then final. [`adopt`] continues. Repeating this changes nothing.
pub async fn reverse(
    caller: &Caller,
    name: &str,
    settings: BTreeMap<String, String>,
    is_dry_run: bool,
) -> Result<Reversal, ServiceError> {
    let Caller { broker, context } = caller;
    let access = AccessCheck::new(broker, context);
    access.require(Alter, CLUSTER)?;
    api::check_name(name)?;
    let parsed = Arc::new(Settings::parse(&settings)?);
    acls::authorize(caller, settings.get(acls::SETTING))?;
    caller.confirm_metadata().await?;

    audit::change_requested(context, "connect to a mirror's source", parsed.bootstrap_servers.join(","));
    let mut survey = Mirrors::source(broker)?.survey(Arc::clone(&parsed)).await.map_err(unusable)?;
    crate::exclusions::leave_out(&parsed, &mut survey);
    if survey.cluster_id == broker.node().metadata().cluster_id {
        return Err(ServiceError::invalid("the source is this cluster: give the address of the other one"));
    }
    if let Some(existing) = view::current(broker).mirrors.get(name) {
        blocking::reuse(existing, &settings, &survey.cluster_id)?;
    }

    let source_acls = survey.acls.take().transpose().map_err(unusable)?;
    survey.warnings.extend(acls::reversal_warnings(&broker.node().metadata(), source_acls.as_ref()));

    let mut sources = survey.topics.clone();
    sources.retain(|topic| !topic_names::is_listed_as_internal(&topic.name));
    let plan = topics::plan(broker, name, survey);
    let mut reversal =
        Reversal { source_cluster_id: plan.source_cluster_id, topics: Vec::new(), warnings: plan.warnings };
    for topic in plan.topics {
        if broker.partitions().topic(&topic.name).is_none() {
            reversal.topics.push(without_partitions(&topic.name, Action::Copy, topic.problem));
        }
    }

    let mut candidates = Box::pin(examine_all(broker, name, &parsed, &sources, &mut reversal)).await?;
    for candidate in candidates.iter().filter(|candidate| candidate.is_replaced()) {
        access.require_or_cluster(Delete, (ResourceType::Topic, &candidate.info.name), Delete)?;
    }
    readers::require_stopped(broker, candidates.iter().map(|candidate| candidate.info.id).collect()).await?;
    require_space(broker, &candidates).await?;

    if !is_dry_run {
        if let Some(ReversedTopic { name, problem: Some(problem), .. }) =
            reversal.topics.iter().find(|topic| topic.problem.is_some())
        {
            return Err(rejected(format!("topic '{name}' cannot be mirrored: {problem}")));
        }

        if settings.keys().any(|setting| needs_level_2(setting)) {
            feature_levels::raise(broker, (MIRRORS, 2)).await?;
        }
        audit::change_requested(context, "reverse a mirror", name);
        let step = Step::Block {
            settings,
            source_cluster_id: reversal.source_cluster_id.clone(),
            adoptions: candidates.iter().map(|candidate| candidate.adoption.clone()).collect(),
        };
        ChangeReversal { name: name.to_owned(), step }
            .send_with_retries(broker, RouteTarget::Controller)
            .await?;

        caller.confirm_metadata().await?;
        let image = broker.node().metadata();
        for candidate in &mut candidates {
            let held = image.topics_by_id.get(&candidate.info.id).unwrap_or(&candidate.info);
            candidate.extents = logs::measure(broker, held).await?;
        }
    }

    reversal.topics.extend(candidates.into_iter().map(Candidate::report));
    reversal.topics.sort_by(|one, next| one.name.cmp(&next.name));
    Ok(reversal)
}

/// Starts to truncate and adopt the topics that [`reverse`] has blocked. `ends` has the log ends up to which the caller
/// has saved each topic's partitions. A topic that ends elsewhere stays blocked.
pub async fn adopt(
    caller: &Caller,
    name: &str,
    ends: BTreeMap<String, Vec<i64>>,
) -> Result<(), ServiceError> {
    let Caller { broker, context } = caller;
    let access = AccessCheck::new(broker, context);
    access.require(Alter, CLUSTER)?;
    caller.confirm_metadata().await?;
    view::current(broker).mirror(name)?;

    let image = broker.node().metadata();
    let mut changes = Vec::new();
    for (topic, ends) in &ends {
        let Some(adoption) = Adoption::find(&image, topic).filter(|held| held.saved_ends.is_none()) else {
            continue;
        };
        if adoption.needs_replacement(ends) {
            access.require_or_cluster(Delete, (ResourceType::Topic, topic), Delete)?;
        }
        let truncated: i64 = adoption
            .forks
            .iter()
            .zip(ends)
            .map(|(fork, end)| end.saturating_sub(fork.offset).max(0))
            .fold(0, i64::saturating_add);
        let what = format!("mirror '{name}' adopts topic '{topic}', and truncates {truncated} offsets");
        changes.push(trail::Change::new("mirror_reversed", CLUSTER, what).in_topic(topic));
    }

    audit::change_requested(context, "adopt the topics of a reversed mirror", name);
    let call = ChangeReversal { name: name.to_owned(), step: Step::Adopt(ends.clone()) };
    call.send_with_retries(broker, RouteTarget::Controller).await?;

    for change in changes {
        trail::record(broker, Actor::Client(context), change);
    }
    Ok(())
}

fn without_partitions(name: &str, action: Action, problem: Option<String>) -> ReversedTopic {
    ReversedTopic { name: name.to_owned(), action, problem, partitions: Vec::new() }
}

/// Looks at the topics that both clusters have. Those that are no candidates are added to `reversal`.
async fn examine_all(
    broker: &Arc<Broker>,
    name: &str,
    settings: &Arc<Settings>,
    sources: &[SourceTopic],
    reversal: &mut Reversal,
) -> Result<Vec<Candidate>, ServiceError> {
    let image = broker.node().metadata();
    let shared = sources.iter().filter(|topic| image.topics.contains_key(topic.name.as_str()));
    let names = shared.map(|topic| topic.name.clone()).collect();
    let lineage = Mirrors::source(broker)?.lineage(Arc::clone(settings), names).await.map_err(unusable)?;

    let mut candidates = Vec::new();
    let mut unexamined = Vec::new();
    let mut requests = Vec::new();
    for source in sources {
        let Some(topic) = broker.partitions().topic(&source.name) else { continue };
        let info = Arc::clone(&topic.info);
        if info.configs.get(MIRROR_NAME).is_some_and(|mirror| mirror == name) {
            match Adoption::find(&image, &source.name).filter(|held| held.saved_ends.is_none()) {
                Some(adoption) => {
                    let extents = logs::measure(broker, &info).await?;
                    candidates.push(Candidate { adoption, info, extents });
                }
                None => reversal.topics.push(without_partitions(&source.name, Action::Continue, None)),
            }
            continue;
        }

        let origin = match proof(broker, &info, source, &lineage) {
            Ok(origin) => origin,
            Err(problem) => {
                reversal.topics.push(without_partitions(&source.name, Action::Adopt, Some(problem)));
                continue;
            }
        };
        let extents = logs::measure(broker, &info).await?;
        for (partition, extent) in (0..).zip(&extents).take(source.partitions) {
            requests.push(ForkRequest {
                topic: Arc::clone(&info.name),
                source_id: source.id,
                partition,
                // Each cluster has added its further partitions on its own.
                end: origin.ends.get(partition as usize).map_or(0, |end| extent.end.min(*end)),
                is_compacted: topic.config.cleanup_policy.compact,
                log: ClusterLog { broker: Arc::clone(broker), topic: Arc::clone(&info), index: partition },
            });
        }
        let adoption = Adoption {
            topic: source.name.clone(),
            mirror: name.to_owned(),
            id: info.id,
            source_id: source.id,
            source_partitions: source.partitions,
            forked_ms: origin.stopped_ms,
            share_starts: share_starts(broker, &lineage, &info),
            bytes: extents.iter().map(|extent| extent.bytes).sum(),
            ..Adoption::default()
        };
        unexamined.push((Candidate { adoption, info, extents }, topic));
    }

    let found = Mirrors::source(broker)?.forks(Arc::clone(settings), requests).await.map_err(unusable)?;
    let mut found = found.into_iter();
    for (mut candidate, topic) in unexamined {
        let partitions = candidate.extents.len().min(candidate.adoption.source_partitions);
        let own: Vec<_> = found.by_ref().take(partitions).collect();
        match own.into_iter().collect::<Result<Vec<_>, _>>() {
            Ok(own) => {
                let age_ms = broker.clock.now_ms() - candidate.adoption.forked_ms;
                let is_stale = settings.checks_tombstones && may_lack_tombstones(&topic.config, age_ms);
                candidate.adoption.forks = forks(&candidate, &own, &lineage, is_stale);
                candidates.push(candidate);
            }
            Err(problem) => {
                reversal.topics.push(without_partitions(topic.name(), Action::Adopt, Some(problem)))
            }
        }
    }
    Ok(candidates)
}

/// The origin of the source's topic, if it was copied from `topic`. Otherwise, why `topic` cannot be adopted.
fn proof(
    broker: &Broker,
    topic: &TopicInfo,
    source: &SourceTopic,
    lineage: &Lineage,
) -> Result<Origin, String> {
    const REMEDY: &str = "delete the topic here to copy it in full, or exclude it";
    if let Some(problem) = &source.problem {
        return Err(problem.clone());
    }
    if let Some(other) = topic.configs.get(MIRROR_NAME) {
        return Err(format!("mirror '{other}' has the topic here: promote it or fail it over first"));
    }

    if let Some(other) = topic.configs.get(RETURN_MIRROR) {
        return Err(format!("it has returned to the source of mirror '{other}': {REMEDY}"));
    }

    let origin = lineage.origins.get(&source.name).and_then(|text| serde_json::from_str::<Origin>(text).ok());
    let Some(origin) = origin else {
        return Err(format!(
            "the source does not report its topic as a stopped copy. Promote it or fail it over there, and upgrade the \
             source if it runs an older version. If it never was a copy, {REMEDY}"
        ));
    };

    let image = broker.node().metadata();
    if let Some(own) = Origin::find(&image, &view::current(broker), topic)
        && own.source_id == source.id
        && (own.is_later_than(&origin) || origin.source_id != topic.id)
    {
        return Err(
            "this cluster took the topic over last, so it has the newer records: reverse at the source instead".to_owned()
        );
    }
    if origin.source_cluster_id != image.cluster_id || origin.source_id != topic.id {
        return Err(format!("the source's topic was copied from another topic than this one: {REMEDY}"));
    }
    Ok(origin)
}

/// Whether the source may have compacted away a tombstone that it got since the fork, or will before the copy has it.
fn may_lack_tombstones(config: &LogConfig, age_ms: i64) -> bool {
    config.cleanup_policy.compact && age_ms > config.delete_retention_ms / 4 * 3
}

/// Decides how much of each partition is kept. `is_stale` says that the source may have compacted away tombstones since
/// the fork.
fn forks(candidate: &Candidate, found: &[FoundFork], lineage: &Lineage, is_stale: bool) -> Vec<Fork> {
    let mut lowest_offsets = HashMap::new();
    for group in lineage.offsets.get(&candidate.adoption.topic).into_iter().flatten() {
        let lowest = lowest_offsets.entry(group.partition as usize).or_insert(group.offset);
        *lowest = group.offset.min(*lowest);
    }

    let mut forks = Vec::new();
    for (index, extent) in candidate.extents.iter().enumerate() {
        let FoundFork { offset, unstable, source_start, source_end } =
            found.get(index).copied().unwrap_or_default();
        // Retention here may have deleted records that a group at the source has yet to read.
        let first_unread = lowest_offsets.get(&index).map_or(offset, |lowest| source_start.max(*lowest));
        let lacks_unread = first_unread < extent.start.min(offset);
        let lacks_tombstones = is_stale && source_end > offset;

        let kept = if lacks_unread || lacks_tombstones { 0 } else { offset };
        forks.push(Fork { offset, unstable, kept, missed: (source_start - offset).max(0) });
    }
    forks
}

/// The start offsets of the source's share groups in a topic, by group and partition.
fn share_starts(
    broker: &Broker,
    lineage: &Lineage,
    topic: &TopicInfo,
) -> BTreeMap<String, BTreeMap<i32, i64>> {
    let mut starts: BTreeMap<String, BTreeMap<i32, i64>> = BTreeMap::new();
    // A queue that has not begun at the source has all its records there.
    let has_queue = broker.partitions().topic_by_id(topic.id).is_some_and(|topic| topic.has_queue());
    if has_queue && lineage.share_groups.iter().any(|group| **group == *topic.name) {
        starts.insert(topic.name.to_string(), BTreeMap::new());
    }

    for group in lineage.offsets.get(&*topic.name).into_iter().flatten() {
        if group.kind == GroupKind::Share {
            starts.entry(group.group.clone()).or_default().insert(group.partition, group.offset);
        }
    }
    starts
}

/// Each node needs room for a second copy of its replicas of any topic that is replaced.
async fn require_space(broker: &Broker, candidates: &[Candidate]) -> Result<(), ServiceError> {
    let disks = broker.node().disks().await;
    for candidate in candidates.iter().filter(|candidate| candidate.is_replaced()) {
        let mut needed: BTreeMap<NodeId, u64> = BTreeMap::new();
        for (index, extent) in (0..).zip(&candidate.extents) {
            for node in candidate.info.wanted_nodes(index) {
                *needed.entry(node).or_default() += extent.bytes;
            }
        }

        for (node, bytes) in needed {
            let Some(disk) = disks.get(&node) else { continue };
            let free_bytes = disk.free_bytes.saturating_sub(disk.reserve_bytes);
            if bytes > free_bytes {
                return Err(rejected(format!(
                    "truncating topic '{}' needs {} MiB on node {node} for a while, and {} MiB are free: make room, or \
                     exclude the topic",
                    candidate.info.name,
                    bytes.div_ceil(1 << 20),
                    free_bytes >> 20
                )));
            }
        }
    }
    Ok(())
}
