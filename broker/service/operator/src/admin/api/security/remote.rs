//! Forwards ACL, quota and credential changes to the controller as Kafka requests. Each function also takes `local`,
//! which makes the same change on this node. If this node is the controller, `local` runs and nothing is forwarded.

use alluvium_protocol::{
    ErrorCode, conversions,
    messages::{
        alter_client_quotas::{self, AlterClientQuotasRequest, AlterClientQuotasResponse, OpData},
        alter_user_scram_credentials::{
            AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, ScramCredentialDeletion,
            ScramCredentialUpsertion,
        },
        create_acls::{CreateAclsRequest, CreateAclsResponse},
        delete_acls::{DeleteAclsRequest, DeleteAclsResponse},
        describe_client_quotas::EntityData,
    },
};
use alluvium_service_core::{
    broker::Broker, context::Context, error::ServiceError, rpc::kafka::on_controller,
};
use replication::metadata::access::acl::Acl;

use super::{
    AclBinding, AclFilter, CredentialDeletion, CredentialUpsertion, EntityComponent, QuotaAlteration,
    QuotaChange, UserResults,
};
use crate::admin::api::cluster::controller_result;

pub(super) async fn create_acls(
    broker: &Broker,
    context: &Context,
    bindings: &[AclBinding],
    local: impl Future<Output = Result<Vec<Result<(), ServiceError>>, ErrorCode>>,
) -> Result<Vec<Result<(), ServiceError>>, ErrorCode> {
    let request = || CreateAclsRequest { creations: bindings.iter().map(Into::into).collect() };
    let read = |response: CreateAclsResponse| {
        response
            .results
            .into_iter()
            .map(|result| controller_result(result.error_code, result.error_message))
            .collect()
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
        let results = response.filter_results.into_iter().map(|result| {
            let deleted = result.matching_acls.iter().map(|acl| Ok(AclBinding::from(acl).parse()?));
            Ok(controller_result(result.error_code, result.error_message)?.and_then(|()| deleted.collect()))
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
        results
            .map(|result| Ok((result.user, controller_result(result.error_code, result.error_message)?)))
            .collect()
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
        response
            .entries
            .into_iter()
            .map(|entry| controller_result(entry.error_code, entry.error_message))
            .collect()
    };
    on_controller(broker, context, request, read, local).await
}

conversions! {
    CredentialDeletion = ScramCredentialDeletion { name, mechanism }
    CredentialUpsertion = ScramCredentialUpsertion { name, mechanism, iterations, salt, salted_password }
    EntityComponent = EntityData { entity_type, entity_name }
    QuotaChange = OpData { key, value, remove }
}
