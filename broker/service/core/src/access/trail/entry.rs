//! A recorded change, and its description for people.

use std::collections::BTreeSet;

use replication::{
    NodeId,
    metadata::{Configs, access::acl::ResourceType},
};
use serde::{Deserialize, Serialize};

/// Nodes exchange it with `postcard`, so its fields cannot change. It has no enum, so that a node can show the actions
/// of a later version.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Entry {
    pub at_ms: i64,
    /// The node that recorded the change.
    pub node: NodeId,
    pub action: String,
    /// `None` if the broker acted on its own.
    pub user: Option<String>,
    /// Why the broker acted on its own.
    pub(super) reason: Option<String>,
    /// Kafka's number for the type of `resource`.
    pub(super) resource_code: i8,
    pub resource: String,
    /// A topic that `what` names besides `resource`.
    pub(super) topic: Option<String>,
    pub(super) what: String,
    pub records: Option<u64>,
    pub settings: Vec<SettingChange>,
}

/// A value is `None` where the default applies.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SettingChange {
    pub name: String,
    pub old: Option<String>,
    pub new: Option<String>,
}

impl Entry {
    /// As in an ACL.
    pub fn resource_type(&self) -> &'static str {
        ResourceType::from_number(self.resource_code).unwrap_or(ResourceType::Cluster).name()
    }

    /// A sentence such as "user 'ann' deleted topic 'orders' (12 records)".
    pub fn message(&self) -> String {
        let mut message = match &self.user {
            Some(user) => format!("user '{user}' {}", self.what),
            None => format!("broker {} {}", self.node, self.what),
        };

        match self.records {
            Some(1) => message += " (1 record)",
            Some(records) => message += &format!(" ({records} records)"),
            None => {}
        }

        let settings = self.settings.iter().map(SettingChange::describe);
        let details: Vec<String> = settings.chain(self.reason.clone()).collect();
        if !details.is_empty() {
            message += &format!(": {}", details.join(", "));
        }
        message
    }
}

impl SettingChange {
    /// The settings that differ, by name.
    pub fn between(old: &Configs, new: &Configs) -> Vec<Self> {
        let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();

        let mut changes = Vec::new();
        for name in names {
            let (old, new) = (old.get(name).cloned(), new.get(name).cloned());
            if old != new {
                changes.push(Self { name: name.clone(), old, new });
            }
        }
        changes
    }

    fn describe(&self) -> String {
        let shown = |value: &Option<String>| match value {
            Some(value) => format!("'{value}'"),
            None => "the default".to_owned(),
        };
        format!("{} from {} to {}", self.name, shown(&self.old), shown(&self.new))
    }
}
