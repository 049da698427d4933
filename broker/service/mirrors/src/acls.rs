//! Makes this cluster's ACLs follow the source's, on the controller, for a mirror with `acls.enable`.
//!
//! A *mark* is a metadata entry which says that an ACL is a mirror's copy, and only a marked ACL is removed. The mirror
//! marks those that it adds. A reversed mirror, which copies back after a failover, also marks those that it finds here.
//!
//! Before a promotion, the operator may deny WRITE on topics to `User:*` at the source. That must not lock the producers out
//! here, so such an ACL, a *fence*, is never copied.
//!
//! While the source does not show its ACLs, nothing changes here, and the status fails.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_protocol::ErrorCode;
use alluvium_security::acl_binding::AclBinding;
use alluvium_service_core::{
    access::{
        AccessCheck, CLUSTER,
        acl_copier::AclCopier,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    caller::Caller,
    error::ServiceError,
};
use futures_util::future::BoxFuture;
use replication::metadata::{
    MetadataImage, MetadataRecord,
    access::{
        AccessChange,
        acl::{Acl, Operation, Permission, ResourceType},
    },
    mirrors::MirrorEdits,
};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::{
    changes,
    copied::{self, MAX_STEP_BYTES, MAX_STEP_ITEMS, digest},
    stored,
    view::{self, Mirror, View},
};

pub(super) const SETTING: &str = "acls.enable";
/// The part of a mark's key that tells it from the marks of queue definitions.
const KIND: &str = "acl";

/// Call this before a mirror's `acls.enable` is stored with this value.
pub(super) fn authorize(caller: &Caller, value: Option<&String>) -> Result<(), ServiceError> {
    let Caller { broker, context } = caller;
    let Some(value) = value else { return Ok(()) };

    if value.trim().eq_ignore_ascii_case("true") {
        if broker.config().security.authorizer.is_none() {
            return Err(ServiceError::new(
                ErrorCode::InvalidConfig,
                "acls.enable: this cluster has no authorizer, so it cannot have ACLs: set authorizer.class.name",
            ));
        }
        AccessCheck::new(broker, context).manages_acls(Operation::Alter)?;
    }

    AccessCheck::new(broker, context).require(Operation::Alter, CLUSTER)?;
    Ok(())
}

/// Says that a mirror has added an ACL. The numbers are Kafka's.
#[derive(Serialize, Deserialize)]
struct Mark {
    resource_type: i8,
    pattern: i8,
    name: String,
    principal: String,
    host: String,
    operation: i8,
    permission: i8,
}

impl Mark {
    fn new(acl: &Acl) -> Self {
        Self {
            resource_type: acl.resource_type as i8,
            pattern: acl.pattern as i8,
            name: acl.name.to_string(),
            principal: acl.principal.to_string(),
            host: acl.host.to_string(),
            operation: acl.operation as i8,
            permission: acl.permission as i8,
        }
    }

    fn acl(&self) -> Option<Acl> {
        let binding = AclBinding {
            resource_type: self.resource_type,
            resource_name: self.name.as_str().into(),
            pattern_type: self.pattern,
            principal: self.principal.as_str().into(),
            host: self.host.as_str().into(),
            operation: self.operation,
            permission_type: self.permission,
        };
        binding.parse().ok()
    }
}

fn mark_key(mirror: &str, acl: &Acl) -> String {
    let identity = serde_json::to_vec(&Mark::new(acl)).expect("a mark can be encoded");
    copied::prefix(mirror, KIND) + &digest(&identity)
}

pub(super) struct CopiedAcls;

impl AclCopier for CopiedAcls {
    fn disown<'a>(&self, broker: &'a Broker, acls: &'a [Acl]) -> BoxFuture<'a, Result<(), ServiceError>> {
        Box::pin(remove_marks(broker, acls))
    }
}

/// Makes these ACLs this cluster's own, so that no mirror removes them.
async fn remove_marks(broker: &Broker, acls: &[Acl]) -> Result<(), ServiceError> {
    let image = broker.node().metadata();
    let mut keys = Vec::new();
    for mirror in view::current(broker).mirrors.keys() {
        keys.extend(
            acls.iter().map(|acl| mark_key(mirror, acl)).filter(|key| image.mirrors.contains_key(key)),
        );
    }
    if keys.is_empty() {
        return Ok(());
    }

    let plan = move |_: &Arc<MetadataImage>| Ok(MirrorEdits { removed: keys, ..MirrorEdits::default() });
    Ok(broker.node().change_mirrors(Box::new(plan)).await?)
}

/// Commits changes until the ACLs here match `source`, which must be all of the source's ACLs.
pub(super) async fn follow(broker: &Broker, name: &str, source: BTreeSet<Acl>) -> Result<(), ServiceError> {
    let source = Arc::new(source);
    loop {
        let mirror = Arc::clone(view::current(broker).mirror(name)?);
        if steps(&broker.node().metadata(), &mirror, &source).is_empty() {
            return Ok(());
        }

        let (sender, mut planned) = oneshot::channel();
        let source = Arc::clone(&source);
        let plan = move |image: &MetadataImage, view: &View, edits: &mut MirrorEdits| {
            let steps = steps(image, view.mirror(&mirror.name)?, &source);
            let _ = sender.send(add_first_steps(&mirror.name, steps, edits));
            Ok(())
        };
        changes::commit(broker, Box::new(plan)).await?;
        audit(broker, name, &planned.try_recv().unwrap_or_default());
    }
}

/// What happens to one ACL.
struct Step {
    acl: Acl,
    action: Action,
}

/// In the order of their commits, so that no state in between allows more than the states before and after.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    AddDenial,
    RemoveGrant,
    AddGrant,
    RemoveDenial,
    /// The ACL is gone already.
    RemoveMark,
}

fn is_fence(acl: &Acl) -> bool {
    acl.resource_type == ResourceType::Topic
        && acl.operation == Operation::Write
        && acl.permission == Permission::Deny
        && &*acl.principal == "User:*"
}

/// Whether the ACL covers a topic that was promoted or failed over, and none that is still copied. Such an ACL is this
/// cluster's own.
fn has_moved(mirror: &Mirror, acl: &Acl) -> bool {
    acl.resource_type == ResourceType::Topic
        && covers_stopped(mirror, acl)
        && !mirror.copied().any(|topic| acl.covers(topic.name()))
}

fn covers_stopped(mirror: &Mirror, acl: &Acl) -> bool {
    let stopping = mirror.topics.values().filter(|topic| !topic.state.is_copying());
    let mut names = stopping.map(|topic| &**topic.name()).chain(mirror.stopped.keys().map(String::as_str));
    names.any(|name| acl.covers(name))
}

fn steps(image: &MetadataImage, mirror: &Mirror, source: &BTreeSet<Acl>) -> Vec<Step> {
    if !mirror.follows_source() || !mirror.settings.as_ref().is_ok_and(|settings| settings.follows_acls) {
        return Vec::new();
    }

    let here: BTreeSet<&Acl> = image.access.acls.iter().collect();
    let mut steps = Vec::new();
    for acl in source.iter().filter(|acl| !is_fence(acl) && !here.contains(acl)) {
        let action = if acl.permission == Permission::Deny { Action::AddDenial } else { Action::AddGrant };
        steps.push(Step { acl: acl.clone(), action });
    }

    let prefix = copied::prefix(&mirror.name, KIND);
    let marked = stored::under(image, &prefix)
        .filter_map(|(_, value)| serde_json::from_slice::<Mark>(value).ok()?.acl());
    for acl in marked.filter(|acl| is_fence(acl) || !source.contains(acl)) {
        let action = match acl.permission {
            _ if !here.contains(&acl) => Action::RemoveMark,
            Permission::Deny => Action::RemoveDenial,
            Permission::Allow => Action::RemoveGrant,
        };
        steps.push(Step { acl, action });
    }

    steps.retain(|step| !has_moved(mirror, &step.acl));
    steps.sort_by_key(|step| step.action);
    steps
}

/// Makes all of this cluster's ACLs follow the source of a reversed mirror, which has changed them since the failover.
pub(super) fn mark_all(image: &MetadataImage, mirror: &str, edits: &mut MirrorEdits) {
    for acl in image.access.acls.iter() {
        edits.stored.push(stored::entry(mark_key(mirror, acl), &Mark::new(acl)));
    }
}

/// What a reversed mirror does to the ACLs, for its preview. `source` is `None` if it does not follow them.
pub(super) fn reversal_warnings(image: &MetadataImage, source: Option<&BTreeSet<Acl>>) -> Vec<String> {
    let mut warnings = Vec::new();
    for acl in image.access.acls.iter() {
        let Some(source) = source else {
            return vec!["the ACLs here stay as they are, also those that the source has revoked: --acls makes them follow".to_owned()];
        };
        if is_fence(acl) || !source.contains(acl) {
            warnings.push(format!("the ACL '{acl}' is deleted, because the source lacks it"));
        }
    }
    warnings
}

/// Adds the steps that fit into one commit, and returns them.
fn add_first_steps(mirror: &str, steps: Vec<Step>, edits: &mut MirrorEdits) -> Vec<Step> {
    let mut added = Vec::new();
    let mut bytes = 0;
    for step in steps.into_iter().take(MAX_STEP_ITEMS) {
        let acl = &step.acl;
        let key = mark_key(mirror, acl);
        // The ACL is stored twice: as itself, and in its mark.
        bytes += key.len() + 2 * (acl.name.len() + acl.principal.len() + acl.host.len());
        match step.action {
            Action::AddDenial | Action::AddGrant => {
                edits.stored.push(stored::entry(key, &Mark::new(acl)));
                edits.records.push(MetadataRecord::Access(AccessChange::AclAdded(acl.clone())));
            }
            Action::RemoveDenial | Action::RemoveGrant => {
                edits.removed.push(key);
                edits.records.push(MetadataRecord::Access(AccessChange::AclRemoved(acl.clone())));
            }
            Action::RemoveMark => edits.removed.push(key),
        }

        added.push(step);
        if bytes >= MAX_STEP_BYTES {
            break;
        }
    }
    added
}

fn audit(broker: &Broker, mirror: &str, steps: &[Step]) {
    let reason = format!("mirror '{mirror}' follows its source");
    for Step { acl, action } in steps {
        let change = match action {
            Action::AddDenial => Change::new("deny_acl_created", CLUSTER, format!("created the ACL '{acl}'")),
            Action::RemoveDenial | Action::RemoveGrant => {
                Change::new("acl_deleted", CLUSTER, format!("deleted the ACL '{acl}'"))
            }
            Action::AddGrant => {
                tracing::info!(target: "audit", mirror, acl = acl.to_string(), "copied an ACL");
                continue;
            }
            Action::RemoveMark => continue,
        };
        trail::record(broker, Actor::Broker(&reason), change);
    }
}
