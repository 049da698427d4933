//! Error responses of the cluster, config and security APIs.

use alluvium_protocol::messages::{
    alter_client_quotas::{AlterClientQuotasRequest, AlterClientQuotasResponse, QuotaAlterationResult},
    alter_configs::{AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse},
    alter_partition_reassignments::{
        AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
    },
    alter_replica_log_dirs::{
        AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult, AlterReplicaLogDirsRequest,
        AlterReplicaLogDirsResponse,
    },
    alter_user_scram_credentials::{
        AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult,
    },
    api_versions::{ApiVersionsRequest, ApiVersionsResponse},
    create_acls::{AclCreationResult, CreateAclsRequest, CreateAclsResponse},
    delete_acls::{DeleteAclsFilterResult, DeleteAclsRequest, DeleteAclsResponse},
    describe_acls::{DescribeAclsRequest, DescribeAclsResponse},
    describe_client_quotas::{DescribeClientQuotasRequest, DescribeClientQuotasResponse},
    describe_cluster::{DescribeClusterRequest, DescribeClusterResponse},
    describe_configs::{DescribeConfigsRequest, DescribeConfigsResponse, DescribeConfigsResult},
    describe_log_dirs::{DescribeLogDirsRequest, DescribeLogDirsResponse},
    describe_quorum::{DescribeQuorumRequest, DescribeQuorumResponse},
    describe_user_scram_credentials::{
        DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    },
    elect_leaders::{ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult},
    incremental_alter_configs::{
        AlterConfigsResourceResponse as Altered, IncrementalAlterConfigsRequest,
        IncrementalAlterConfigsResponse,
    },
    list_config_resources::{ListConfigResourcesRequest, ListConfigResourcesResponse},
    list_partition_reassignments::{ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse},
    sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse},
    sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse},
    unregister_broker::{UnregisterBrokerRequest, UnregisterBrokerResponse},
    update_features::{UpdateFeaturesRequest, UpdateFeaturesResponse},
};

use super::ErrorResponse;

macro_rules! top_level_error {
    ($($request:ident, $response:ident;)*) => {$(
        impl ErrorResponse for $request {
            fn error_response(&self, error_code: i16) -> Self::Response {
                response!($response { error_code })
            }
        }
    )*};
}

top_level_error! {
    ApiVersionsRequest, ApiVersionsResponse;
    SaslHandshakeRequest, SaslHandshakeResponse;
    SaslAuthenticateRequest, SaslAuthenticateResponse;
    DescribeLogDirsRequest, DescribeLogDirsResponse;
    DescribeQuorumRequest, DescribeQuorumResponse;
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse;
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse;
    DescribeClientQuotasRequest, DescribeClientQuotasResponse;
    ListConfigResourcesRequest, ListConfigResourcesResponse;
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse;
    UnregisterBrokerRequest, UnregisterBrokerResponse;
    UpdateFeaturesRequest, UpdateFeaturesResponse;
}

impl ErrorResponse for DescribeClusterRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        response!(DescribeClusterResponse { error_code })
    }
}

impl ErrorResponse for ElectLeadersRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let results = each!(topic in self.topic_partitions.as_deref().unwrap_or_default() => ReplicaElectionResult {
            topic: topic.topic.clone(),
            partition_result: each!(index in topic.partitions => PartitionResult {
                partition_id: *index, error_code
            })
        });
        response!(ElectLeadersResponse { replica_election_results: results, error_code })
    }
}

impl ErrorResponse for AlterReplicaLogDirsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let topics: Vec<_> = self.dirs.iter().flat_map(|directory| &directory.topics).collect();

        let results = each!(topic in topics => AlterReplicaLogDirTopicResult {
            topic_name: topic.name.clone(),
            partitions: each!(index in topic.partitions => AlterReplicaLogDirPartitionResult {
                partition_index: *index, error_code
            })
        });
        response!(AlterReplicaLogDirsResponse { results })
    }
}

impl ErrorResponse for DescribeConfigsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let results = each!(resource in self.resources => DescribeConfigsResult {
            resource_type: resource.resource_type, resource_name: resource.resource_name.clone(), error_code
        });
        response!(DescribeConfigsResponse { results })
    }
}

impl ErrorResponse for AlterConfigsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let responses = each!(resource in self.resources => AlterConfigsResourceResponse {
            resource_type: resource.resource_type, resource_name: resource.resource_name.clone(), error_code
        });
        response!(AlterConfigsResponse { responses })
    }
}

impl ErrorResponse for IncrementalAlterConfigsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let responses = each!(resource in self.resources => Altered {
            resource_type: resource.resource_type, resource_name: resource.resource_name.clone(), error_code
        });
        response!(IncrementalAlterConfigsResponse { responses })
    }
}

impl ErrorResponse for DescribeAclsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        response!(DescribeAclsResponse { error_code })
    }
}

impl ErrorResponse for CreateAclsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let results = each!(_ in self.creations => AclCreationResult { error_code });
        response!(CreateAclsResponse { results })
    }
}

impl ErrorResponse for DeleteAclsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let filter_results = each!(_ in self.filters => DeleteAclsFilterResult { error_code });
        response!(DeleteAclsResponse { filter_results })
    }
}

impl ErrorResponse for AlterUserScramCredentialsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let deleted = self.deletions.iter().map(|deletion| &deletion.name);
        let upserted = self.upsertions.iter().map(|upsertion| &upsertion.name);
        let users: Vec<_> = deleted.chain(upserted).cloned().collect();

        let results = each!(user in users => AlterUserScramCredentialsResult {
            user: user.clone(), error_code
        });
        response!(AlterUserScramCredentialsResponse { results })
    }
}

impl ErrorResponse for AlterClientQuotasRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let entries = each!(entry in self.entries => QuotaAlterationResult {
            entity: entry.entity.clone(), error_code
        });
        response!(AlterClientQuotasResponse { entries })
    }
}
