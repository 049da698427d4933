//! Makes this cluster's ACLs follow the source's, on the controller, for a mirror with `acls.enable`.
//!
//! Only an ACL that the mirror has added is marked, and only a marked one is removed.
//!
//! Before a promotion, the operator keeps the producers from writing to the source. That must not lock them out here:
//!
//! | at the source | here |
//! | --- | --- |
//! | WRITE on topics is denied to `User:*` | that ACL is never copied |
//! | every WRITE ACL of a topic is deleted | they are removed too, but the topic's promotion within an hour restores them |

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use alluvium_protocol::ErrorCode;
use futures_util::future::BoxFuture;
use log_store::config::MirrorState;
use replication::metadata::{
    MetadataImage, MetadataRecord,
    access::{
        self, AccessChange,
        acl::{Acl, Operation, Permission, ResourceType},
    },
    features::MIRRORS,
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
use crate::{
    access::{
        AccessCheck, CLUSTER,
        trail::{self, Actor, Change},
    },
    admin::api::security::{AclBinding, AclCopier},
    broker::Broker,
    caller::Caller,
    error::ServiceError,
    feature_levels,
};

pub(super) const SETTING: &str = "acls.enable";
const KIND: &str = "acl";
/// How long after their deletion a promotion restores the WRITE ACLs of a topic.
const RESTORE_WINDOW_MS: i64 = 3_600_000;

/// Call this before a mirror's `acls.enable` is stored with this value.
pub(super) async fn authorize(
    caller: &Caller,
    value: Option<&String>,
    is_dry_run: bool,
) -> Result<(), ServiceError> {
    let Caller { broker, context } = caller;
    let Some(value) = value else { return Ok(()) };

    if value.trim().eq_ignore_ascii_case("true") {
        if broker.config.security.authorizer.is_none() {
            return Err(ServiceError::new(
                ErrorCode::InvalidConfig,
                "acls.enable: this cluster has no authorizer, so it cannot have ACLs: set authorizer.class.name",
            ));
        }
        AccessCheck::new(broker, context).manages_acls(Operation::Alter)?;
    }

    AccessCheck::new(broker, context).require(Operation::Alter, CLUSTER)?;
    if is_dry_run {
        return Ok(());
    }
    // An older version rejects a mirror with the setting.
    feature_levels::raise_for(broker, context, (MIRRORS, 2)).await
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
    /// For a WRITE ACL that a promotion may restore, when the mirror found it deleted at the source.
    revoked_ms: Option<i64>,
}

impl Mark {
    fn new(acl: &Acl, revoked_ms: Option<i64>) -> Self {
        Self {
            resource_type: acl.resource_type as i8,
            pattern: acl.pattern as i8,
            name: acl.name.to_string(),
            principal: acl.principal.to_string(),
            host: acl.host.to_string(),
            operation: acl.operation as i8,
            permission: acl.permission as i8,
            revoked_ms,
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
    let identity = serde_json::to_vec(&Mark::new(acl, None)).expect("a mark can be encoded");
    copied::prefix(mirror, KIND) + &digest(&identity)
}

pub(super) struct CopiedAcls;

impl AclCopier for CopiedAcls {
    fn disown<'a>(&self, broker: &'a Broker, acls: &'a [Acl]) -> BoxFuture<'a, Result<(), ServiceError>> {
        Box::pin(remove_marks(broker, acls))
    }
}

async fn remove_marks(broker: &Broker, acls: &[Acl]) -> Result<(), ServiceError> {
    let image = broker.node.metadata();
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
    Ok(broker.node.change_mirrors(Box::new(plan)).await?)
}

/// `source` must be all of the source's ACLs.
pub(super) async fn follow(broker: &Broker, name: &str, source: BTreeSet<Acl>) -> Result<(), ServiceError> {
    let source = Arc::new(source);
    loop {
        let now_ms = broker.clock.now_ms();
        let mirror = Arc::clone(view::current(broker).mirror(name)?);
        if steps(&broker.node.metadata(), &mirror, &source, now_ms).is_empty() {
            return Ok(());
        }
        feature_levels::raise(broker, (access::FEATURE, 1)).await?;

        let (sender, mut planned) = oneshot::channel();
        let source = Arc::clone(&source);
        let plan = move |image: &MetadataImage, view: &View, edits: &mut MirrorEdits| {
            let steps = steps(image, view.mirror(&mirror.name)?, &source, now_ms);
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
    /// The mark afterwards.
    mark: Option<Mark>,
}

/// In the order of their commits, so that no state in between allows more than the states before and after.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    AddDenial,
    RemoveGrant,
    AddGrant,
    RemoveDenial,
    /// Only the mark changes.
    Keep,
}

fn is_topic_write(acl: &Acl) -> bool {
    acl.resource_type == ResourceType::Topic && acl.operation == Operation::Write
}

fn is_write_grant(acl: &Acl) -> bool {
    acl.permission == Permission::Allow
        && acl.resource_type == ResourceType::Topic
        && matches!(acl.operation, Operation::Write | Operation::All)
}

fn is_fence(acl: &Acl) -> bool {
    is_topic_write(acl) && acl.permission == Permission::Deny && &*acl.principal == "User:*"
}

/// The ACLs of topics that have moved here are this cluster's own.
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

/// The topics that are being promoted, and to which the source has no WRITE ACL left.
fn fenced_topics<'a>(mirror: &'a Mirror, source: &BTreeSet<Acl>) -> Vec<&'a str> {
    let grants: Vec<_> = source.iter().filter(|acl| is_topic_write(acl) && is_write_grant(acl)).collect();
    let promoting = mirror.topics.values().filter(|topic| topic.state == MirrorState::Promoting);
    promoting.map(|topic| &**topic.name()).filter(|name| !grants.iter().any(|acl| acl.covers(name))).collect()
}

fn steps(image: &MetadataImage, mirror: &Mirror, source: &BTreeSet<Acl>, now_ms: i64) -> Vec<Step> {
    if !mirror.follows_source() || !mirror.settings.as_ref().is_ok_and(|settings| settings.follows_acls) {
        return Vec::new();
    }

    let here: BTreeSet<&Acl> = image.access.acls.iter().collect();
    let prefix = copied::prefix(&mirror.name, KIND);
    let marks =
        stored::under(image, &prefix).filter_map(|(_, value)| serde_json::from_slice::<Mark>(value).ok());
    let marks: BTreeMap<Acl, Mark> = marks.filter_map(|mark| Some((mark.acl()?, mark))).collect();
    let mut steps = Vec::new();
    let mut add_step = |acl: &Acl, should_exist: bool, mark: Option<Mark>| {
        let action = match (here.contains(acl), should_exist, acl.permission) {
            (false, true, Permission::Deny) => Action::AddDenial,
            (false, true, Permission::Allow) => Action::AddGrant,
            (true, false, Permission::Deny) => Action::RemoveDenial,
            (true, false, Permission::Allow) => Action::RemoveGrant,
            (false, false, _) | (true, true, _) => Action::Keep,
        };
        let is_mark_same =
            marks.get(acl).map(|old| old.revoked_ms) == mark.as_ref().map(|new| new.revoked_ms);
        if (action != Action::Keep || !is_mark_same) && !has_moved(mirror, acl) {
            steps.push(Step { acl: acl.clone(), action, mark });
        }
    };

    for acl in source.iter().filter(|acl| !is_fence(acl)) {
        if !here.contains(acl) || marks.contains_key(acl) {
            add_step(acl, true, Some(Mark::new(acl, None)));
        }
    }

    let fenced = fenced_topics(mirror, source);
    for (acl, mark) in marks.iter().filter(|(acl, _)| !source.contains(*acl)) {
        let revoked_ms = mark.revoked_ms.unwrap_or(now_ms);
        let was_restored = mark.revoked_ms.is_some() && here.contains(acl);
        if was_restored && covers_stopped(mirror, acl) {
            add_step(acl, true, None);
        } else if is_write_grant(acl) && now_ms - revoked_ms < RESTORE_WINDOW_MS {
            let is_restored = fenced.iter().any(|topic| acl.covers(topic));
            add_step(acl, is_restored, Some(Mark::new(acl, Some(revoked_ms))));
        } else {
            add_step(acl, false, None);
        }
    }

    steps.sort_by_key(|step| step.action);
    steps
}

/// Adds the steps that fit into one commit, and returns them.
fn add_first_steps(mirror: &str, steps: Vec<Step>, edits: &mut MirrorEdits) -> Vec<Step> {
    let mut added = Vec::new();
    let mut bytes = 0;
    for step in steps.into_iter().take(MAX_STEP_ITEMS) {
        let acl = &step.acl;
        let key = mark_key(mirror, acl);
        bytes += key.len() + 2 * (acl.name.len() + acl.principal.len() + acl.host.len());
        match &step.mark {
            Some(mark) => edits.stored.push(stored::entry(key, mark)),
            None => edits.removed.push(key),
        }

        let change = match step.action {
            Action::AddDenial | Action::AddGrant => Some(AccessChange::AclAdded(acl.clone())),
            Action::RemoveDenial | Action::RemoveGrant => Some(AccessChange::AclRemoved(acl.clone())),
            Action::Keep => None,
        };
        edits.records.extend(change.map(MetadataRecord::Access));

        added.push(step);
        if bytes >= MAX_STEP_BYTES {
            break;
        }
    }
    added
}

fn audit(broker: &Broker, mirror: &str, steps: &[Step]) {
    let reason = format!("mirror '{mirror}' follows its source");
    for Step { acl, action, mark } in steps {
        let is_restored = mark.as_ref().is_some_and(|mark| mark.revoked_ms.is_some());
        let change = match action {
            Action::AddDenial => Change::new("deny_acl_created", CLUSTER, format!("created the ACL '{acl}'")),
            Action::RemoveDenial | Action::RemoveGrant => {
                Change::new("acl_deleted", CLUSTER, format!("deleted the ACL '{acl}'"))
            }
            Action::AddGrant if is_restored => {
                Change::new("acl_restored", CLUSTER, format!("restored the ACL '{acl}' for a promotion"))
            }
            Action::AddGrant => {
                tracing::info!(target: "audit", mirror, acl = acl.to_string(), "copied an ACL");
                continue;
            }
            Action::Keep => continue,
        };
        trail::record(broker, Actor::Broker(&reason), change);
    }
}
