//! The supported APIs and their versions.

use crate::{
    Request,
    messages::{
        add_offsets_to_txn::AddOffsetsToTxnRequest, add_partitions_to_txn::AddPartitionsToTxnRequest,
        alter_client_quotas::AlterClientQuotasRequest, alter_configs::AlterConfigsRequest,
        alter_partition_reassignments::AlterPartitionReassignmentsRequest,
        alter_replica_log_dirs::AlterReplicaLogDirsRequest,
        alter_share_group_offsets::AlterShareGroupOffsetsRequest,
        alter_user_scram_credentials::AlterUserScramCredentialsRequest, api_versions::ApiVersionsRequest,
        consumer_group_describe::ConsumerGroupDescribeRequest,
        consumer_group_heartbeat::ConsumerGroupHeartbeatRequest, create_acls::CreateAclsRequest,
        create_partitions::CreatePartitionsRequest, create_topics::CreateTopicsRequest,
        delete_acls::DeleteAclsRequest, delete_groups::DeleteGroupsRequest,
        delete_records::DeleteRecordsRequest, delete_share_group_offsets::DeleteShareGroupOffsetsRequest,
        delete_topics::DeleteTopicsRequest, describe_acls::DescribeAclsRequest,
        describe_client_quotas::DescribeClientQuotasRequest, describe_cluster::DescribeClusterRequest,
        describe_configs::DescribeConfigsRequest, describe_groups::DescribeGroupsRequest,
        describe_log_dirs::DescribeLogDirsRequest, describe_producers::DescribeProducersRequest,
        describe_quorum::DescribeQuorumRequest,
        describe_share_group_offsets::DescribeShareGroupOffsetsRequest,
        describe_topic_partitions::DescribeTopicPartitionsRequest,
        describe_transactions::DescribeTransactionsRequest,
        describe_user_scram_credentials::DescribeUserScramCredentialsRequest,
        elect_leaders::ElectLeadersRequest, end_txn::EndTxnRequest, fetch::FetchRequest,
        find_coordinator::FindCoordinatorRequest, heartbeat::HeartbeatRequest,
        incremental_alter_configs::IncrementalAlterConfigsRequest, init_producer_id::InitProducerIdRequest,
        join_group::JoinGroupRequest, leave_group::LeaveGroupRequest,
        list_config_resources::ListConfigResourcesRequest, list_groups::ListGroupsRequest,
        list_offsets::ListOffsetsRequest, list_partition_reassignments::ListPartitionReassignmentsRequest,
        list_transactions::ListTransactionsRequest, metadata::MetadataRequest,
        offset_commit::OffsetCommitRequest, offset_delete::OffsetDeleteRequest,
        offset_fetch::OffsetFetchRequest, offset_for_leader_epoch::OffsetForLeaderEpochRequest,
        produce::ProduceRequest, relay_http::RelayHttpRequest, sasl_authenticate::SaslAuthenticateRequest,
        sasl_handshake::SaslHandshakeRequest, share_acknowledge::ShareAcknowledgeRequest,
        share_fetch::ShareFetchRequest, share_group_describe::ShareGroupDescribeRequest,
        share_group_heartbeat::ShareGroupHeartbeatRequest, sync_group::SyncGroupRequest,
        txn_offset_commit::TxnOffsetCommitRequest, unregister_broker::UnregisterBrokerRequest,
        update_features::UpdateFeaturesRequest, write_txn_markers::WriteTxnMarkersRequest,
    },
};

/// The feature from which tools derive a cluster's Kafka version. It is neither stored nor changeable.
pub const METADATA_VERSION: &str = "metadata.version";
/// Kafka's 4.0-IV3, which has KIP-848 groups, `transaction.version` 2 and ListOffsets v10. Later levels imply eligible
/// leader replicas, Fetch v18 and Streams groups.
pub const METADATA_LEVEL: i16 = 25;

/// A supported Kafka API and its version range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Api {
    pub name: &'static str,
    pub key: i16,
    /// Lowest version advertised in ApiVersions.
    pub min: i16,
    /// Highest supported version.
    pub max: i16,
    /// Lowest version actually supported. It differs from `min` only for Produce, which advertises version 0 for old
    /// librdkafka clients (KAFKA-18659).
    pub served_from: i16,
}

const fn api<R: Request>(name: &'static str, min: i16, max: i16) -> Api {
    Api { name, key: R::KEY, min, max, served_from: min }
}

/// The supported APIs, sorted by API key. ApiVersions advertises this table, and the manual shows it.
pub const APIS: &[Api] = &[
    Api { served_from: 3, ..api::<ProduceRequest>("Produce", 0, 13) },
    api::<FetchRequest>("Fetch", 4, 17),
    api::<ListOffsetsRequest>("ListOffsets", 1, 11),
    api::<MetadataRequest>("Metadata", 0, 13),
    api::<OffsetCommitRequest>("OffsetCommit", 2, 10),
    api::<OffsetFetchRequest>("OffsetFetch", 1, 10),
    api::<FindCoordinatorRequest>("FindCoordinator", 0, 5),
    api::<JoinGroupRequest>("JoinGroup", 0, 9),
    api::<HeartbeatRequest>("Heartbeat", 0, 4),
    api::<LeaveGroupRequest>("LeaveGroup", 0, 5),
    api::<SyncGroupRequest>("SyncGroup", 0, 5),
    api::<DescribeGroupsRequest>("DescribeGroups", 0, 6),
    api::<ListGroupsRequest>("ListGroups", 0, 5),
    api::<SaslHandshakeRequest>("SaslHandshake", 0, 1),
    api::<ApiVersionsRequest>("ApiVersions", 0, 5),
    api::<CreateTopicsRequest>("CreateTopics", 0, 7),
    api::<DeleteTopicsRequest>("DeleteTopics", 0, 6),
    api::<DeleteRecordsRequest>("DeleteRecords", 0, 2),
    api::<InitProducerIdRequest>("InitProducerId", 0, 5),
    api::<OffsetForLeaderEpochRequest>("OffsetForLeaderEpoch", 2, 4),
    api::<AddPartitionsToTxnRequest>("AddPartitionsToTxn", 0, 5),
    api::<AddOffsetsToTxnRequest>("AddOffsetsToTxn", 0, 4),
    api::<EndTxnRequest>("EndTxn", 0, 5),
    api::<WriteTxnMarkersRequest>("WriteTxnMarkers", 1, 2),
    api::<TxnOffsetCommitRequest>("TxnOffsetCommit", 0, 5),
    api::<DescribeAclsRequest>("DescribeAcls", 1, 3),
    api::<CreateAclsRequest>("CreateAcls", 1, 3),
    api::<DeleteAclsRequest>("DeleteAcls", 1, 3),
    api::<DescribeConfigsRequest>("DescribeConfigs", 0, 4),
    api::<AlterConfigsRequest>("AlterConfigs", 0, 2),
    api::<AlterReplicaLogDirsRequest>("AlterReplicaLogDirs", 1, 2),
    api::<DescribeLogDirsRequest>("DescribeLogDirs", 1, 4),
    api::<SaslAuthenticateRequest>("SaslAuthenticate", 0, 2),
    api::<CreatePartitionsRequest>("CreatePartitions", 0, 3),
    api::<DeleteGroupsRequest>("DeleteGroups", 0, 2),
    api::<ElectLeadersRequest>("ElectLeaders", 0, 2),
    api::<IncrementalAlterConfigsRequest>("IncrementalAlterConfigs", 0, 1),
    api::<AlterPartitionReassignmentsRequest>("AlterPartitionReassignments", 0, 1),
    api::<ListPartitionReassignmentsRequest>("ListPartitionReassignments", 0, 0),
    api::<OffsetDeleteRequest>("OffsetDelete", 0, 0),
    api::<DescribeClientQuotasRequest>("DescribeClientQuotas", 0, 1),
    api::<AlterClientQuotasRequest>("AlterClientQuotas", 0, 1),
    api::<DescribeUserScramCredentialsRequest>("DescribeUserScramCredentials", 0, 0),
    api::<AlterUserScramCredentialsRequest>("AlterUserScramCredentials", 0, 0),
    api::<DescribeQuorumRequest>("DescribeQuorum", 0, 2),
    api::<UpdateFeaturesRequest>("UpdateFeatures", 0, 2),
    api::<DescribeClusterRequest>("DescribeCluster", 0, 2),
    api::<DescribeProducersRequest>("DescribeProducers", 0, 0),
    api::<UnregisterBrokerRequest>("UnregisterBroker", 0, 0),
    api::<DescribeTransactionsRequest>("DescribeTransactions", 0, 0),
    api::<ListTransactionsRequest>("ListTransactions", 0, 2),
    api::<ConsumerGroupHeartbeatRequest>("ConsumerGroupHeartbeat", 0, 1),
    api::<ConsumerGroupDescribeRequest>("ConsumerGroupDescribe", 0, 1),
    api::<ListConfigResourcesRequest>("ListConfigResources", 0, 1),
    api::<DescribeTopicPartitionsRequest>("DescribeTopicPartitions", 0, 0),
    api::<ShareGroupHeartbeatRequest>("ShareGroupHeartbeat", 1, 1),
    api::<ShareGroupDescribeRequest>("ShareGroupDescribe", 1, 1),
    api::<ShareFetchRequest>("ShareFetch", 1, 2),
    api::<ShareAcknowledgeRequest>("ShareAcknowledge", 1, 2),
    api::<DescribeShareGroupOffsetsRequest>("DescribeShareGroupOffsets", 0, 1),
    api::<AlterShareGroupOffsetsRequest>("AlterShareGroupOffsets", 0, 0),
    api::<DeleteShareGroupOffsetsRequest>("DeleteShareGroupOffsets", 0, 0),
];

/// Alluvium's own APIs. They are not among the advertised keys, from which tools derive a broker's Kafka version.
pub const EXTENSIONS: &[Api] = &[api::<RelayHttpRequest>("RelayHttp", 0, 0)];
