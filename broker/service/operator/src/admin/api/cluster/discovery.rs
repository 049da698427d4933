//! Locates coordinators. A key's coordinator is the leader of its partition in an internal topic.

use alluvium_config::topic_names::{CONSUMER_OFFSETS, TRANSACTION_STATE};
use alluvium_protocol::{ErrorCode, Str};
use alluvium_service_core::{
    access::{AccessCheck, authorize_each},
    broker::{Broker, BrokerAddress, BrokerInternals},
    context::Context,
    error::ServiceError,
    groups::create_offsets_topic,
    transactions::Transactions,
};
use consumer_groups::partition_for;
use replication::metadata::{
    MetadataImage,
    access::acl::{
        Operation::Describe,
        ResourceType::{Group, TransactionalId},
    },
};

#[derive(Clone, Copy)]
pub enum CoordinatorType {
    Group,
    Transaction,
}

/// Finds the coordinator of each group or transactional ID in `keys`. Requires DESCRIBE on each key. A missing offsets
/// topic or transaction state topic is created, but only if at least one key is authorized.
pub async fn find_coordinators(
    broker: &Broker,
    context: &Context,
    kind: CoordinatorType,
    keys: Vec<Str>,
) -> Vec<(Str, Result<BrokerAddress, ServiceError>)> {
    let resource_type = match kind {
        CoordinatorType::Group => Group,
        CoordinatorType::Transaction => TransactionalId,
    };

    let access = AccessCheck::new(broker, context);
    let (keys, denied) = authorize_each(keys, |key| access.require(Describe, (resource_type, key)));

    let mut results = Vec::new();
    if !keys.is_empty() {
        let (topic, created) = match kind {
            CoordinatorType::Group => (CONSUMER_OFFSETS, create_offsets_topic(broker).await),
            CoordinatorType::Transaction => {
                (TRANSACTION_STATE, broker.state::<Transactions>().begin(broker).await)
            }
        };
        let created = created.map_err(|(code, message)| ServiceError::new(code, message));

        let image = broker.node().metadata();
        for key in keys {
            let address = created.clone().and_then(|()| leader_of(broker, &image, context, topic, &key));
            results.push((key, address));
        }
    }

    results.extend(denied.into_iter().map(|(key, code)| (key, Err(ServiceError::code_only(code)))));
    results
}

fn leader_of(
    broker: &Broker,
    image: &MetadataImage,
    context: &Context,
    topic: &str,
    id: &str,
) -> Result<BrokerAddress, ServiceError> {
    let unknown = || {
        ServiceError::new(ErrorCode::CoordinatorNotAvailable, "the coordinator's partition has no leader yet")
    };

    let topic = image.topics.get(topic).ok_or_else(unknown)?;
    let count = i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
    let leader = broker.node().leader(topic, partition_for(id, count)).ok_or_else(unknown)?;

    // A dead broker stays listed as leader until a new leader is elected. Do not return the dead broker, because
    // clients would wait for it to respond.
    let info = image.brokers.get(&leader.node).filter(|info| broker.node().is_alive(info.id));
    info.and_then(|info| broker.address_of(info, context.listener)).ok_or_else(unknown)
}
