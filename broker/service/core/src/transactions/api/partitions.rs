//! Adds partitions to transactions.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_config::topic_names;
use alluvium_protocol::{ErrorCode, Str};
use consumer_groups::{Producer, ProducerId, transactions::Partitions};
use replication::metadata::access::acl::{
    Operation::{ClusterAction, Write},
    ResourceType::TransactionalId,
};

use super::TopicResults;
use crate::{
    access::{AccessCheck, CLUSTER},
    admission::producer_memory,
    broker::Broker,
    context::Context,
    coordinators::memory,
    error::HasErrorCode,
    partitions::Lookup,
    transactions::{VerificationMode, add, verify_or_add_locally},
};

/// Coordinator memory used per topic and per partition of an open transaction.
const TOPIC_BYTES: usize = 128;
const PARTITION_BYTES: usize = 12;

/// Adds all of the partitions to a producer's transaction, or none. Requires WRITE on the transactional ID and on every
/// topic.
pub async fn add_partitions(
    broker: &Broker,
    context: &Context,
    id: &str,
    producer: Producer,
    topics: &[(&Str, &[i32])],
) -> Result<TopicResults, ErrorCode> {
    AccessCheck::new(broker, context).require(Write, (TransactionalId, id))?;
    let access = AccessCheck::new(broker, context);
    let denied: BTreeSet<&Str> =
        topics.iter().map(|(name, _)| *name).filter(|name| access.writes(name).is_err()).collect();

    let check = |name: &Str, index: i32| {
        let topic = broker.partitions.topic(name);
        if topic_names::is_internal(name) || denied.contains(name) {
            return Err(ErrorCode::TopicAuthorizationFailed);
        }
        match topic {
            Some(topic) if topic.config.has_key_index => Err(ErrorCode::InvalidTopicException),
            Some(topic) if !matches!(broker.partitions.partition(&topic, index), Lookup::Unknown) => Ok(()),
            _ => Err(ErrorCode::UnknownTopicOrPartition),
        }
    };
    let all_pass =
        topics.iter().all(|(name, indexes)| indexes.iter().all(|index| check(name, *index).is_ok()));
    if !all_pass {
        return Ok(results(topics, |name, index| {
            check(name, index)?;
            Err(ErrorCode::OperationNotAttempted)
        }));
    }

    let added = if has_memory(broker, context, topics, producer.id) {
        add(broker, id, producer, partitions(topics)).await
    } else {
        Err(ErrorCode::CoordinatorNotAvailable)
    };
    Ok(results(topics, |_, _| added))
}

/// The request that a partition leader sends to the transaction coordinator before appending a transaction's first
/// batch (KIP-890).
pub struct LeaderCheck<'a> {
    pub transactional_id: &'a str,
    pub producer: Producer,
    pub topics: Vec<(&'a Str, &'a [i32])>,
    pub mode: VerificationMode,
}

/// Runs each check at the transaction coordinator and returns its per-partition results. A partition that has not been
/// added to the check's transaction fails with TRANSACTION_ABORTABLE. Requires CLUSTER_ACTION.
pub async fn add_or_verify_partitions(
    broker: &Broker,
    context: &Context,
    checks: Vec<LeaderCheck<'_>>,
) -> Result<Vec<TopicResults>, ErrorCode> {
    AccessCheck::new(broker, context).require(ClusterAction, CLUSTER)?;

    let mut all = Vec::with_capacity(checks.len());
    for LeaderCheck { transactional_id, producer, topics, mode } in checks {
        let joined =
            verify_or_add_locally(broker, transactional_id, producer, partitions(&topics), mode).await;
        all.push(results(&topics, |name, index| match &joined {
            Err(error) => Err(error.code()),
            Ok(missing) if missing.get(name.as_str()).is_some_and(|indexes| indexes.contains(&index)) => {
                Err(ErrorCode::TransactionAbortable)
            }
            Ok(_) => Ok(()),
        }));
    }
    Ok(all)
}

/// Whether the memory limits allow a client to add these partitions. Each partition will get a transaction marker,
/// which creates producer state there even if the producer writes no records.
fn has_memory(
    broker: &Broker,
    context: &Context,
    topics: &[(&Str, &[i32])],
    producer_id: ProducerId,
) -> bool {
    let bytes =
        topics.iter().map(|(name, indexes)| TOPIC_BYTES + name.len() + PARTITION_BYTES * indexes.len());
    if memory::admit(broker, context, bytes.sum()).is_err() {
        return false;
    }

    for &(name, indexes) in topics {
        let Some(topic) = broker.partitions.topic(name) else { continue };
        for &index in indexes {
            if let Lookup::Here(partition) = broker.partitions.partition(&topic, index)
                && !producer_memory::admits(broker, context, &partition, producer_id.get())
            {
                return false;
            }
        }
    }
    true
}

fn partitions(topics: &[(&Str, &[i32])]) -> Partitions {
    let mut partitions = Partitions::new();
    for &(name, indexes) in topics {
        partitions.entry(Arc::from(name.as_str())).or_default().extend(indexes);
    }
    partitions
}

fn results(topics: &[(&Str, &[i32])], result: impl Fn(&Str, i32) -> Result<(), ErrorCode>) -> TopicResults {
    topics
        .iter()
        .map(|&(name, indexes)| {
            (name.clone(), indexes.iter().map(|&index| (index, result(name, index))).collect())
        })
        .collect()
}
