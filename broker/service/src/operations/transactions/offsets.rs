//! Commits a group's offsets as part of a transaction.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_protocol::{ErrorCode, Str};
use consumer_groups::{
    GroupError, partition_for,
    request::{OffsetCommit, PartitionCommit},
    transactions::{Partitions, Producer},
};
use replication::metadata::access::acl::{
    Operation::{Read, Write},
    ResourceType::{Topic, TransactionalId},
};

use super::TopicResults;
use crate::{
    access::AccessCheck,
    broker::{Broker, Context},
    error::HasErrorCode,
    groups::create_offsets_topic,
    partitions::Lookup,
    topics::CONSUMER_OFFSETS,
    transactions::{VerificationMode, add, verify_or_add},
};

/// Adds a group's offsets partition to a transaction. Requires WRITE on the transactional ID and READ on the group.
pub async fn add_offsets(
    broker: &Broker,
    context: &Context,
    id: &str,
    producer: Producer,
    group: &str,
) -> Result<(), ErrorCode> {
    let access = AccessCheck::new(broker, context);
    access.require(Write, (TransactionalId, id))?;
    access.require_group_read(group)?;
    create_offsets_topic(broker).await.map_err(|(code, _)| code)?;
    let count = broker.node.metadata().topics.get(CONSUMER_OFFSETS).map(|topic| topic.partitions.len());
    let count = count.and_then(|count| i32::try_from(count).ok()).filter(|count| *count > 0);
    let index = partition_for(group, count.ok_or(ErrorCode::CoordinatorNotAvailable)?);
    add(broker, id, producer, offsets_partition(index)).await
}

pub struct TransactionalCommit<'a> {
    pub transactional_id: &'a str,
    pub producer: Producer,
    pub group_id: &'a str,
    pub member_id: &'a str,
    pub instance_id: Option<&'a str>,
    pub generation: i32,
    /// How the group's offsets partition becomes part of the transaction.
    pub mode: VerificationMode,
    pub topics: Vec<(&'a Str, Vec<PartitionOffset<'a>>)>,
}

pub struct PartitionOffset<'a> {
    pub partition: i32,
    pub offset: i64,
    pub leader_epoch: i32,
    pub metadata: &'a str,
}

/// Stores offsets that take effect when the transaction commits. Requires WRITE on the transactional ID, and READ on
/// the group and on each topic. Denied topics come last in the results.
pub async fn commit_offsets(
    broker: &Broker,
    context: &Context,
    commit: TransactionalCommit<'_>,
) -> Result<TopicResults, ErrorCode> {
    let access = AccessCheck::new(broker, context);
    access.require(Write, (TransactionalId, commit.transactional_id))?;
    access.require_group_read(commit.group_id)?;
    let (mut results, mut denied, mut offsets) = (TopicResults::new(), Vec::new(), Vec::new());
    for &(name, ref partitions) in &commit.topics {
        if let Err(code) = access.require(Read, (Topic, name)) {
            denied.push((name.clone(), partitions.iter().map(|it| (it.partition, Err(code))).collect()));
            continue;
        }
        let topic = broker.partitions.topic(name);
        let mut accept = |it: &PartitionOffset<'_>| {
            let topic = topic
                .as_ref()
                .filter(|topic| !matches!(broker.partitions.partition(topic, it.partition), Lookup::Unknown))
                .ok_or(ErrorCode::UnknownTopicOrPartition)?;
            offsets.push(PartitionCommit {
                topic: Arc::clone(&topic.info.name),
                topic_id: topic.info.id,
                partition: it.partition,
                offset: it.offset,
                leader_epoch: it.leader_epoch,
                metadata: Arc::from(it.metadata),
            });
            Ok(())
        };
        results.push((name.clone(), partitions.iter().map(|it| (it.partition, accept(it))).collect()));
    }
    if !offsets.is_empty() {
        let stored = store(broker, context, &commit, offsets).await;
        let accepted = results.iter_mut().flat_map(|(_, partitions)| partitions).filter(|it| it.1.is_ok());
        for (position, (_, result)) in accepted.enumerate() {
            *result = match stored.as_ref().map(|stored| stored.get(position)) {
                Ok(Some(Ok(()))) => Ok(()),
                Ok(Some(Err(error))) => Err(error.code()),
                Ok(None) => Err(ErrorCode::UnknownServerError),
                Err(code) => Err(*code),
            };
        }
    }
    results.extend(denied);
    Ok(results)
}

async fn store(
    broker: &Broker,
    context: &Context,
    commit: &TransactionalCommit<'_>,
    offsets: Vec<PartitionCommit>,
) -> Result<Vec<Result<(), GroupError>>, ErrorCode> {
    let &TransactionalCommit { transactional_id, producer, mode, .. } = commit;
    let request = OffsetCommit {
        group_id: Arc::from(commit.group_id),
        member_id: Arc::from(commit.member_id),
        instance_id: commit.instance_id.map(Arc::from),
        generation: commit.generation,
        supports_group_not_found: false,
        retention_ms: None,
        offsets,
    };
    let join = async |index: i32| match verify_or_add(
        broker,
        transactional_id,
        producer,
        &offsets_partition(index),
        mode,
    )
    .await
    {
        Err(ErrorCode::ProducerFenced) => Err(ErrorCode::InvalidProducerEpoch),
        joined => joined,
    };
    match broker.groups.commit_in_transaction(broker, context, request, producer, join).await {
        // The client is talking to a group coordinator, so report errors of the offsets partition as coordinator
        // errors.
        Err(ErrorCode::NotLeaderOrFollower) => Err(ErrorCode::NotCoordinator),
        results => results,
    }
}

fn offsets_partition(index: i32) -> Partitions {
    Partitions::from([(Arc::from(CONSUMER_OFFSETS), BTreeSet::from([index]))])
}
