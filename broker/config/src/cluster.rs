//! Combines a node's own configuration with the cluster's values, which `metadata::stated` decides.

use std::sync::LazyLock;

use log_store::config::{SettingKind, TopicSetting};
use metadata::{Configs, MetadataImage, node_settings::NODE_SETTINGS, stated::StatedSettings};

use super::{
    ADMIN, Config, ConfigError, Kind, Origin, SETTINGS, Scope, Setting, Values, bucket, find, secure,
};

/// The entry of a statement that lists the listeners which authenticate their clients.
const AUTHENTICATING: &str = "listeners.authenticating";
const BUCKET_PREFIX: &str = "remote.log.storage.";
const SUPER_USERS: &str = "super.users";
const AUTHORIZER: &str = "authorizer.class.name";

/// The setting in milliseconds for which one in minutes or hours stands.
pub(super) fn finer_setting(name: &str) -> Option<&'static str> {
    match name {
        "log.retention.hours" | "log.retention.minutes" => Some("log.retention.ms"),
        "log.roll.hours" => Some("log.roll.ms"),
        _ => None,
    }
}

/// The settings that a node states.
pub(super) fn stated_settings() -> impl Iterator<Item = &'static Setting> {
    SETTINGS.iter().filter(|setting| setting.scope != Scope::Node && finer_setting(setting.name).is_none())
}

/// The settings whose dynamic values apply through [`Config`]. The metadata image applies the others.
static APPLIED_BY_CONFIG: LazyLock<Vec<TopicSetting>> = LazyLock::new(|| {
    let mut settings = Vec::new();
    for setting in stated_settings().filter(|setting| setting.scope == Scope::Cluster) {
        if setting.topic.is_some() || NODE_SETTINGS.iter().any(|other| other.name == setting.name) {
            continue;
        }
        let kind = match setting.kind {
            Kind::Bool => SettingKind::Boolean,
            Kind::Integer { min, .. } => SettingKind::Long { min },
            Kind::Double { min, max } => SettingKind::Double { min, max },
            Kind::Text => SettingKind::Text,
            Kind::List => SettingKind::List,
            Kind::OneOf(words) => SettingKind::OneOf(words),
        };
        settings.push(TopicSetting::new(setting.name, kind, setting.default, setting.meaning));
    }
    settings
});

/// Whether a dynamic value of this setting needs `config.version`.
pub fn is_applied_by_config(name: &str) -> bool {
    APPLIED_BY_CONFIG.iter().any(|setting| setting.name == name)
}

/// Looks up a broker setting that can change at run time.
pub fn find_dynamic(name: &str) -> Option<&'static TopicSetting> {
    let topic_default = find(name).and_then(|setting| setting.topic);
    topic_default
        .or_else(|| NODE_SETTINGS.iter().chain(&*APPLIED_BY_CONFIG).find(|setting| setting.name == name))
}

/// Whether a dynamic value may be set for one of several brokers. The others decide about records or access.
pub fn may_differ_by_broker(name: &str) -> bool {
    name != "remote.log.delete.delay.ms" && NODE_SETTINGS.iter().any(|setting| setting.name == name)
}

impl Setting {
    /// The default in effect, which for a setting in milliseconds may come from one in hours.
    pub fn effective_default(&self) -> &'static str {
        self.topic.map_or(self.default, |topic| topic.default)
    }
}

/// A node states a value that the cluster does not have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    pub node: i32,
    pub name: &'static str,
    pub stated: String,
    pub of_cluster: String,
}

/// Leaves out the settings that have a dynamic value, on which no file has an effect.
pub fn differences(image: &MetadataImage) -> Vec<Difference> {
    let Some(values) = &image.stated.values else { return Vec::new() };

    let mut found = Vec::new();
    for (&node, statement) in image.stated.by_node.iter().filter(|(node, _)| image.brokers.contains_key(node))
    {
        for (name, stated) in statement {
            let Some(setting) = find(name) else { continue };
            let of_cluster = match &image.archive {
                Some(archive) if name == bucket::URL => archive.url.clone(),
                _ => values
                    .get(name)
                    .cloned()
                    .unwrap_or_else(|| setting.normalize(setting.effective_default())),
            };
            if *stated != of_cluster && !image.broker_configs(None).contains_key(name) {
                found.push(Difference { node, name: setting.name, stated: stated.clone(), of_cluster });
            }
        }
    }
    found
}

impl Config {
    /// The values that this node's sources give to the cluster's settings, in a form that can be compared.
    pub fn statement(&self) -> Configs {
        let given = |name: &str| {
            let (value, origin) = self.values.get(name)?;
            (*origin != Origin::Default).then(|| value.clone())
        };

        let mut statement = Configs::new();
        for setting in stated_settings() {
            let value = match setting.topic {
                Some(topic) => topic.broker_value(given).map(|(_, value)| value),
                None => given(setting.name).filter(|value| !value.is_empty() || !setting.default.is_empty()),
            };
            let Some(value) = value else { continue };

            let normal = match setting.name {
                bucket::URL => bucket::normal_url(&value),
                SUPER_USERS => sorted(value.split(';'), ";"),
                _ => setting.normalize(&value),
            };
            statement.insert(setting.name.to_owned(), normal);
        }

        let authenticating = self.listeners.iter().filter(|listener| listener.security.authenticates());
        let names = sorted(authenticating.map(|listener| listener.name.as_str()), ",");
        if !names.is_empty() {
            statement.insert(AUTHENTICATING.to_owned(), names);
        }
        statement
    }

    /// This configuration with the cluster's stated values in place of its own, other than those of the bucket.
    ///
    /// # Errors
    /// This node cannot run with them, for example because it lacks a truststore.
    pub fn with_stated(&self, stated: &StatedSettings) -> Result<Self, ConfigError> {
        let Some(of_cluster) = &stated.values else { return Ok(self.clone()) };
        let own = self.statement();

        let mut values = self.values.clone();
        for setting in SETTINGS.iter().filter(|setting| setting.scope != Scope::Node) {
            let name = finer_setting(setting.name).unwrap_or(setting.name);
            if own.get(name) == of_cluster.get(name) || name.starts_with(BUCKET_PREFIX) {
                continue;
            }
            let value = match of_cluster.get(setting.name) {
                Some(value) => (value.clone(), Origin::Cluster),
                None => (setting.default.to_owned(), Origin::Default),
            };
            values.insert(setting.name, value);
        }

        // `secure` protects this node even before the others have it. It adds no super user to a cluster with ACLs.
        if !of_cluster.contains_key(AUTHORIZER) {
            secure::apply(&mut values, &self.listener_overrides);
        }
        self.with_values(values)
    }

    /// This configuration with the cluster-wide dynamic values that apply through it.
    ///
    /// # Errors
    /// A value is invalid, or contradicts another setting.
    pub fn with_dynamic(&self, dynamic: &Configs) -> Result<Self, ConfigError> {
        let mut values = self.values.clone();
        for (name, value) in dynamic.iter().filter(|(name, _)| is_applied_by_config(name)) {
            super::put(&mut values, name, value, Origin::Cluster)?;
        }

        let has_admin = self.values[SUPER_USERS]
            .0
            .split(';')
            .any(|user| user.trim().strip_prefix("User:") == Some(ADMIN));
        if has_admin {
            secure::apply(&mut values, &self.listener_overrides);
        }
        self.with_values(values)
    }

    /// This configuration with the values that `started` has for the settings which a node reads only at its start.
    pub fn with_fixed(&self, started: &Self) -> Result<Self, ConfigError> {
        let mut values = self.values.clone();
        // These two count only when their topics are created.
        let is_read_later = |name: &str| name.ends_with(".num.partitions");
        for setting in
            SETTINGS.iter().filter(|setting| setting.scope == Scope::Fixed && !is_read_later(setting.name))
        {
            values.insert(setting.name, started.values[setting.name].clone());
        }
        self.with_values(values)
    }

    /// The settings of the cluster's bucket that replace this node's own. A node keeps what it states, so that an
    /// endpoint or a key can change node by node. It keeps another URL only for a move, or once all nodes state it.
    pub fn bucket_of_cluster(&self, image: &MetadataImage) -> Configs {
        let Some(archive) = image.archive.as_ref().filter(|_| image.brokers.len() > 1) else {
            return Configs::new();
        };
        let own = self.statement();
        let of_cluster = image.stated_after(self.node_id, &own).values.unwrap_or_default();

        let other_url = own.get(bucket::URL).filter(|url| **url != archive.url);
        let is_wrong = other_url.is_some() && of_cluster.get(bucket::URL) == Some(&archive.url);
        if other_url.is_some() && (archive.is_paused || !is_wrong) {
            return Configs::new();
        }

        let mut adopted = of_cluster;
        adopted.insert(bucket::URL.to_owned(), archive.url.clone());
        adopted.retain(|name, _| name.starts_with(BUCKET_PREFIX) && (is_wrong || !own.contains_key(name)));
        adopted
    }

    /// Applies the result of [`Self::bucket_of_cluster`].
    pub fn with_bucket(&self, adopted: &Configs) -> Result<Self, ConfigError> {
        let mut values = self.values.clone();
        for (name, value) in adopted {
            super::put(&mut values, name, value, Origin::Cluster)?;
        }
        self.with_values(values)
    }

    /// Rejects a new node with a listener that would let clients around the authentication of the other nodes.
    pub fn check_listeners_of_new_node(&self, stated: &StatedSettings) -> Result<(), ConfigError> {
        let is_new = !stated.by_node.contains_key(&self.node_id);
        let names = stated.values.as_ref().and_then(|values| values.get(AUTHENTICATING)).filter(|_| is_new);

        for listener in self.listeners.iter().filter(|listener| !listener.security.authenticates()) {
            if names.is_some_and(|names| names.split(',').any(|name| name == listener.name)) {
                return Err(ConfigError::Contradiction(format!(
                    "the listener {} authenticates clients on the other nodes, but not on this one: give it the same \
                     --secure or listener.security.protocol.map",
                    listener.name
                )));
            }
        }
        Ok(())
    }

    fn with_values(&self, values: Values) -> Result<Self, ConfigError> {
        let mut config = Self::from_complete_values(values, self.listener_overrides.clone())?;
        // It may be the address that was bound.
        config.values.insert("http.listen", self.values["http.listen"].clone());
        Ok(Self { warnings: self.warnings.clone(), cloud_variables: self.cloud_variables.clone(), ..config })
    }
}

fn sorted<'a>(items: impl Iterator<Item = &'a str>, separator: &str) -> String {
    let mut items: Vec<&str> = items.map(str::trim).filter(|item| !item.is_empty()).collect();
    items.sort_unstable();
    items.join(separator)
}
