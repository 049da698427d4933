//! Converts ACLs and quotas to and from entries, plans their changes, and checks the plan for lockouts.

use std::collections::BTreeSet;

use alluvium_cli_connection::settings::Settings;
use alluvium_client::failure::{Exit, Failure};
use alluvium_protocol::messages::{
    alter_client_quotas::{OpData, QuotaAlteration},
    describe_client_quotas::EntityData,
};
use alluvium_security::{
    acl_binding::AclBinding,
    authorizer::Authorizer,
    lockout::{self, Rules},
};
use metadata::access::{
    Quota,
    acl::{Acl, Operation, Pattern, Permission, ResourceType},
};
use serde_json::json;

use super::{
    change::{Action, Change, Phase, Step},
    model::{Definitions, Entry},
    plan::Plan,
    sections::Kind,
    settings::Family,
};
use crate::commands::acl::{
    lockout::{administrator, entity, quota_changes},
    parse_enum_name,
};

/// A quota's fields, and their entity types.
pub(super) const ENTITY_FIELDS: [(&str, &str); 3] =
    [("user", "user"), ("client_id", "client-id"), ("ip", "ip")];
/// In a file, this name stands for the default quota of its entity type.
pub(super) const DEFAULT_ENTITY: &str = "*";

/// The user, client ID or address that a quota applies to.
pub(super) fn entity_of(quota: &Entry) -> Vec<EntityData> {
    let mut entity = Vec::new();
    for (field, entity_type) in ENTITY_FIELDS {
        if let Some(name) = quota.fields[field].as_str() {
            let entity_name = (name != DEFAULT_ENTITY).then(|| name.into());
            entity.push(EntityData { entity_type: entity_type.into(), entity_name });
        }
    }
    entity
}

/// One ACL for each of the entry's operations. Fails if the broker would reject one.
pub(super) fn acls_of(entry: &Entry) -> Result<Vec<Acl>, String> {
    let mut acls = Vec::new();
    for operation in entry.words("operations") {
        let acl = Acl {
            resource_type: parse_enum_name(
                entry.text("resource_type"),
                ResourceType::VALUES,
                ResourceType::name,
            )?,
            pattern: parse_enum_name(entry.text("pattern"), Pattern::VALUES, Pattern::name)?,
            name: entry.text("name").into(),
            principal: entry.text("principal").into(),
            host: entry.text("host").into(),
            operation: parse_enum_name(&operation, Operation::VALUES, Operation::name)?,
            permission: parse_enum_name(entry.text("permission"), Permission::VALUES, Permission::name)?,
        };
        acls.push(AclBinding::from(&acl).parse().map_err(|error| error.reason)?);
    }
    Ok(acls)
}

/// The entry of one or more ACLs that differ only in their operation.
pub(super) fn entry_of(acls: &[Acl]) -> Entry {
    let acl = &acls[0];
    let fields = json!({
        "principal": *acl.principal,
        "permission": acl.permission.name(),
        "resource_type": acl.resource_type.name(),
        "name": *acl.name,
        "pattern": acl.pattern.name(),
        "host": *acl.host,
        "operations": acls.iter().map(|acl| acl.operation.name()).collect::<Vec<_>>(),
    });
    Entry::new(Kind::Acl, &fields)
}

fn all_acls(definitions: &Definitions) -> BTreeSet<Acl> {
    definitions.of(Kind::Acl).flat_map(|entry| acls_of(entry).expect("an entry is valid")).collect()
}

impl Plan<'_> {
    pub(super) fn converge_quota(&mut self, entry: &Entry, current: Option<&Entry>, change: &mut Change) {
        let before = current.map(|quota| quota.configs("limits")).unwrap_or_default();
        let after = self.merged(entry, "limits", Family::Quota, &before);
        if after.is_empty() {
            change.action = Action::Delete;
        }

        let mut ops = Vec::new();
        for (name, rate) in change.edits(Family::Quota, &before, &after, None) {
            ops.push(OpData {
                key: name.into(),
                remove: rate.is_none(),
                value: rate.and_then(|text| text.parse().ok()).unwrap_or_default(),
            });
        }
        if !ops.is_empty() {
            change.add_step(Phase::Quotas, Step::Quota(QuotaAlteration { entity: entity_of(entry), ops }));
        }
    }

    /// Plans one change for each ACL to create or to delete.
    pub(super) fn converge_acls(&mut self) {
        let before = all_acls(&self.live.definitions);
        let mut after = all_acls(self.wanted);
        if self.live.lacks_authorizer && !after.is_empty() {
            let message = "the file has ACLs, and the cluster has no authorizer";
            let failure = Failure::local(Exit::Failed, "SECURITY_DISABLED", "acl", message);
            self.failures.push(failure.hint("set authorizer.class.name on the brokers, or pass --skip acl"));
            return;
        }

        if !self.wanted.complete.contains(&Kind::Acl) {
            after.extend(before.iter().cloned());
        }
        for acl in after.symmetric_difference(&before) {
            let (action, phase) = if after.contains(acl) {
                (Action::Create, Phase::Grant)
            } else {
                (Action::Delete, Phase::Revoke)
            };

            let mut change = Change::new(&entry_of(std::slice::from_ref(acl)), action);
            change.name = acl.to_string();
            change.add_step(phase, Step::Acl(acl.clone()));
            self.changes.push(change);
        }
    }

    /// The cluster's current users, ACLs and quotas, as the check for lockouts needs them.
    fn live_rules(&self) -> Rules {
        let setting = |name| self.live.setting(Family::Cluster, "", name);
        let authorizer =
            Authorizer::new(setting("super.users"), setting("allow.everyone.if.no.acl.found") == "true");

        let mut rules = Rules {
            authorizer: (!self.live.lacks_authorizer).then(|| authorizer.unwrap_or_default()),
            users: self.live.users.iter().map(|known| known.user.to_string()).collect(),
            ..Rules::default()
        };
        for acl in all_acls(&self.live.definitions) {
            rules.acls.add(acl);
        }
        for entry in self.live.definitions.of(Kind::Quota) {
            for (name, rate) in entry.configs("limits") {
                if let (Some(quota), Ok(rate)) = (Quota::from_name(&name), rate.parse()) {
                    rules.quotas.insert((entity(&entity_of(entry)), quota), rate);
                }
            }
        }
        rules
    }

    /// Rejects a plan that certainly locks its user out, and warns of one that may.
    pub(super) fn check_lockouts(&mut self, client: &Settings) {
        let mut changes = Vec::new();
        for (phase, step) in self.changes.iter().flat_map(|change| &change.steps) {
            match (phase, step) {
                (Phase::Grant, Step::Acl(acl)) => changes.push(lockout::Change::AddAcl(acl.clone())),
                (_, Step::Acl(acl)) => changes.push(lockout::Change::RemoveAcl(acl.clone())),
                (_, Step::DeleteUser(known)) => {
                    changes.push(lockout::Change::DeleteUser(known.user.to_string()))
                }
                (_, Step::Quota(alteration)) => changes.extend(quota_changes(alteration)),
                _ => {}
            }
        }

        for lockout in self.live_rules().lockouts(&administrator(client), &changes) {
            if let Some(principal) = lockout.locked_out {
                let hint = "allow it 'alter' on the cluster in the file, or apply the file as a super user";
                self.failures
                    .push(Failure::local(Exit::Failed, "LOCKOUT", principal, lockout.message).hint(hint));
                return;
            }
            self.warnings.push(lockout.message);
        }
    }
}
