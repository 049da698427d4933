//! Commits and deletes the offsets of consumer groups.

use std::sync::Arc;

use alluvium_protocol::{ErrorCode, Str};
use consumer_groups::{
    GroupError, Request, Response, SEEK_GENERATION,
    request::{OffsetCommit, OffsetDelete, PartitionCommit},
};
use replication::metadata::{
    MetadataImage, TopicInfo,
    access::acl::{
        Operation::{Delete, Read},
        ResourceType::{Group, Topic},
    },
};

use super::{
    ByTopic,
    OperationError::{self, Denied, Failed},
    code_of, has_offsets_topic,
};
use crate::{
    access::{
        AccessCheck, authorize_each,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    context::Context,
    error::HasErrorCode,
    groups::{
        Groups,
        audit::{PossibleReset, generation_of},
        history::recorder::PendingChange,
    },
    partitions::Lookup,
};

/// An [`OffsetCommit`] whose topics are not yet authorized or resolved to IDs.
#[derive(Clone)]
pub struct Commit {
    pub group_id: Str,
    pub member_id: Str,
    pub instance_id: Option<Str>,
    /// The generation or member epoch; -1 from a client that is not a member.
    pub generation: i32,
    /// Whether the client supports the errors of KIP-848.
    pub supports_group_not_found: bool,
    /// Overrides the broker's offset retention.
    pub retention_ms: Option<i64>,
    pub topics: ByTopic<PartitionOffset>,
}

#[derive(Clone)]
pub struct PartitionOffset {
    pub partition: i32,
    /// -1 if there is no committed offset.
    pub offset: i64,
    /// -1 if unknown.
    pub leader_epoch: i32,
    pub metadata: Str,
}

/// The index and error code of each partition. `ErrorCode::None` means success.
pub type PartitionErrors = ByTopic<(i32, ErrorCode)>;

/// Requires READ on the group and on each topic. A group-level error is reported on the partitions.
pub async fn commit_offsets(broker: &Broker, context: &Context, commit: Commit) -> PartitionErrors {
    commit_as_of(broker, context, commit, None).await
}

/// With `image`, the offsets belong to the topics that had these names in it, even if one has been recreated since.
pub(super) async fn commit_as_of(
    broker: &Broker,
    context: &Context,
    commit: Commit,
    image: Option<&MetadataImage>,
) -> PartitionErrors {
    let access = AccessCheck::new(broker, context);
    let index: fn(&PartitionOffset) -> i32 = |offset| offset.partition;
    if let Err(code) = access.require_group_read(&commit.group_id) {
        return commit.topics.into_iter().map(|topic| reject(topic, index, code)).collect();
    }

    let (mut errors, mut offsets) = resolve_commits(&access, commit.topics);
    // Kafka commits the other partitions if one is unknown or denied. A seek moves all or none.
    if commit.generation == SEEK_GENERATION {
        let mut codes = errors.iter().flat_map(|(_, partitions)| partitions).map(|(_, code)| *code);
        if let Some(failure) = codes.find(|code| *code != ErrorCode::None) {
            complete(&mut errors, std::iter::repeat(failure));
            return errors;
        }
    }
    for offset in &mut offsets {
        if let Some(topic) = image.and_then(|image| image.topics.get(&*offset.topic)) {
            offset.topic_id = topic.id;
        }
    }

    let request = OffsetCommit {
        group_id: Arc::from(&*commit.group_id),
        member_id: Arc::from(&*commit.member_id),
        instance_id: commit.instance_id.as_deref().map(Arc::from),
        generation: generation_of(context, commit.generation),
        supports_group_not_found: commit.supports_group_not_found,
        retention_ms: commit.retention_ms,
        offsets,
    };
    let reset = PossibleReset::of(broker, context, &request).await;
    let change = PendingChange::begin_commit(broker, &commit.group_id, request.is_seek()).await;

    let request = Request::OffsetCommit(request);
    match broker.state::<Groups>().admit_and_submit(broker, context, &commit.group_id, request).await {
        Ok(Response::OffsetCommit(Ok(results))) => {
            change.record(broker);
            if let Some(reset) = reset {
                reset.record(broker, context, &results);
            }
            complete(&mut errors, results.iter().map(code_of));
        }
        Ok(Response::OffsetCommit(Err(error))) | Err(error) => {
            complete(&mut errors, std::iter::repeat(error.code()))
        }
        Ok(other) => unreachable!("unexpected response to OffsetCommit: {other:?}"),
    }
    errors
}

/// Deletes committed offsets. Requires DELETE on the group and READ on each topic.
pub async fn delete_offsets(
    broker: &Broker,
    context: &Context,
    group_id: &str,
    topics: ByTopic<i32>,
) -> Result<PartitionErrors, OperationError> {
    let access = AccessCheck::new(broker, context);
    access.require(Delete, (Group, group_id)).map_err(Denied)?;
    let (mut errors, offsets) =
        resolve(&access, topics, |index| *index, |topic, index| (Arc::clone(&topic.name), index));

    let change = PendingChange::begin(broker, group_id).await;
    let request = Request::OffsetDelete(OffsetDelete { group_id: Arc::from(group_id), offsets });
    match broker.state::<Groups>().submit(broker, group_id, request).await {
        Ok(Response::OffsetDelete(Ok(results))) => {
            change.record(broker);
            complete(&mut errors, results.iter().map(code_of));
            record_deletions(broker, context, group_id, &errors);
            Ok(errors)
        }
        Err(GroupError::NotCoordinator) if !has_offsets_topic(broker) => {
            Err(Failed(GroupError::GroupNotFound))
        }
        Ok(Response::OffsetDelete(Err(error))) | Err(error) => Err(Failed(error)),
        Ok(other) => unreachable!("unexpected response to OffsetDelete: {other:?}"),
    }
}

fn record_deletions(broker: &Broker, context: &Context, group_id: &str, errors: &PartitionErrors) {
    for (topic, partitions) in errors {
        let deleted = partitions.iter().filter(|(_, code)| *code == ErrorCode::None);
        let deleted: Vec<String> = deleted.map(|(index, _)| index.to_string()).collect();
        if deleted.is_empty() {
            continue;
        }

        let what = format!(
            "deleted the offsets of group '{group_id}' in topic '{topic}', partitions {}",
            trail::listed(&deleted)
        );
        let change = Change::new("offsets_deleted", (Group, group_id), what).in_topic(topic);
        trail::record(broker, Actor::Client(context), change);
    }
}

pub(crate) fn resolve_commits(
    access: &AccessCheck<'_>,
    topics: ByTopic<PartitionOffset>,
) -> (PartitionErrors, Vec<PartitionCommit>) {
    let to_commit = |topic: &TopicInfo, requested: PartitionOffset| PartitionCommit {
        topic: Arc::clone(&topic.name),
        topic_id: topic.id,
        partition: requested.partition,
        offset: requested.offset,
        leader_epoch: requested.leader_epoch,
        metadata: Arc::from(&*requested.metadata),
    };
    resolve(access, topics, |requested| requested.partition, to_commit)
}

/// Checks each requested partition. A partition gets an error if it is unknown or if the client may not read its topic.
/// The other partitions are converted with `convert` into the form that the coordinator takes.
fn resolve<P, T>(
    access: &AccessCheck<'_>,
    topics: ByTopic<P>,
    index: fn(&P) -> i32,
    convert: fn(&TopicInfo, P) -> T,
) -> (PartitionErrors, Vec<T>) {
    let (topics, denied) = authorize_each(topics, |(name, _)| access.require(Read, (Topic, name)));

    let table = &access.broker.partitions;
    let mut errors = Vec::new();
    let mut accepted = Vec::new();
    for (name, partitions) in topics {
        let topic = table.topic(&name);
        let mut codes = Vec::with_capacity(partitions.len());
        accepted.reserve(partitions.len());
        for partition in partitions {
            let index = index(&partition);
            if let Some(topic) = &topic
                && !matches!(table.partition(topic, index), Lookup::Unknown)
            {
                accepted.push(convert(&topic.info, partition));
                codes.push((index, ErrorCode::None));
            } else {
                codes.push((index, ErrorCode::UnknownTopicOrPartition));
            }
        }
        errors.push((name, codes));
    }

    errors.extend(denied.into_iter().map(|(topic, code)| reject(topic, index, code)));
    (errors, accepted)
}

pub(super) fn reject<Name, P>(
    (name, partitions): (Name, Vec<P>),
    index: fn(&P) -> i32,
    code: ErrorCode,
) -> (Name, Vec<(i32, ErrorCode)>) {
    (name, partitions.iter().map(|partition| (index(partition), code)).collect())
}

/// Assigns the coordinator's results, in order, to the partitions that `resolve` accepted.
pub(crate) fn complete(errors: &mut PartitionErrors, results: impl Iterator<Item = ErrorCode>) {
    let codes = errors.iter_mut().flat_map(|(_, partitions)| partitions).map(|(_, code)| code);
    let accepted = codes.filter(|code| **code == ErrorCode::None);
    for (code, result) in accepted.zip(results) {
        *code = result;
    }
}
