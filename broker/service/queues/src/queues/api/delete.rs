//! Deletes a queue of any kind, with all that it owns.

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
    let is_queue = QueuePolicy::of(broker, &image, name).is_queue();
    let owned = owned_topics(broker, &image, name);
    let owns_topic = owned.iter().any(|topic| topic == name);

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

    // A topic that stays would stop keeping the queue's unfinished records.
    let keeper = image.topics.get(name).filter(|topic| topic.has_queue());
    for topic in owned.iter().filter_map(|topic| image.topics.get(&**topic)).chain(keeper) {
        topic.require_unprotected()?;
    }
    check_group(&as_broker, name, is_queue).await?;

    // AMQP and SQS each remove their declaration of the queue, once these futures are awaited.
    let declarations: Vec<_> = owners(broker).filter_map(|owner| owner.undeclare(broker, name)).collect();
    // The queue's own topic goes last, because the queue is gone with it.
    let topic = if is_queue { broker.partitions().topic(name) } else { None };
    for topic in owned.iter().rev() {
        topics::delete(caller, topic).await?;
    }
    for undeclared in declarations {
        undeclared.await?;
    }

    super::safeguards::release_topics(broker, name).await?;
    if !is_queue && access.is_allowed(AlterConfigs, (Group, name)) {
        storage::reset_settings(broker, name, storage::POLICY).await?;
    }
    if let Some(topic) = topic.as_ref()
        && !owns_topic
        && topic.has_queue()
    {
        // While the dead-letter setting exists, the topic counts as a queue's, and rejects a change of its awaited
        // groups.
        storage::reset_settings(broker, name, &[DEAD_LETTERS]).await?;
        let others: Vec<_> =
            topic.config.awaited_groups.iter().map(String::as_str).filter(|group| *group != name).collect();
        let others = (!others.is_empty()).then(|| others.join(",").into());
        configs::alter(&as_broker, TOPIC, name, vec![(AWAITED_GROUPS.into(), others)]).await?;
    }

    // The progress in a dead-letter topic that stays is kept, or its records would be redriven again.
    let owns_dead_letters = owned.len() > usize::from(owns_topic);
    if owns_dead_letters && routed::lag(&as_broker, &redrive_group(name)).await?.is_empty() {
        // Most queues have no such group.
        let _ = routed::delete(&as_broker, &redrive_group(name)).await;
    }

    match topic {
        Some(topic) => {
            DeleteGroup { group: name.to_owned(), topic_id: topic.id() }
                .send_with_retries(broker, coordinator_of(name))
                .await?;
            let change = Change::of_queue("queue_deleted", name, name, format!("deleted queue '{name}'"));
            trail::record(broker, Actor::Client(context), change);
        }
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
