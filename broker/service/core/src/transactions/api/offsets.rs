//! Commits a group's offsets as part of a transaction.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_config::topic_names::CONSUMER_OFFSETS;
use alluvium_protocol::ErrorCode;
use consumer_groups::{
    GroupError, Producer, partition_for,
    request::{OffsetCommit, PartitionCommit},
    transactions::Partitions,
};
use replication::metadata::access::acl::{Operation::Write, ResourceType::TransactionalId};

use crate::{
    access::AccessCheck,
    broker::{Broker, BrokerInternals},
    context::Context,
    error::HasErrorCode,
    groups::{
        Groups,
        api::{
            ByTopic, PartitionErrors, PartitionOffset,
            commit::{complete, resolve_commits},
        },
        create_offsets_topic,
    },
    transactions::{VerificationMode, add, verify_or_add},
};

/// Adds a group's `__consumer_offsets` partition to a transaction. Requires WRITE on the transactional ID and READ on
/// the group.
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
    /// Whether to add the group's `__consumer_offsets` partition to the transaction, or only verify that the client
    /// added it.
    pub mode: VerificationMode,
    pub topics: ByTopic<PartitionOffset>,
}

/// Stores offsets that take effect when the transaction commits. Requires WRITE on the transactional ID, and READ on
/// the group and on each topic. Denied topics come last in the results.
pub async fn commit_offsets(
    broker: &Broker,
    context: &Context,
    mut commit: TransactionalCommit<'_>,
) -> Result<PartitionErrors, ErrorCode> {
    let access = AccessCheck::new(broker, context);
    access.require(Write, (TransactionalId, commit.transactional_id))?;
    access.require_group_read(commit.group_id)?;

    let (mut errors, offsets) = resolve_commits(&access, std::mem::take(&mut commit.topics));
    if offsets.is_empty() {
        return Ok(errors);
    }

    match store(broker, context, &commit, offsets).await {
        Ok(results) => {
            let codes =
                results.iter().map(|result| result.as_ref().err().map_or(ErrorCode::None, GroupError::code));
            // An offset for which the coordinator has no result must not count as stored.
            complete(&mut errors, codes.chain(std::iter::repeat(ErrorCode::UnknownServerError)));
        }
        Err(code) => complete(&mut errors, std::iter::repeat(code)),
    }
    Ok(errors)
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

    let join = async |index: i32| {
        let partitions = offsets_partition(index);
        match verify_or_add(broker, transactional_id, producer, &partitions, mode).await {
            Err(ErrorCode::ProducerFenced) => Err(ErrorCode::InvalidProducerEpoch),
            joined => joined,
        }
    };
    match broker.state::<Groups>().commit_in_transaction(broker, context, request, producer, join).await {
        // The client sent this request to a group coordinator. So if this broker does not lead the `__consumer_offsets`
        // partition, report a coordinator error.
        Err(ErrorCode::NotLeaderOrFollower) => Err(ErrorCode::NotCoordinator),
        results => results,
    }
}

fn offsets_partition(index: i32) -> Partitions {
    Partitions::from([(Arc::from(CONSUMER_OFFSETS), BTreeSet::from([index]))])
}
