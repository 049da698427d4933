//! Plans ACLs and quotas.

use std::collections::BTreeSet;

use alluvium_client::failure::{Exit, Failure};
use alluvium_protocol::messages::{
    alter_client_quotas::{OpData, QuotaAlteration},
    describe_client_quotas::EntityData,
};
use alluvium_security::{
    authorizer::Authorizer,
    lockout::{self, Rules},
};
use alluvium_service::operations::security::AclBinding;
use replication::metadata::access::{
    Quota,
    acl::{Acl, Operation, Pattern, Permission, ResourceType},
};
use serde_json::json;

use super::{
    execute::{Phase, Step},
    model::{Definitions, Entry, Kind, items_of, text_of},
    plan::{Change, Plan},
    settings::Family,
};
use crate::{
    commands::acl::{
        lockout::{administrator, entity, quota_changes},
        parse_enum_name,
    },
    connection::settings::Settings,
};

/// A quota's fields, and their entity types.
pub(super) const ENTITY_FIELDS: [(&str, &str); 3] =
    [("user", "user"), ("client_id", "client-id"), ("ip", "ip")];
pub(super) const DEFAULT_ENTITY: &str = "*";

pub(super) fn entity_of(quota: &Entry) -> Vec<EntityData> {
    let parts = ENTITY_FIELDS.into_iter().filter_map(|(field, entity_type)| {
        let name = quota.fields[field].as_str()?;
        Some(EntityData {
            entity_type: entity_type.into(),
            entity_name: (name != DEFAULT_ENTITY).then(|| name.into()),
        })
    });
    parts.collect()
}

pub(super) fn acls_of(entry: &Entry) -> Result<Vec<Acl>, String> {
    let acls = items_of(&entry.fields["operations"]).iter().map(|operation| {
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
            operation: parse_enum_name(&text_of(operation), Operation::VALUES, Operation::name)?,
            permission: parse_enum_name(entry.text("permission"), Permission::VALUES, Permission::name)?,
        };
        AclBinding::from(&acl).parse().map_err(|it| it.reason)
    });
    acls.collect()
}

/// The entry of one or more ACLs that differ only in their operation.
pub(super) fn entry_of(acls: &[Acl]) -> Entry {
    let acl = &acls[0];
    let fields = json!({
        "principal": *acl.principal, "permission": acl.permission.name(), "resource_type": acl.resource_type.name(),
        "name": *acl.name, "pattern": acl.pattern.name(), "host": *acl.host,
        "operations": acls.iter().map(|acl| acl.operation.name()).collect::<Vec<_>>(),
    });
    Entry::new(Kind::Acl, &fields)
}

fn all_acls(definitions: &Definitions) -> BTreeSet<Acl> {
    definitions.of(Kind::Acl).flat_map(|it| acls_of(it).expect("an entry is valid")).collect()
}

impl Plan<'_> {
    pub(super) fn converge_quota(&mut self, entry: &Entry, current: Option<&Entry>, change: &mut Change) {
        let before = current.map(|it| it.configs("limits")).unwrap_or_default();
        let after = self.merged(entry, ("limits", Family::Quota), &before);
        let ops: Vec<_> = change
            .edits(Family::Quota, &before, &after, None)
            .into_iter()
            .map(|(key, value)| OpData {
                key: key.into(),
                remove: value.is_none(),
                value: value.and_then(|text| text.parse().ok()).unwrap_or_default(),
            })
            .collect();
        if after.is_empty() {
            change.action = "delete";
        }
        if !ops.is_empty() {
            change
                .steps
                .push((Phase::Quotas, Step::Quota(QuotaAlteration { entity: entity_of(entry), ops })));
        }
    }

    pub(super) fn converge_acls(&mut self) {
        let before = all_acls(&self.live.definitions);
        let mut after = all_acls(self.wanted);
        if self.live.lacks_authorizer && !after.is_empty() {
            let failure = Failure::local(
                Exit::Failed,
                "SECURITY_DISABLED",
                "acl",
                "the file has ACLs, and the cluster has no authorizer",
            );
            return self
                .failures
                .push(failure.hint("set authorizer.class.name on the brokers, or pass --skip acl"));
        }
        if !self.wanted.complete.contains(&Kind::Acl) {
            after.extend(before.iter().cloned());
        }
        for acl in after.symmetric_difference(&before) {
            let (action, phase) =
                if after.contains(acl) { ("create", Phase::Grant) } else { ("delete", Phase::Revoke) };
            let change = Change::new(&entry_of(std::slice::from_ref(acl)), action);
            self.changes.push(Change {
                name: acl.to_string(),
                steps: vec![(phase, Step::Acl(acl.clone()))],
                ..change
            });
        }
    }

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
