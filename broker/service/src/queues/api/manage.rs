//! Creates and purges queues.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use alluvium_protocol::{ErrorCode, Str};
use replication::metadata::{
    Configs,
    access::acl::{Operation, ResourceType},
    features::JOBS,
};
use tokio::time::Instant;

use super::sessionless::authorize;
use crate::{
    access::AccessCheck,
    caller::{Caller, END},
    configs::{
        api::{self as configs, GROUP, TOPIC},
        group_settings::{self as settings, DEAD_LETTERS, QueueKind},
    },
    error::ServiceError,
    feature_levels,
    partitions::Topic,
    queues::{calls::Purge, named},
    read::api::leader_offsets,
    rpc::{
        Call,
        routing::{RetryBackoff, RouteTarget},
    },
    topics::api::{self as topics, TopicSpec},
};

pub(crate) const AWAITED_GROUPS: &str = "retention.wait.for.groups";
/// Finished records can be replayed for a while, and then their space is free.
pub(crate) const QUEUE_TOPIC: [(&str, &str); 4] = [
    ("retention.ms", "3600000"),
    ("retention.bytes", "67108864"),
    ("segment.bytes", "33554432"),
    ("segment.ms", "3600000"),
];

/// A named queue: a topic and a share group of the same name, and a dead-letter topic `NAME.dead`.
#[derive(Default)]
pub struct QueueSpec {
    pub has_jobs: bool,
    /// For a new topic. The default is 1.
    pub partitions: Option<i32>,
    pub has_dead_letters: bool,
    /// Settings of the share group.
    pub settings: Configs,
}

pub struct CreatedQueue {
    /// Whether the topic did not exist before.
    pub is_new: bool,
    pub has_jobs: bool,
    pub partitions: usize,
    pub dead_letters: Option<String>,
}

/// Creates a named queue, or changes the given settings of one that exists. An existing topic of this name becomes the
/// queue's topic. Everything is validated first, and a call that is interrupted can be repeated. Requires the
/// permissions for each step.
pub async fn create(caller: &Caller, name: &str, mut spec: QueueSpec) -> Result<CreatedQueue, ServiceError> {
    let Caller { broker, context } = caller;
    let access = AccessCheck::new(broker, context);
    access.describes(name)?;
    let image = broker.node.confirmed_metadata().await?;
    let (existing, before) =
        (broker.partitions.topic(name), image.group_configs.get(name).cloned().unwrap_or_default());
    let has_own = spec.settings.contains_key(DEAD_LETTERS) || before.contains_key(DEAD_LETTERS);
    let dead_letters = (spec.has_dead_letters && !has_own).then(|| format!("{name}.dead"));
    if let Some(reason) = [name].into_iter().chain(dead_letters.as_deref()).find_map(topics::name_error) {
        return Err(ServiceError::new(ErrorCode::InvalidTopicException, reason));
    }
    let conflict = |reason: String| Err(ServiceError::new(ErrorCode::TopicAlreadyExists, reason));
    match &existing {
        Some(topic) if topic.is_internal() => return Err(ErrorCode::InvalidTopicException.into()),
        Some(topic) if spec.has_jobs && !topic.config.has_jobs => {
            return conflict(format!("topic '{name}' exists, and only a new topic can hold jobs"));
        }
        Some(topic) if spec.partitions.is_some_and(|count| count as usize != topic.partition_count()) => {
            return conflict(format!("topic '{name}' exists with {} partitions", topic.partition_count()));
        }
        Some(topic) if topic.has_queue() => {}
        Some(_) => access.require(Operation::AlterConfigs, (ResourceType::Topic, name))?,
        None => access.creates(name)?,
    }
    let missing = dead_letters.as_deref().filter(|it| !settings::takes_dead_letters(&image, it));
    if let Some(missing) = missing {
        access.creates(missing)?;
        if image.topics.contains_key(missing) {
            return conflict(format!("topic '{missing}' exists, but is not a dead-letter topic"));
        }
    }
    let next = before.clone().into_iter().chain(spec.settings.clone()).collect();
    settings::checked(&broker.config, &image, QueueKind::Named, &before, next)?;
    spec.settings.extend(dead_letters.clone().map(|topic| (DEAD_LETTERS.to_owned(), topic)));
    if !spec.has_dead_letters && !has_own {
        // Store the choice, so that a later call does not add a dead-letter topic.
        spec.settings.insert(DEAD_LETTERS.to_owned(), String::new());
    }
    if !spec.settings.is_empty() {
        configs::authorize_changes(
            &access,
            (ResourceType::Group, name),
            spec.settings.iter().map(|(name, value)| (&**name, Some(&**value))),
        )?;
    }

    match &existing {
        Some(topic) if topic.has_queue() => {}
        Some(topic) => {
            let groups = [&topic.config.awaited_groups[..], &[name.to_owned()]].concat().join(",");
            configs::alter(caller, TOPIC, name, vec![(AWAITED_GROUPS.into(), Some(groups.into()))]).await?;
        }
        None if spec.has_jobs => {
            create_topic(caller, name, spec.partitions, &[("jobs.enable", "true")]).await?
        }
        None => {
            create_topic(
                caller,
                name,
                spec.partitions,
                &[&QUEUE_TOPIC[..], &[(AWAITED_GROUPS, name)]].concat(),
            )
            .await?
        }
    }
    if let Some(missing) = missing {
        create_topic(caller, missing, None, &[("errors.deadletterqueue.group.enable", "true")]).await?;
    }
    if !spec.settings.is_empty() {
        let values =
            spec.settings.iter().map(|(name, value)| (Str::from(&**name), Some(Str::from(&**value))));
        configs::alter(caller, GROUP, name, values.collect()).await?;
    }
    let topic = topics::find(caller, name, false).await?;
    if spec.has_jobs && !topic.config.has_jobs || !topic.has_queue() {
        return conflict(format!("topic '{name}' was created with other settings in the meantime"));
    }
    named::reserve_group(broker, &topic).await?;
    Ok(CreatedQueue {
        is_new: existing.is_none(),
        has_jobs: topic.config.has_jobs,
        partitions: topic.partition_count(),
        dead_letters: spec
            .settings
            .get(DEAD_LETTERS)
            .or(before.get(DEAD_LETTERS))
            .filter(|it| !it.is_empty())
            .cloned(),
    })
}

/// Succeeds also if a concurrent call has created the topic.
async fn create_topic(
    caller: &Caller,
    name: &str,
    partitions: Option<i32>,
    configs: &[(&str, &str)],
) -> Result<(), ServiceError> {
    let topic = TopicSpec {
        name: name.into(),
        num_partitions: partitions.unwrap_or(1),
        replication_factor: -1,
        assignments: Vec::new(),
        configs: configs.iter().map(|(name, value)| ((*name).into(), Some((*value).into()))).collect(),
    };
    match topics::create(caller, topic).await {
        Err(error) if error.error != ErrorCode::TopicAlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// The offsets that a purge has yet to handle, by partition.
pub type PurgeRanges = BTreeMap<i32, Range<i64>>;

/// Returns the offsets that a purge covers if it begins now.
pub async fn purge_ranges(caller: &Caller, group: &str, topic: &str) -> Result<PurgeRanges, ServiceError> {
    let (topic, retries) = (authorize_purge(caller, group, topic).await?, RetryBackoff::new());
    loop {
        let indexes = Vec::from_iter(0..topic.partition_count() as i32);
        let ends = leader_offsets(&Caller::of(&caller.broker), &topic.info, indexes, END, false).await;
        if ends.len() == topic.partition_count() {
            return Ok(ends.into_iter().map(|(index, end)| (index, 0..end)).collect());
        }
        retries.back_off(ErrorCode::LeaderNotAvailable.into()).await?;
    }
}

/// Finishes the records in `ranges` that no consumer holds, cancels the pending jobs, and returns their number. The records
/// stay in the topic. Stops at `deadline`, and leaves in `ranges` what is not done. Requires what receiving does, and for
/// jobs also WRITE on the topic.
pub async fn purge(
    caller: &Caller,
    (group, topic): (&str, &str),
    ranges: &mut PurgeRanges,
    deadline: Option<Instant>,
) -> Result<u64, ServiceError> {
    let topic = authorize_purge(caller, group, topic).await?;
    ranges.keys().try_for_each(|index| topic.check_partition(*index).map(drop))?;
    feature_levels::raise(&caller.broker, (JOBS, 1)).await?;
    let mut total = 0;
    while let Some((index, range)) = ranges.pop_first() {
        let call = Purge { group: group.to_owned(), partition: (topic.id(), index), rest: Some(range) };
        let (purged, rest): (u64, Range<i64>) =
            call.send_with_retries(&caller.broker, RouteTarget::Leader(&topic.info, index)).await?;
        total += purged;
        ranges.extend((!rest.is_empty()).then_some((index, rest)));
        if deadline.is_some_and(|it| it <= Instant::now()) {
            break;
        }
    }
    Ok(total)
}

async fn authorize_purge(caller: &Caller, group: &str, topic: &str) -> Result<Arc<Topic>, ServiceError> {
    let topic = topics::find(caller, topic, false).await?;
    authorize(caller, group, topic.id()).await?;
    if topic.config.has_jobs && *group == **topic.name() {
        AccessCheck::new(&caller.broker, &caller.context).writes(group)?;
    }
    Ok(topic)
}
