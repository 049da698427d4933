//! Forwards ACL, quota and credential changes to the controller as Kafka requests. Each function also takes `local`,
//! which makes the same change on this node. If this node is the controller, `local` runs and nothing is forwarded.

use alluvium_protocol::{
    ErrorCode,
    messages::{
        alter_client_quotas::{self, AlterClientQuotasRequest, AlterClientQuotasResponse, OpData},
        alter_user_scram_credentials::{
            AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, ScramCredentialDeletion,
            ScramCredentialUpsertion,
        },
        create_acls::{AclCreation, CreateAclsRequest, CreateAclsResponse},
        delete_acls::{DeleteAclsMatchingAcl, DeleteAclsRequest, DeleteAclsResponse},
        describe_acls::DescribeAclsRequest,
        describe_client_quotas::EntityData,
    },
};
use replication::metadata::access::acl::Acl;

use super::{
    AclBinding, AclFilter, CredentialDeletion, CredentialUpsertion, EntityComponent, QuotaAlteration,
    QuotaChange, UserResults,
};
use crate::{
    admin::api::cluster::controller_result, broker::Broker, context::Context, error::ServiceError,
    rpc::kafka::on_controller,
};

pub(super) async fn create_acls(
    broker: &Broker,
    context: &Context,
    bindings: &[AclBinding],
    local: impl Future<Output = Result<Vec<Result<(), ServiceError>>, ErrorCode>>,
) -> Result<Vec<Result<(), ServiceError>>, ErrorCode> {
    let request = || CreateAclsRequest { creations: bindings.iter().map(Into::into).collect() };
    let read = |response: CreateAclsResponse| {
        response.results.into_iter().map(|it| controller_result(it.error_code, it.error_message)).collect()
    };
    on_controller(broker, context, request, read, local).await
}

pub(super) async fn delete_acls(
    broker: &Broker,
    context: &Context,
    filters: &[AclFilter],
    local: impl Future<Output = Result<Vec<Result<Vec<Acl>, ServiceError>>, ErrorCode>>,
) -> Result<Vec<Result<Vec<Acl>, ServiceError>>, ErrorCode> {
    let request = || DeleteAclsRequest { filters: filters.iter().map(Into::into).collect() };
    let read = |response: DeleteAclsResponse| {
        let results = response.filter_results.into_iter().map(|it| {
            let deleted = it.matching_acls.iter().map(|acl| AclBinding::from(acl).parse());
            Ok(controller_result(it.error_code, it.error_message)?.and_then(|()| deleted.collect()))
        });
        results.collect()
    };
    on_controller(broker, context, request, read, local).await
}

pub(super) async fn alter_credentials(
    broker: &Broker,
    context: &Context,
    deletions: &[CredentialDeletion],
    upsertions: &[CredentialUpsertion],
    local: impl Future<Output = Result<UserResults<()>, ErrorCode>>,
) -> Result<UserResults<()>, ErrorCode> {
    let request = || AlterUserScramCredentialsRequest {
        deletions: deletions.iter().map(Into::into).collect(),
        upsertions: upsertions.iter().map(Into::into).collect(),
    };
    let read = |response: AlterUserScramCredentialsResponse| {
        let results = response.results.into_iter();
        results.map(|it| Ok((it.user, controller_result(it.error_code, it.error_message)?))).collect()
    };
    on_controller(broker, context, request, read, local).await
}

pub(super) async fn alter_quotas(
    broker: &Broker,
    context: &Context,
    entries: &[QuotaAlteration],
    validate_only: bool,
    local: impl Future<Output = Result<Vec<Result<(), ServiceError>>, ErrorCode>>,
) -> Result<Vec<Result<(), ServiceError>>, ErrorCode> {
    let request = || {
        let entries = entries.iter().map(|entry| alter_client_quotas::QuotaAlteration {
            entity: entry.entity.iter().map(Into::into).collect(),
            ops: entry.changes.iter().map(Into::into).collect(),
        });
        AlterClientQuotasRequest { entries: entries.collect(), validate_only }
    };
    let read = |response: AlterClientQuotasResponse| {
        response.entries.into_iter().map(|it| controller_result(it.error_code, it.error_message)).collect()
    };
    on_controller(broker, context, request, read, local).await
}

/// Implements `From` in both directions between a service type and a Kafka message type. The Kafka handlers and the CLI
/// use these conversions too. Fields listed after `;` are named differently in the two types.
macro_rules! conversions {
    ($($own:ident = $message:ident { $($field:ident),* $(; $($ours:ident = $theirs:ident),*)? })*) => {$(
        impl From<&$message> for $own {
            fn from(it: &$message) -> Self {
                Self { $($field: it.$field.clone(),)* $($($ours: it.$theirs.clone(),)*)? }
            }
        }

        impl From<&$own> for $message {
            #[allow(clippy::needless_update, reason = "most messages have no other fields")]
            fn from(it: &$own) -> Self {
                Self { $($field: it.$field.clone(),)* $($($theirs: it.$ours.clone(),)*)? ..Self::default() }
            }
        }
    )*};
}

conversions! {
    AclBinding = AclCreation {
        resource_type, resource_name, principal, host, operation, permission_type;
        pattern_type = resource_pattern_type
    }
    AclBinding = DeleteAclsMatchingAcl {
        resource_type, resource_name, pattern_type, principal, host, operation, permission_type
    }
    AclFilter = DescribeAclsRequest {
        operation, permission_type;
        resource_type = resource_type_filter, resource_name = resource_name_filter,
        pattern_type = pattern_type_filter, principal = principal_filter, host = host_filter
    }
    CredentialDeletion = ScramCredentialDeletion { name, mechanism }
    CredentialUpsertion = ScramCredentialUpsertion { name, mechanism, iterations, salt, salted_password }
    EntityComponent = EntityData { entity_type, entity_name }
    QuotaChange = OpData { key, value, remove }
}
