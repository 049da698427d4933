//! Creates and purges queues.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use alluvium_protocol::{ErrorCode, Str};
use alluvium_service_core::{
    access::{
        AccessCheck,
        trail::{self, Actor, Change},
    },
    broker::BrokerInternals,
    caller::{Caller, CallerInternals, END},
    configs::{
        api::{self as configs, GROUP, TOPIC},
        group_settings::{self as settings, DEAD_LETTERS, DELIVERY_LIMIT, QueueKind},
        protection::confirm_unprotected,
        queue_policy::{Origin, QueuePolicy},
        queue_topic::{self, AWAITED_GROUPS},
    },
    error::ServiceError,
    partitions::Topic,
    read::api::leader_offsets,
    rpc::{
        Call,
        routing::{RetryBackoff, RouteTarget},
    },
    topics::{api as topics, reserved},
};
use consumer_groups::assigned::PartitionId;
use replication::metadata::{
    Configs,
    access::acl::{Operation, ResourceType},
};
use tokio::time::Instant;

use super::sessionless::authorize;
use crate::queues::{calls::Purge, named, storage};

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
    broker.node().confirmed_metadata().await?;
    let is_new = broker.partitions().topic(name).is_none();
    if is_new && access.creates(name).is_ok() {
        // Remove the settings that an earlier queue of this name has left behind.
        storage::forget_predecessor(broker, name).await?;
        reserved::create_before_queue(broker, name).await?;
    }

    let existing = broker.partitions().topic(name);
    let image = broker.node().metadata();
    let mut policy = QueuePolicy::of(broker, &image, name);
    let has_own_dead_letters = spec.settings.contains_key(DEAD_LETTERS)
        || policy.origin(DEAD_LETTERS) != Origin::Default
        || policy.dead_letter_exchange().is_some();
    let current_dead_letters = policy.text(DEAD_LETTERS).to_owned();
    let delivery_limit = policy.text(DELIVERY_LIMIT).to_owned();
    let is_declared = !policy.declarations.is_empty();
    let dead_letters = (spec.has_dead_letters && !has_own_dead_letters).then(|| format!("{name}.dead"));
    if let Some(reason) = [name].into_iter().chain(dead_letters.as_deref()).find_map(topics::name_error) {
        return Err(ServiceError::new(ErrorCode::InvalidTopicException, reason));
    }

    check_topic(&access, name, &spec, existing.as_deref())?;
    let new_dead_letter_topic =
        dead_letters.as_deref().filter(|topic| !settings::takes_dead_letters(&image, topic));
    if let Some(new_dead_letter_topic) = new_dead_letter_topic {
        access.creates(new_dead_letter_topic)?;
        if image.topics.contains_key(new_dead_letter_topic) {
            return Err(conflict(format!(
                "topic '{new_dead_letter_topic}' exists, but is not a dead-letter topic"
            )));
        }
    }

    let next_settings = policy.own().into_iter().chain(spec.settings.clone()).collect();
    policy.group.kind = QueueKind::Named;
    policy.checked(broker, &image, next_settings)?;

    spec.settings.extend(dead_letters.clone().map(|topic| (DEAD_LETTERS.to_owned(), topic)));
    if !spec.has_dead_letters && !has_own_dead_letters && !is_declared {
        // Store the choice, so that a later call does not add a dead-letter topic.
        spec.settings.insert(DEAD_LETTERS.to_owned(), String::new());
        if !spec.has_jobs {
            // A protocol that declares the queue would otherwise bring its own default.
            spec.settings.entry(DELIVERY_LIMIT.to_owned()).or_insert(delivery_limit);
        }
    }
    if !spec.settings.is_empty() {
        configs::authorize_changes(
            &access,
            (ResourceType::Group, name),
            spec.settings.iter().map(|(name, value)| (&**name, Some(&**value))),
        )?;
    }

    let own_settings: Vec<_> = queue_topic::settings(name).collect();
    // A topic that a client has created only by looking it up becomes the queue's own. Any other existing topic is made
    // to keep the group's unfinished records.
    match &existing {
        Some(topic)
            if topic.has_queue() || storage::claim_if_unused(broker, topic, &own_settings).await? => {}
        Some(topic) => {
            let groups = [&topic.config.awaited_groups[..], &[name.to_owned()]].concat().join(",");
            configs::alter(caller, TOPIC, name, vec![(AWAITED_GROUPS.into(), Some(groups.into()))]).await?;
        }
        None if spec.has_jobs => {
            create_topic(caller, name, spec.partitions, &[("jobs.enable", "true")]).await?
        }
        None => create_topic(caller, name, spec.partitions, &own_settings).await?,
    }
    if let Some(new_dead_letter_topic) = new_dead_letter_topic {
        create_dead_letter_topic(caller, new_dead_letter_topic).await?;
    }
    if !spec.settings.is_empty() {
        let values =
            spec.settings.iter().map(|(name, value)| (Str::from(&**name), Some(Str::from(&**value))));
        configs::alter(caller, GROUP, name, values.collect()).await?;
    }

    let topic = topics::find(caller, name, false).await?;
    if (spec.has_jobs && !topic.config.has_jobs) || !topic.has_queue() {
        return Err(conflict(format!("topic '{name}' was created with other settings in the meantime")));
    }
    named::reserve_group(broker, &topic).await?;

    let dead_letters = spec.settings.get(DEAD_LETTERS).unwrap_or(&current_dead_letters);
    Ok(CreatedQueue {
        is_new,
        has_jobs: topic.config.has_jobs,
        partitions: topic.partition_count(),
        dead_letters: (!dead_letters.is_empty()).then(|| dead_letters.clone()),
    })
}

/// Checks that the existing topic suits the queue and that the caller may make it the queue's, or may create a new one.
fn check_topic(
    access: &AccessCheck<'_>,
    name: &str,
    spec: &QueueSpec,
    existing: Option<&Topic>,
) -> Result<(), ServiceError> {
    let Some(topic) = existing else {
        access.creates(name)?;
        return Ok(());
    };

    if topic.is_internal() {
        return Err(ErrorCode::InvalidTopicException.into());
    }
    if spec.has_jobs && !topic.config.has_jobs {
        return Err(conflict(format!("topic '{name}' exists, and only a new topic can hold jobs")));
    }
    if spec.partitions.is_some_and(|count| count as usize != topic.partition_count()) {
        return Err(conflict(format!("topic '{name}' exists with {} partitions", topic.partition_count())));
    }
    if !topic.has_queue() {
        access.require(Operation::AlterConfigs, (ResourceType::Topic, name))?;
    }
    Ok(())
}

fn conflict(reason: String) -> ServiceError {
    ServiceError::new(ErrorCode::TopicAlreadyExists, reason)
}

/// Validates a queue that is to be declared in AMQP or SQS, and then passed to `create`. Returns whether its topic is
/// missing.
pub async fn check_declarable(caller: &Caller, name: &str, spec: &QueueSpec) -> Result<bool, ServiceError> {
    let Caller { broker, context } = caller;
    AccessCheck::new(broker, context).describes(name)?;
    if let Some(reason) = topics::name_error(name) {
        return Err(ServiceError::new(ErrorCode::InvalidTopicException, reason));
    }
    let is_new = !broker.node().confirmed_metadata().await?.topics.contains_key(name);
    check_declared_spec(caller, spec, is_new).map(|()| is_new)
}

/// The part of `check_declarable` that does not depend on the queue's name.
pub fn check_declared_spec(
    Caller { broker, .. }: &Caller,
    spec: &QueueSpec,
    is_new: bool,
) -> Result<(), ServiceError> {
    let image = broker.node().metadata();
    if spec.has_jobs || (is_new && spec.partitions.is_some_and(|count| count != 1)) {
        return Err(ServiceError::invalid("a new AMQP or SQS queue has one partition, and holds no jobs"));
    }
    settings::checked(&broker.config(), &image, QueueKind::Named, &Configs::new(), spec.settings.clone())
        .map(drop)
}

pub(super) async fn create_dead_letter_topic(caller: &Caller, name: &str) -> Result<(), ServiceError> {
    create_topic(caller, name, None, &[("errors.deadletterqueue.group.enable", "true")]).await
}

/// Succeeds also if a concurrent call has created the topic.
async fn create_topic(
    caller: &Caller,
    name: &str,
    partitions: Option<i32>,
    configs: &[(&str, &str)],
) -> Result<(), ServiceError> {
    match storage::create(caller, name, partitions.unwrap_or(1), configs).await {
        Err(error) if error.error != ErrorCode::TopicAlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// The offsets that a purge has yet to handle, by partition.
pub type PurgeRanges = BTreeMap<i32, Range<i64>>;

/// Returns the offsets that a purge covers if it begins now.
pub async fn purge_ranges(caller: &Caller, group: &str, topic: &str) -> Result<PurgeRanges, ServiceError> {
    let topic = authorize_purge(caller, group, topic).await?;
    let retries = RetryBackoff::new();
    loop {
        let indexes: Vec<_> = (0..topic.partition_count() as i32).collect();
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
    confirm_unprotected(caller, topic.id()).await?;
    for index in ranges.keys() {
        topic.check_partition(*index)?;
    }

    let mut total = 0;
    let mut result = Ok(());
    while let Some((index, range)) = ranges.pop_first() {
        let call = Purge {
            group: group.to_owned(),
            partition: PartitionId::new(topic.id(), index),
            rest: Some(range),
        };
        let (purged, rest): (u64, Range<i64>) =
            match call.send_with_retries(&caller.broker, RouteTarget::Leader(&topic.info, index)).await {
                Ok(progress) => progress,
                Err(error) => {
                    result = Err(error);
                    break;
                }
            };

        total += purged;
        if !rest.is_empty() {
            ranges.insert(index, rest);
        }
        if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            break;
        }
    }

    if total > 0 {
        let change = Change::of_queue("queue_purged", group, topic.name(), format!("purged queue '{group}'"));
        trail::record(&caller.broker, Actor::Client(&caller.context), change.records(total));
    }
    result.map(|()| total)
}

async fn authorize_purge(caller: &Caller, group: &str, topic: &str) -> Result<Arc<Topic>, ServiceError> {
    let topic = topics::find(caller, topic, false).await?;
    authorize(caller, group, topic.id())?;
    if topic.config.has_jobs && *group == **topic.name() {
        AccessCheck::new(&caller.broker, &caller.context).writes(group)?;
    }
    Ok(topic)
}
