//! Authorization rules for the cluster, config, user, ACL and quota APIs.

use alluvium_protocol::messages::{
    alter_client_quotas::{AlterClientQuotasRequest, AlterClientQuotasResponse, QuotaAlterationResult},
    alter_configs::{AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse},
    alter_partition_reassignments::{
        AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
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
use alluvium_service::{
    access::{AccessCheck, audit},
    groups::settings::COPIES_RECORDS,
};
use replication::access::acl::{
    Operation::{Alter, AlterConfigs, Describe, DescribeConfigs},
    ResourceType::{Group, Topic},
};

use super::{CLUSTER, Guarded, Resource, Screened, response_unchanged, screen_items};
use crate::api::acls;

/// Implements `Guarded` for requests that have a top-level error code and require at most one operation on the cluster.
macro_rules! guard_cluster_requests {
    ($($request:ident, $response:ident: $operation:expr;)*) => {$(
        impl Guarded for $request {
            fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
                $operation.map_or(Ok(()), |operation| access.needs(operation, CLUSTER))?;
                response_unchanged::<Self>()
            }

            fn refusal(&self, error_code: i16) -> Self::Response {
                answer!($response { error_code })
            }
        }
    )*};
}

guard_cluster_requests! {
    ApiVersionsRequest, ApiVersionsResponse: None;
    SaslHandshakeRequest, SaslHandshakeResponse: None;
    SaslAuthenticateRequest, SaslAuthenticateResponse: None;
    DescribeLogDirsRequest, DescribeLogDirsResponse: Some(Describe);
    DescribeQuorumRequest, DescribeQuorumResponse: Some(Describe);
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse: Some(Describe);
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse: Some(Describe);
    DescribeClientQuotasRequest, DescribeClientQuotasResponse: Some(DescribeConfigs);
    ListConfigResourcesRequest, ListConfigResourcesResponse: Some(DescribeConfigs);
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse: Some(Alter);
    UnregisterBrokerRequest, UnregisterBrokerResponse: Some(Alter);
    UpdateFeaturesRequest, UpdateFeaturesResponse: Some(Alter);
}

impl Guarded for DescribeClusterRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        Ok(Box::new(|response| access.narrow_cluster(&mut response.cluster_authorized_operations)))
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        answer!(DescribeClusterResponse { error_code })
    }
}

impl Guarded for ElectLeadersRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.needs(Alter, CLUSTER)?;
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let results = each!(topic in self.topic_partitions.as_deref().unwrap_or_default() => ReplicaElectionResult {
            topic: topic.topic.clone(),
            partition_result: each!(it in topic.partitions => PartitionResult {
                partition_id: *it, error_code
            })
        });
        answer!(ElectLeadersResponse { replica_election_results: results, error_code })
    }
}

impl Guarded for DescribeConfigsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        screen_items(self, (|it| &mut it.resources, |it| &mut it.results), |it| {
            access.needs(DescribeConfigs, configured(it.resource_type, &it.resource_name))
        })
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let results = each!(it in self.resources => DescribeConfigsResult {
            resource_type: it.resource_type, resource_name: it.resource_name.clone(), error_code
        });
        answer!(DescribeConfigsResponse { results })
    }
}

impl Guarded for AlterConfigsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        screen_items(self, (|it| &mut it.resources, |it| &mut it.responses), |it| {
            let changes = it.configs.iter().map(|it| (&*it.name, it.value.as_deref()));
            // AlterConfigs resets omitted settings to their defaults, so an omission must be authorized as a change.
            let omitted =
                it.configs.iter().all(|it| &*it.name != COPIES_RECORDS).then_some((COPIES_RECORDS, None));
            access.alters(configured(it.resource_type, &it.resource_name), changes.chain(omitted))
        })
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let responses = each!(it in self.resources => AlterConfigsResourceResponse {
            resource_type: it.resource_type, resource_name: it.resource_name.clone(), error_code
        });
        answer!(AlterConfigsResponse { responses })
    }
}

impl Guarded for IncrementalAlterConfigsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        screen_items(self, (|it| &mut it.resources, |it| &mut it.responses), |it| {
            // The DELETE operation (1) ignores the value.
            let changes = it
                .configs
                .iter()
                .map(|it| (&*it.name, it.value.as_deref().filter(|_| it.config_operation != 1)));
            access.alters(configured(it.resource_type, &it.resource_name), changes)
        })
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let responses = each!(it in self.resources => Altered {
            resource_type: it.resource_type, resource_name: it.resource_name.clone(), error_code
        });
        answer!(IncrementalAlterConfigsResponse { responses })
    }
}

impl Guarded for DescribeAclsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.manages_acls(Describe)?;
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        answer!(DescribeAclsResponse { error_code })
    }
}

impl Guarded for CreateAclsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.manages_acls(Alter)?;
        for acl in self.creations.iter().flat_map(acls::from_wire) {
            audit::asked(access.context, "create an ACL", acl);
        }
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let results = each!(_ in self.creations => AclCreationResult { error_code });
        answer!(CreateAclsResponse { results })
    }
}

impl Guarded for DeleteAclsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.manages_acls(Alter)?;
        let image = access.broker.node.metadata();
        for acl in image
            .access
            .acls
            .iter()
            .filter(|acl| self.filters.iter().any(|filter| acls::filter_matches(filter, acl)))
        {
            audit::asked(access.context, "delete an ACL", acl);
        }
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let filter_results = each!(_ in self.filters => DeleteAclsFilterResult { error_code });
        answer!(DeleteAclsResponse { filter_results })
    }
}

impl Guarded for AlterUserScramCredentialsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.needs(Alter, CLUSTER)?;
        self.deletions.iter().for_each(|it| audit::asked(access.context, "delete a password", &it.name));
        self.upsertions.iter().for_each(|it| audit::asked(access.context, "set a password", &it.name));
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let users = self.deletions.iter().map(|it| &it.name).chain(self.upsertions.iter().map(|it| &it.name));
        let users: Vec<_> = users.cloned().collect();
        let results = each!(it in users => AlterUserScramCredentialsResult {
            user: it.clone(), error_code
        });
        answer!(AlterUserScramCredentialsResponse { results })
    }
}

impl Guarded for AlterClientQuotasRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.needs(AlterConfigs, CLUSTER)?;
        for entry in self.entries.iter().filter(|_| !self.validate_only) {
            let parts = entry
                .entity
                .iter()
                .map(|it| format!("{}={}", it.entity_type, it.entity_name.as_deref().unwrap_or("<default>")));
            let values = entry.ops.iter().map(|it| {
                if it.remove { format!("{}=", it.key) } else { format!("{}={}", it.key, it.value) }
            });
            audit::asked(access.context, "change quotas", parts.chain(values).collect::<Vec<_>>().join(" "));
        }
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let entries = each!(it in self.entries => QuotaAlterationResult {
            entity: it.entity.clone(), error_code
        });
        answer!(AlterClientQuotasResponse { entries })
    }
}

/// Maps a config resource type and name to the ACL resource that protects it.
fn configured(resource_type: i8, name: &str) -> Resource<'_> {
    match resource_type {
        2 => (Topic, name),
        32 => (Group, name),
        _ => CLUSTER,
    }
}
