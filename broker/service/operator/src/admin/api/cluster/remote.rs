//! Forwards operations to the controller as Kafka requests. All but `elect_unclean` take a future, `local`, that
//! performs the operation on this node. If this node is the controller, the function awaits `local` and sends no
//! request.

use std::time::Duration;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        alter_partition_reassignments::{
            AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, KEEP_PINNING, PIN,
            RELEASE, ReassignablePartition, ReassignableTopic,
        },
        describe_quorum::{
            DescribeQuorumRequest, DescribeQuorumResponse, PartitionRequest, ReplicaState, TopicRequest,
        },
        elect_leaders::{ElectLeadersRequest, TopicPartitions, UNCLEAN, UNCLEAN_PREVIEW},
        unregister_broker::{UnregisterBrokerRequest, UnregisterBrokerResponse},
        update_features::{self, UpdateFeaturesRequest, UpdateFeaturesResponse},
    },
};
use alluvium_service_core::{
    broker::{Broker, Endpoint},
    context::Context,
    error::ServiceError,
    rpc::kafka::{on_controller, send_to_controller},
};
use log_store::LeaderEpoch;
use replication::{Loss, NodeId, UncleanElection, cluster::placement::Pinning, metadata::METADATA_TOPIC};

use super::{
    ByTopic, ElectionResult, FeatureUpdate, QuorumDescription, QuorumMember, Reassignment,
    ReassignmentResult, loss_name,
};

/// The results of unclean elections are returned in tagged fields, which require ElectLeaders v2.
const ELECT_LEADERS_VERSION: i16 = 2;

pub(super) async fn alter_reassignments(
    broker: &Broker,
    context: &Context,
    topics: &ByTopic<Reassignment>,
    pinning: Pinning,
    allow_replication_factor_change: bool,
    local: impl Future<Output = Result<ByTopic<ReassignmentResult>, ErrorCode>>,
) -> Result<ByTopic<ReassignmentResult>, ErrorCode> {
    let request = || {
        let topics = topics.iter().map(|(name, partitions)| {
            let partitions = partitions.iter().map(|reassignment| ReassignablePartition {
                partition_index: reassignment.partition,
                replicas: reassignment
                    .replicas
                    .as_ref()
                    .map(|nodes| nodes.iter().map(|node| node.0).collect()),
            });
            ReassignableTopic { name: name.clone(), partitions: partitions.collect() }
        });
        AlterPartitionReassignmentsRequest {
            topics: topics.collect(),
            pinning: match pinning {
                Pinning::Pin => PIN,
                Pinning::Keep => KEEP_PINNING,
                Pinning::Release => RELEASE,
            },
            allow_replication_factor_change,
            ..Default::default()
        }
    };

    let read = |response: AlterPartitionReassignmentsResponse| {
        check(response.error_code)?;
        let topics = response.responses.into_iter().map(|topic| {
            let partitions = topic.partitions.into_iter().map(|partition| {
                (
                    partition.partition_index,
                    ServiceError::check(partition.error_code, partition.error_message.as_deref()),
                )
            });
            (topic.name, partitions.collect())
        });
        Ok(topics.collect())
    };
    on_controller(broker, context, request, read, local).await
}

/// Sends the request under the broker's own identity. Returns `None` if no controller responds.
pub(super) async fn elect_unclean(
    broker: &Broker,
    topics: Option<ByTopic<i32>>,
    is_preview: bool,
    ignores_bucket: bool,
    timeout: Duration,
) -> Option<Result<ByTopic<(i32, ElectionResult)>, ErrorCode>> {
    let request = ElectLeadersRequest {
        election_type: if is_preview { UNCLEAN_PREVIEW } else { UNCLEAN },
        ignores_bucket,
        topic_partitions: topics.map(|topics| {
            topics.into_iter().map(|(topic, partitions)| TopicPartitions { topic, partitions }).collect()
        }),
        timeout_ms: timeout.as_millis().try_into().unwrap_or(i32::MAX),
    };
    let response = send_to_controller(broker, &request, ELECT_LEADERS_VERSION, timeout).await.ok()?;

    let topics = response.replica_election_results.into_iter().map(|topic| {
        let partitions = topic.partition_result.into_iter().map(|result| {
            let loss = [Loss::None, Loss::Possible, Loss::All]
                .into_iter()
                .find(|loss| loss_name(*loss) == &*result.loss);
            let election = loss.map(|loss| UncleanElection {
                node: NodeId(result.new_leader),
                end_offset: result.end_offset,
                loss,
                is_from_bucket: result.is_from_bucket,
            });
            (
                result.partition_id,
                ServiceError::check(result.error_code, result.error_message.as_deref()).map(|()| election),
            )
        });
        (topic.topic, partitions.collect())
    });
    Some(check(response.error_code).map(|()| topics.collect()))
}

pub(super) async fn describe_quorum(
    broker: &Broker,
    context: &Context,
    local: impl Future<Output = Result<QuorumDescription, ErrorCode>>,
) -> Result<QuorumDescription, ErrorCode> {
    let request = || DescribeQuorumRequest {
        topics: vec![TopicRequest {
            topic_name: Str::from_static(METADATA_TOPIC),
            partitions: vec![PartitionRequest { partition_index: 0 }],
        }],
    };

    let read = |response: DescribeQuorumResponse| {
        check(response.error_code)?;
        let mut partitions = response.topics.into_iter().flat_map(|topic| topic.partitions);
        let quorum = partitions.next().ok_or(ErrorCode::UnknownServerError)?;
        check(quorum.error_code)?;

        let member = |replica: ReplicaState| QuorumMember {
            node: NodeId(replica.replica_id),
            directory: replica.replica_directory_id,
            log_end_offset: replica.log_end_offset,
            last_fetch_ms: replica.last_fetch_timestamp,
            last_caught_up_ms: replica.last_caught_up_timestamp,
        };
        let endpoints = response.nodes.into_iter().map(|node| {
            let endpoints = node.listeners.into_iter().map(|listener| Endpoint {
                listener: listener.name.to_string(),
                host: listener.host.to_string(),
                port: listener.port,
            });
            (NodeId(node.node_id), endpoints.collect())
        });

        Ok(QuorumDescription {
            leader: NodeId(quorum.leader_id),
            leader_epoch: LeaderEpoch::new(quorum.leader_epoch),
            high_watermark: quorum.high_watermark,
            voters: quorum.current_voters.into_iter().map(member).collect(),
            observers: quorum.observers.into_iter().map(member).collect(),
            endpoints: endpoints.collect(),
        })
    };
    on_controller(broker, context, request, read, local).await
}

pub(super) async fn unregister_broker(
    broker: &Broker,
    context: &Context,
    broker_id: NodeId,
    local: impl Future<Output = Result<Result<(), ServiceError>, ErrorCode>>,
) -> Result<Result<(), ServiceError>, ErrorCode> {
    let request = || UnregisterBrokerRequest { broker_id: broker_id.0 };
    let read =
        |response: UnregisterBrokerResponse| controller_result(response.error_code, response.error_message);
    on_controller(broker, context, request, read, local).await
}

pub(super) async fn update_features(
    broker: &Broker,
    context: &Context,
    updates: &[FeatureUpdate],
    validate_only: bool,
    local: impl Future<Output = Result<Result<(), ServiceError>, ErrorCode>>,
) -> Result<Result<(), ServiceError>, ErrorCode> {
    let request = || {
        let updates = updates.iter().map(|update| update_features::FeatureUpdate {
            feature: update.name.clone(),
            max_version_level: update.level,
            allow_downgrade: update.upgrade_type != FeatureUpdate::UPGRADE,
            upgrade_type: update.upgrade_type,
        });
        UpdateFeaturesRequest { feature_updates: updates.collect(), validate_only, ..Default::default() }
    };

    let read =
        |response: UpdateFeaturesResponse| controller_result(response.error_code, response.error_message);
    on_controller(broker, context, request, read, local).await
}

/// Converts the error fields of the controller's response. An error without a message means that the controller
/// rejected the whole request, and becomes the outer `Err`. An error with a message becomes the inner `Err`.
pub(in crate::admin) fn controller_result(
    code: i16,
    message: Option<Str>,
) -> Result<Result<(), ServiceError>, ErrorCode> {
    match message {
        None => check(code).map(Ok),
        Some(message) => Ok(ServiceError::check(code, Some(&message))),
    }
}

fn check(code: i16) -> Result<(), ErrorCode> {
    ServiceError::check(code, None).map_err(|error| error.error)
}
