//! Security administration for a `Caller`, one change at a time.
//!
//! Each change is audited and forwarded as a Kafka request, whose name and version `with_api` sets. `only`
//! takes the one result out of such a request's list.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use alluvium_security::{
    authorizer::{Decision, Requester},
    groups::DirectoryGroups,
    lockout::{Administrator, Change, Rules},
    sasl::scram::{self, ITERATIONS},
};
use alluvium_service_core::{
    access::{AccessCheck, CLUSTER, Resource},
    broker::{Broker, BrokerInternals},
    caller::{Caller, only},
    context::Context,
    error::ServiceError,
    items::with_api,
    tasks::blocking::run_cancellable,
};
use replication::metadata::access::{
    AccessChange, Rate, Scram,
    acl::{Acl, Acls, Operation},
};

use super::{AclBinding, AclFilter, CredentialDeletion, CredentialUpsertion, QuotaAlteration};

/// Creates a user or replaces its password, for all SCRAM mechanisms. Requires ALTER on the cluster.
pub async fn set_password(caller: &Caller, user: &str, password: &str) -> Result<(), ServiceError> {
    let caller = with_api(caller, "AlterUserScramCredentials", 0);
    // Authorize before the slow key derivation.
    AccessCheck::new(&caller.broker, &caller.context).require(Operation::Alter, CLUSTER)?;

    for &mechanism in Scram::VALUES {
        let name = user.into();
        let password = password.to_owned();
        let derive = move || {
            let salt = scram::random_text();
            let iterations = *ITERATIONS.start();
            CredentialUpsertion {
                name,
                mechanism: mechanism as i8,
                iterations: iterations.cast_signed(),
                salted_password: scram::salted(mechanism, password.as_bytes(), salt.as_bytes(), iterations)
                    .into(),
                salt: salt.into(),
            }
        };

        let upsertion = run_cancellable(derive).await.ok_or(ErrorCode::BrokerNotAvailable)?;
        let operation = |Caller { broker, context }| async move {
            only(super::alter_credentials(&broker, &context, &[], &[upsertion]).await?)?.1
        };
        caller.run(operation).await?;
    }
    Ok(())
}

/// Deletes a user's allow ACLs, which a new user of that name would inherit, and then its credentials. Its deny ACLs and
/// quotas stay. Requires ALTER on the cluster.
pub async fn delete_user(caller: &Caller, user: &str) -> Result<(), ServiceError> {
    let name = alluvium_protocol::Str::from(user);
    let operation = |Caller { broker, context }| async move {
        let credentials = only(super::describe_credentials(&broker, &context, [name.clone()])?)?.1?;
        let access = Arc::clone(&broker.node().metadata().access);
        let acls: Vec<&Acl> = access.acls.iter().filter(|acl| acl.allows_user(&name)).collect();
        check_removal(&broker, &context, &access.acls, &acls)?;

        let filters: Vec<_> = acls.into_iter().map(exact_filter).collect();
        if !filters.is_empty() {
            for deleted in super::delete_acls(&broker, &context, &filters).await? {
                deleted?;
            }
        }

        for (mechanism, _) in credentials {
            let deletion = CredentialDeletion { name: name.clone(), mechanism: mechanism as i8 };
            only(super::alter_credentials(&broker, &context, &[deletion], &[]).await?)?.1?;
        }
        Ok(())
    };
    with_api(caller, "AlterUserScramCredentials", 0).run(operation).await
}

/// Fails if deleting a user's ACLs would open a resource to everybody, or leave the caller unable to finish.
fn check_removal(
    broker: &Broker,
    context: &Context,
    all: &Acls,
    removed: &[&Acl],
) -> Result<(), ServiceError> {
    let Some(authorizer) = &broker.config().security.authorizer else { return Ok(()) };
    AccessCheck::new(broker, context).require(Operation::Alter, CLUSTER)?;

    let mut remaining = all.clone();
    for acl in removed {
        remaining.remove(acl);
    }

    let caller = Requester {
        principal: context.principal.as_str(),
        groups: &context.groups,
        host: Some(context.peer.ip()),
    };
    if !authorizer.decide(&remaining, caller, Operation::Alter, CLUSTER).allows() {
        let reason = "you would lose your permissions before the user is deleted: ask another administrator";
        return Err(ServiceError::new(ErrorCode::PolicyViolation, reason));
    }

    // A user without a name, groups or a host stands for everybody.
    let anybody = Requester::without_groups("", None);
    for acl in removed {
        if authorizer.decide(&remaining, anybody, acl.operation, (acl.resource_type, &acl.name))
            == Decision::Open
        {
            let reason = format!(
                "without the ACL '{acl}', allow.everyone.if.no.acl.found would open its resource to every user: first \
                 add an ACL for somebody else, or delete this one"
            );
            return Err(ServiceError::new(ErrorCode::PolicyViolation, reason));
        }
    }
    Ok(())
}

/// Creates all of the ACLs, or none if one is invalid.
pub async fn create_acls(caller: &Caller, acls: &[Acl]) -> Result<(), ServiceError> {
    let bindings: Vec<_> = acls.iter().map(AclBinding::from).collect();
    bindings.iter().try_for_each(|binding| binding.parse_new().map(drop))?;
    let operation = |Caller { broker, context }| async move {
        super::create_acls(&broker, &context, &bindings).await?.into_iter().collect()
    };
    with_api(caller, "CreateAcls", 3).run(operation).await
}

fn exact_filter(acl: &Acl) -> AclFilter {
    let binding = AclBinding::from(acl);
    AclFilter {
        resource_type: binding.resource_type,
        resource_name: Some(binding.resource_name),
        pattern_type: binding.pattern_type,
        principal: Some(binding.principal),
        host: Some(binding.host),
        operation: binding.operation,
        permission_type: binding.permission_type,
    }
}

/// Deletes exactly this ACL. Returns whether it existed.
pub async fn delete_acl(caller: &Caller, acl: &Acl) -> Result<bool, ServiceError> {
    let filter = exact_filter(acl);
    let operation = |Caller { broker, context }| async move {
        Ok(!only(super::delete_acls(&broker, &context, &[filter]).await?)??.is_empty())
    };
    with_api(caller, "DeleteAcls", 3).run(operation).await
}

/// Returns whether this broker would allow an operation to `requester`, and the rule that decides. Requires DESCRIBE on
/// the cluster.
pub fn check(
    caller: &Caller,
    requester: Requester<'_>,
    operation: Operation,
    resource: Resource<'_>,
) -> Result<(bool, String), ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).require(Operation::Describe, CLUSTER)?;
    let Some(authorizer) = &caller.broker.config().security.authorizer else {
        return Ok((true, "ACLs are not enabled".to_owned()));
    };

    let image = caller.broker.node().metadata();
    let decision = authorizer.decide(&image.access.acls, requester, operation, resource);
    Ok((decision.allows(), decision.to_string()))
}

/// The groups of the caller's token.
pub fn own_groups(caller: &Caller) -> DirectoryGroups {
    caller.context.groups.clone()
}

/// Whether the caller is allowed anything at all.
pub fn has_permissions(caller: &Caller) -> bool {
    AccessCheck::new(&caller.broker, &caller.context).allows_anything()
}

pub async fn alter_quotas(caller: &Caller, alteration: QuotaAlteration) -> Result<(), ServiceError> {
    let operation = |Caller { broker, context }| async move {
        only(super::alter_quotas(&broker, &context, &[alteration], false).await?)?
    };
    with_api(caller, "AlterClientQuotas", 1).run(operation).await
}

/// Describes how changes to ACLs or users would lock the caller or others out. Requires DESCRIBE on the cluster.
pub fn preview_lockouts(caller: &Caller, changes: &[Change]) -> Result<Vec<String>, ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).require(Operation::Describe, CLUSTER)?;
    Ok(lockouts(caller, changes))
}

/// Like `preview_lockouts`, for a change of quotas. Requires DESCRIBE_CONFIGS on the cluster.
pub fn preview_quotas(caller: &Caller, alteration: &QuotaAlteration) -> Result<Vec<String>, ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).require(Operation::DescribeConfigs, CLUSTER)?;

    let mut changes = Vec::new();
    for change in super::quotas::changes_of(alteration).map_err(ServiceError::invalid)? {
        if let AccessChange::Quota(entity, quota, rate) = change {
            changes.push(Change::Quota { entity, quota, rate: rate.map(Rate::value) });
        }
    }
    Ok(lockouts(caller, &changes))
}

fn lockouts(caller: &Caller, changes: &[Change]) -> Vec<String> {
    let image = caller.broker.node().metadata();
    let rules = Rules {
        authorizer: caller.broker.config().security.authorizer.clone(),
        acls: image.access.acls.clone(),
        users: image.access.users.keys().map(|(user, _)| user.to_string()).collect(),
        quotas: image.access.quotas.iter().map(|(key, rate)| (key.clone(), rate.value())).collect(),
    };

    let administrator = Administrator {
        user: Some(caller.context.principal.name().to_owned()),
        groups: own_groups(caller),
        host: Some(caller.context.peer.ip()),
        client_id: caller.context.client_id.to_string(),
    };
    rules.lockouts(&administrator, changes).into_iter().map(|lockout| lockout.message).collect()
}
