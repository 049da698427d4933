//! Deletes a queue of any kind, with all that it owns.
//!
//! A queue is a share group that consumes the topic of the same name. A plain share group, which is not a queue, can
//! be deleted here too.

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{
        AccessCheck,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    configs::{
        api::{self as configs, TOPIC},
        group_settings::{DEAD_LETTERS, takes_dead_letters},
        queue_policy::{self, QueuePolicy},
        queue_topic::{self, AWAITED_GROUPS},
    },
    error::ServiceError,
    groups::{api::routed, coordinator_of},
    rpc::Call,
    topics::api as topics,
};
use consumer_groups::assigned::Kind;
use replication::metadata::{
    MetadataImage,
    access::acl::{
        Operation::{AlterConfigs, Delete, Describe},
        ResourceType::{Group, Topic},
    },
};

use crate::queues::{dead_letters::redrive_group, owner::owners, progress::DeleteGroup, storage};

/// The topic that the queue has created, and its dead-letter topic `NAME.dead`, unless another queue uses that.
pub(super) fn owned_topics(broker: &Broker, image: &MetadataImage, name: &str) -> Vec<String> {
    let policy = QueuePolicy::of(broker, image, name);
    let mut owned = Vec::new();
    if image.topics.get(name).is_some_and(|topic| queue_topic::is_owned(&policy, topic)) {
        owned.push(name.to_owned());
    }

    let dead = format!("{name}.dead");
    let owns_dead = policy.is_queue()
        && policy.dead_letter_topic() == Some(&dead)
        && takes_dead_letters(image, &dead)
        && !QueuePolicy::of(broker, image, &dead).is_queue()
        && image
            .group_configs
            .iter()
            .all(|(group, settings)| group == name || settings.get(DEAD_LETTERS) != Some(&dead));
    if owns_dead {
        owned.push(dead);
    }
    owned
}

/// Returns the topics that were deleted. A topic that existed before the queue stays. Requires DELETE on the queue's own
/// topics; if its topic stays, DELETE on the group and the permission to change the policy. Everything is checked first, and a
/// call that is interrupted can be repeated.
pub async fn delete(caller: &Caller, name: &str) -> Result<Vec<String>, ServiceError> {
    let Caller { broker, context } = caller;
    let as_broker = Caller::of(broker);
    let access = AccessCheck::new(broker, context);
    if !access.may_describe_topic(name) {
        access.require(Describe, (Group, name))?;
    }

    caller.confirm_metadata().await?;
    let image = broker.node().metadata();
    // False for a plain share group.
    let is_queue = QueuePolicy::of(broker, &image, name).is_queue();
    let owned = owned_topics(broker, &image, name);
    let owns_topic = owned.iter().any(|topic| topic == name);
    let owns_dead_letters = owned.iter().any(|topic| topic != name);

    for topic in &owned {
        access.require_or_cluster(Delete, (Topic, topic), Delete)?;
    }
    queue_policy::require_not_denied(&access, Delete, (Group, name))?;
    if !owns_topic {
        access.require(Delete, (Group, name))?;
        if is_queue {
            queue_policy::authorize(&access, name, Group)?;
        }
    }

    // A protected topic prevents the deletion even if it would stay, because its retention would stop waiting for the
    // queue's unfinished records.
    let retaining_topic = image.topics.get(name).filter(|topic| topic.has_queue());
    for topic in owned.iter().filter_map(|topic| image.topics.get(&**topic)).chain(retaining_topic) {
        topic.require_unprotected()?;
    }
    check_group(&as_broker, name, is_queue).await?;

    // AMQP and SQS each remove their declaration of the queue, once these futures are awaited.
    let declarations: Vec<_> = owners(broker).filter_map(|owner| owner.undeclare(broker, name)).collect();
    // Looked up before it is deleted, because deleting the group takes its ID.
    let consumed_topic = if is_queue { broker.partitions().topic(name) } else { None };

    // The dead-letter topic goes first, because the queue is gone with its own topic.
    for owned_topic in owned.iter().rev() {
        topics::delete(caller, owned_topic).await?;
    }
    for undeclared in declarations {
        undeclared.await?;
    }

    super::safeguards::release_topics(broker, name).await?;
    if !is_queue && access.is_allowed(AlterConfigs, (Group, name)) {
        storage::reset_settings(broker, name, storage::POLICY).await?;
    }

    // The topic stays, so its retention must stop waiting for the queue.
    if let Some(topic) = consumed_topic.as_ref()
        && !owns_topic
        && topic.has_queue()
    {
        // While the dead-letter setting exists, the topic counts as a queue's, and rejects a change of its awaited
        // groups.
        storage::reset_settings(broker, name, &[DEAD_LETTERS]).await?;
        let other_groups: Vec<_> =
            topic.config.awaited_groups.iter().map(String::as_str).filter(|group| *group != name).collect();
        let awaited = (!other_groups.is_empty()).then(|| other_groups.join(",").into());
        configs::alter(&as_broker, TOPIC, name, vec![(AWAITED_GROUPS.into(), awaited)]).await?;
    }

    // The redrive group holds the progress in dead-letter topics. It is deleted with the queue's, unless it has
    // progress in one that stays, whose records would then be redriven again.
    if owns_dead_letters && !has_offsets(&as_broker, &redrive_group(name)).await? {
        // Most queues have no such group.
        let _ = routed::delete(&as_broker, &redrive_group(name)).await;
    }

    match consumed_topic {
        Some(topic) => {
            DeleteGroup { group: name.to_owned(), topic_id: topic.id() }
                .send_with_retries(broker, coordinator_of(name))
                .await?;
            let change = Change::of_queue("queue_deleted", name, name, format!("deleted queue '{name}'"));
            trail::record(broker, Actor::Client(context), change);
        }
        // A plain share group, or a queue whose topic is already gone.
        None => routed::delete(caller, name).await?,
    }
    Ok(owned)
}

/// Checks that the queue exists and has no Kafka consumers, which would create the group and its topic again.
async fn check_group(caller: &Caller, name: &str, is_queue: bool) -> Result<(), ServiceError> {
    let missing =
        || ServiceError::new(ErrorCode::GroupIdNotFound, format!("there is no queue '{name:.200}'"));
    match routed::describe(caller, name).await {
        Ok(group) if group.kind != Some(Kind::Share) => Err(missing()),
        Ok(group) if group.members.is_empty() => Ok(()),
        Ok(_) => Err(ServiceError::new(
            ErrorCode::NonEmptyGroup,
            format!("queue '{name}' has Kafka consumers: stop them first"),
        )),
        Err(error) if error.error == ErrorCode::GroupIdNotFound => {
            if is_queue {
                Ok(())
            } else {
                Err(missing())
            }
        }
        Err(error) => Err(error),
    }
}

/// Whether the group has committed in a topic that still exists.
async fn has_offsets(caller: &Caller, group: &str) -> Result<bool, ServiceError> {
    let topics = routed::committed(caller, group).await?;
    let exists = |topic: &str| caller.broker.partitions().topic(topic).is_some();
    Ok(topics.iter().any(|(topic, commits)| !commits.is_empty() && exists(topic)))
}
