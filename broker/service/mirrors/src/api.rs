//! The operations on mirrors. Changes require ALTER on the cluster, and the status requires DESCRIBE.

pub mod cutover;
pub mod definitions;
pub mod returns;
pub mod reverse;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{
        AccessCheck, CLUSTER, audit,
        trail::{self, Actor},
    },
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
    feature_levels,
    rpc::{Call, routing::RouteTarget},
};
pub use consumer_groups::assigned::PartitionId;
use replication::metadata::{
    access::acl::{
        Operation::{Alter, Describe},
        ResourceType,
    },
    features::MIRRORS,
};

use super::{
    Mirrors,
    calls::{ChangeMirror, CompareMirror, DescribeMirrors},
    changes::{self, Change},
    copying::requests::unusable,
    settings::needs_level_2,
    start::StoreStarts,
    topics, view,
};
pub use super::{
    copying::start as start_copying,
    group_notes::{GroupNote, GroupNotes},
    groups::{GroupKind, GroupOffset, GroupOffsets, HeldOffset},
    progress::{PartitionProgress, Progress, SourceReport},
    readiness::{Findings, Goal, HeldGroup, Obstacle, ObstacleKind},
    report::{
        Comparison, MirrorStatus, PartitionProblem, Plan, PlannedTopic, Severity, TopicState, TopicStatus,
        UncopiedGroup,
    },
    settings::{SETTING_NAMES, Settings},
    start::StartPosition,
    stored::{Divergence, redact_mirror},
    topics::SourceTopic,
    view::{Mirror, MirroredTopic, View},
};

const MAX_NAME_BYTES: usize = 64;
pub const MAX_PROMOTION_TIMEOUT: Duration = Duration::from_secs(3600);

/// Connects to the source, and creates the mirror unless `is_dry_run`. Repeating a creation changes nothing.
pub async fn create(
    caller: &Caller,
    name: &str,
    settings: BTreeMap<String, String>,
    is_dry_run: bool,
) -> Result<Plan, ServiceError> {
    let Caller { broker, context } = caller;
    AccessCheck::new(broker, context).require(Alter, CLUSTER)?;
    check_name(name)?;
    let parsed = Arc::new(Settings::parse(&settings)?);
    super::acls::authorize(caller, settings.get(super::acls::SETTING))?;

    caller.confirm_metadata().await?;
    if view::current(broker).mirrors.get(name).is_some_and(|mirror| mirror.stored.settings != settings) {
        return Err(super::changes::already_exists(name));
    }

    audit::change_requested(context, "connect to a mirror's source", parsed.bootstrap_servers.join(","));
    let mut survey = Mirrors::source(broker)?.survey(Arc::clone(&parsed)).await.map_err(unusable)?;
    super::exclusions::leave_out(&parsed, &mut survey);
    if survey.cluster_id == broker.node().metadata().cluster_id {
        return Err(ServiceError::invalid("the source is this cluster: give the address of the other one"));
    }

    let mut plan = topics::plan(broker, name, survey);
    let mut starts = None;
    if parsed.start != StartPosition::Start && !view::current(broker).mirrors.contains_key(name) {
        let names = plan.topics.iter().map(|topic| topic.name.clone()).collect();
        let found = Mirrors::source(broker)?.find_starts(parsed, names).await.map_err(unusable)?;
        plan.warnings.extend(found.warnings);
        starts = Some(StoreStarts { mirror: name.to_owned(), topics: found.topics });
    }

    if !is_dry_run {
        if settings.keys().any(|setting| needs_level_2(setting)) {
            feature_levels::raise(broker, (MIRRORS, 2)).await?;
        }
        if let Some(starts) = starts {
            starts.send_with_retries(broker, RouteTarget::Controller).await?;
        }
        let source_cluster_id = plan.source_cluster_id.clone();
        change(caller, name, "create a mirror", Change::Create { settings, source_cluster_id }).await?;
    }
    Ok(plan)
}

pub(super) fn check_name(name: &str) -> Result<(), ServiceError> {
    let is_legal = |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
    if name.is_empty() || name.len() > MAX_NAME_BYTES || name.starts_with('.') || !name.chars().all(is_legal)
    {
        return Err(ServiceError::invalid(format!(
            "a mirror's name has 1 to {MAX_NAME_BYTES} letters, digits, '.', '_' or '-', and does not start with '.'"
        )));
    }
    Ok(())
}

/// The status of all mirrors, sorted by name. It omits the topics that the caller may not describe.
pub async fn list(caller: &Caller) -> Result<Vec<MirrorStatus>, ServiceError> {
    describe(caller, None).await
}

/// Like [`list`], for one mirror.
pub async fn status(caller: &Caller, name: &str) -> Result<MirrorStatus, ServiceError> {
    describe(caller, Some(name.to_owned())).await?.pop().ok_or_else(|| view::unknown(name))
}

async fn describe(caller: &Caller, name: Option<String>) -> Result<Vec<MirrorStatus>, ServiceError> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    access.require(Describe, CLUSTER)?;
    let mut mirrors =
        DescribeMirrors { name }.send_with_retries(&caller.broker, RouteTarget::Controller).await?;
    for mirror in &mut mirrors {
        super::status::add_stored(&caller.broker, mirror);
    }
    super::copied::add_problems(&caller.broker, &mut mirrors).await?;
    if access.is_allowed(Alter, CLUSTER) {
        return Ok(mirrors);
    }

    // These texts can name any topic or group.
    let hidden = |_| "the reason is shown to users with ALTER on the cluster".to_owned();
    for mirror in &mut mirrors {
        mirror.offsets_problem = mirror.offsets_problem.take().map(hidden);
        mirror.definition_problems = mirror.definition_problems.drain(..).take(1).map(hidden).collect();
        mirror.topics.retain(|topic| access.may_describe_topic(&topic.name));
        for topic in &mut mirror.topics {
            topic.note = topic.note.take().map(hidden);
        }
        mirror.skipped.retain(|topic, _| access.may_describe_topic(topic));
        let may_describe_group = |group: &str| access.is_allowed(Describe, (ResourceType::Group, group));
        mirror.groups_ahead.retain(|group| may_describe_group(group));
        for uncopied in &mut mirror.uncopied_groups {
            uncopied.topics.retain(|topic| access.may_describe_topic(topic));
            // The health check must still fail.
            if !may_describe_group(&uncopied.group) {
                uncopied.group = "[hidden]".to_owned();
                uncopied.reason =
                    "the offsets of a group that this user may not describe are not being copied".to_owned();
            }
        }
    }
    Ok(mirrors)
}

/// Changes settings. `None` restores a default. The source need not be reachable.
pub async fn alter(
    caller: &Caller,
    name: &str,
    settings: BTreeMap<String, Option<String>>,
) -> Result<(), ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).require(Alter, CLUSTER)?;
    super::acls::authorize(caller, settings.get(super::acls::SETTING).and_then(Option::as_ref))?;
    caller.confirm_metadata().await?;
    if settings.iter().any(|(setting, value)| value.is_some() && needs_level_2(setting)) {
        view::current(&caller.broker).mirror(name)?;
        feature_levels::raise(&caller.broker, (MIRRORS, 2)).await?;
    }
    change(caller, name, "alter a mirror", Change::Alter(settings)).await.map(drop)
}

/// A paused mirror sends no request to its source.
pub async fn set_paused(caller: &Caller, name: &str, is_paused: bool) -> Result<(), ServiceError> {
    let what = if is_paused { "pause a mirror" } else { "resume a mirror" };
    change(caller, name, what, Change::Pause(is_paused)).await.map(drop)
}

/// Deletes a mirror whose topics are all stopped. The topics stay.
pub async fn delete(caller: &Caller, name: &str) -> Result<(), ServiceError> {
    change(caller, name, "delete a mirror", Change::Delete).await?;

    let change = trail::Change::new("mirror_deleted", CLUSTER, format!("deleted mirror '{name}'"));
    trail::record(&caller.broker, Actor::Client(&caller.context), change);
    Ok(())
}

/// Starts to promote some topics, or all if `topics` is empty, and returns the names of those that are not stopped yet.
/// They stop, which makes them ordinary topics, together and once nothing is missing. After `timeout` they return to
/// mirroring, with the reason as their note.
pub async fn promote(
    caller: &Caller,
    name: &str,
    topics: Vec<String>,
    timeout: Duration,
) -> Result<Vec<String>, ServiceError> {
    if timeout > MAX_PROMOTION_TIMEOUT {
        return Err(ServiceError::invalid("a promotion can wait for at most an hour"));
    }
    if topics.is_empty() {
        check_nothing_left(caller, name).await?;
    }
    let timeout_ms = timeout.as_millis() as i64;
    let started = change(caller, name, "promote a mirror", Change::Promote { topics, timeout_ms }).await?;

    let what = format!("started a promotion of mirror '{name}'");
    let change = trail::Change::new("mirror_promotion_started", CLUSTER, what);
    trail::record(&caller.broker, Actor::Client(&caller.context), change);
    Ok(started)
}

/// Fails if no topic is being copied, but the source has one that the mirror wants. A promotion would then end the
/// whole mirror at once, and that topic would never be copied.
async fn check_nothing_left(caller: &Caller, name: &str) -> Result<(), ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).require(Alter, CLUSTER)?;
    caller.confirm_metadata().await?;
    let mirror = Arc::clone(view::current(&caller.broker).mirror(name)?);
    if !mirror.adds_topics() || mirror.copied().next().is_some() {
        return Ok(());
    }

    changes::require_unpaused(&mirror)?;
    let settings = mirror.settings.clone().map_err(ServiceError::invalid)?;
    let survey = Mirrors::source(&caller.broker)?.survey(settings).await.map_err(unusable)?;
    if survey.cluster_id != mirror.source_cluster_id() {
        return Err(unusable(format!(
            "its address leads to cluster {} instead of {}: correct bootstrap.servers, or fail over",
            survey.cluster_id,
            mirror.source_cluster_id()
        )));
    }

    let Some(missing) = survey.topics.iter().find(|topic| mirror.wants(&topic.name)) else { return Ok(()) };
    let reason =
        format!("the source's topic '{}' is not copied yet: wait for it, or exclude it", missing.name);
    Err(ServiceError::new(ErrorCode::PolicyViolation, reason))
}

/// Like [`promote`], but the topics stop with what they have. The source is not contacted.
pub async fn fail_over(
    caller: &Caller,
    name: &str,
    topics: Vec<String>,
) -> Result<Vec<String>, ServiceError> {
    let stopping = change(caller, name, "fail a mirror over", Change::FailOver { topics }).await?;

    for topic in &stopping {
        let what = format!("failed over topic '{topic}' of mirror '{name}'");
        let change = trail::Change::new("mirror_failed_over", CLUSTER, what).in_topic(topic);
        trail::record(&caller.broker, Actor::Client(&caller.context), change);
    }
    Ok(stopping)
}

/// Compares records with the source for a few seconds. `rest` is `None` at first, and then the last result's `next` and `end`.
pub async fn verify(
    caller: &Caller,
    name: &str,
    topic: &str,
    partition: i32,
    rest: Option<(i64, i64)>,
) -> Result<Comparison, ServiceError> {
    let broker = &caller.broker;
    AccessCheck::new(broker, &caller.context).require(Alter, CLUSTER)?;
    caller.confirm_metadata().await?;

    let source = view::current(broker).mirror(name)?.source_of(topic)?;
    let local = broker.partitions().topic_by_id(source.id).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition = local.check_partition(partition)?;
    let call = CompareMirror { mirror: name.to_owned(), topic: topic.to_owned(), partition, rest };
    call.send_with_retries(broker, RouteTarget::Leader(&local.info, partition)).await
}

/// Authorizes a change and sends it to the controller. `what` describes it in the audit log. Returns the topics that a
/// promotion or a failover has yet to stop.
async fn change(
    caller: &Caller,
    name: &str,
    what: &str,
    change: Change,
) -> Result<Vec<String>, ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).require(Alter, CLUSTER)?;
    audit::change_requested(&caller.context, what, name);
    let call = ChangeMirror { name: name.to_owned(), change };
    call.send_with_retries(&caller.broker, RouteTarget::Controller).await
}
