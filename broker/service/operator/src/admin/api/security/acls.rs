//! Lists, creates and deletes ACLs (KIP-140, KIP-290).

use std::{collections::BTreeSet, sync::Arc};

use alluvium_protocol::ErrorCode;
pub use alluvium_security::acl_binding::{AclBinding, AclFilter};
use alluvium_service_core::{
    access::{
        AccessCheck, CLUSTER,
        acl_copier::AclCopier,
        audit,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    context::Context,
    error::ServiceError,
};
use replication::metadata::access::{
    AccessChange,
    acl::{Acl, Operation, Permission},
};

use super::remote;

/// Returns the matching ACLs, sorted by resource pattern. Requires DESCRIBE on the cluster.
pub fn describe_acls(
    broker: &Broker,
    context: &Context,
    filter: &AclFilter,
) -> Result<Result<Vec<Acl>, ServiceError>, ErrorCode> {
    AccessCheck::new(broker, context).manages_acls(Operation::Describe)?;

    let image = broker.node().metadata();
    let matching = image.access.acls.iter().filter(|acl| filter.matches(acl));
    Ok(filter.validate().map(|()| matching.cloned().collect()).map_err(ServiceError::from))
}

/// Returns one result per binding. Requires ALTER on the cluster.
pub async fn create_acls(
    broker: &Broker,
    context: &Context,
    bindings: &[AclBinding],
) -> Result<Vec<Result<(), ServiceError>>, ErrorCode> {
    AccessCheck::new(broker, context).manages_acls(Operation::Alter)?;

    let acls: Vec<_> =
        bindings.iter().map(|binding| binding.parse_new().map_err(ServiceError::from)).collect();
    for acl in acls.iter().flatten() {
        audit::change_requested(context, "create an ACL", acl);
    }

    let local = async {
        let earlier = Arc::clone(&broker.node().metadata().access);
        let changes = acls.iter().flatten().cloned().map(AccessChange::AclAdded).collect();
        let mut committed = broker.node().change_access(|_| (changes, ())).await.map_err(ServiceError::from);

        if committed.is_ok() {
            // Only a new deny ACL can lock somebody out, so only those enter the audit trail.
            let mut denials: BTreeSet<&Acl> =
                acls.iter().flatten().filter(|acl| acl.permission == Permission::Deny).collect();
            for known in earlier.acls.iter() {
                denials.remove(known);
            }
            for acl in denials {
                let change = Change::new("deny_acl_created", CLUSTER, format!("created the ACL '{acl}'"));
                trail::record(broker, Actor::Client(context), change);
            }

            // A mirror may have copied the same ACLs. From here on they are the client's, and the mirror leaves them.
            let created: Vec<_> = acls.iter().flatten().cloned().collect();
            for copier in broker.extensions::<dyn AclCopier>() {
                committed = committed.and(copier.disown(broker, &created).await);
            }
        }
        Ok(acls.into_iter().map(|acl| acl.and(committed.clone())).collect())
    };
    remote::create_acls(broker, context, bindings, local).await
}

/// Returns the deleted ACLs that each filter matched. Requires ALTER on the cluster.
pub async fn delete_acls(
    broker: &Broker,
    context: &Context,
    filters: &[AclFilter],
) -> Result<Vec<Result<Vec<Acl>, ServiceError>>, ErrorCode> {
    AccessCheck::new(broker, context).manages_acls(Operation::Alter)?;
    for acl in broker.node().metadata().access.acls.iter().filter(|acl| any_matches(filters, acl)) {
        audit::change_requested(context, "delete an ACL", acl);
    }

    let local = async {
        let owned_filters = filters.to_vec();
        let removed = broker.node().change_access(move |access| {
            let found = access.acls.iter().filter(|acl| any_matches(&owned_filters, acl));
            found.map(|acl| (AccessChange::AclRemoved(acl.clone()), acl.clone())).unzip()
        });
        let removed: Result<Vec<Acl>, _> = removed.await.map_err(ServiceError::from);
        for acl in removed.iter().flatten() {
            let change = Change::new("acl_deleted", CLUSTER, format!("deleted the ACL '{acl}'"));
            trail::record(broker, Actor::Client(context), change);
        }

        let results = filters.iter().map(|filter| {
            filter.validate()?;
            let removed = removed.as_ref().map_err(ServiceError::clone)?;
            Ok(removed.iter().filter(|acl| filter.matches(acl)).cloned().collect())
        });
        Ok(results.collect())
    };
    remote::delete_acls(broker, context, filters, local).await
}

fn any_matches(filters: &[AclFilter], acl: &Acl) -> bool {
    filters.iter().any(|filter| filter.matches(acl))
}
