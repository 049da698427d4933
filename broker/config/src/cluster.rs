//! Combines a node's own configuration with the cluster's values, which `metadata::stated` decides.

use std::sync::LazyLock;

use log_store::config::{SettingKind, TopicSetting};
use metadata::{Configs, MetadataImage, NodeId, node_settings::NODE_SETTINGS, stated::StatedSettings};

use super::{
    ADMIN, Config, ConfigError, Kind, ListenerOverrides, Origin, SETTINGS, Scope, Setting, Values, bucket,
    find, secure, security::parse_listener_override,
};

/// The entry of a statement that lists the listeners which authenticate their clients.
const AUTHENTICATING: &str = "listeners.authenticating";
/// A statement has this entry if only `secure` names its super user.
const IMPLIED_ADMIN: &str = "super.users.implied";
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

/// The setting that an entry of a statement is about, which may be for one listener.
pub fn find_stated(name: &str) -> Option<&'static Setting> {
    find(parse_listener_override(name).map_or(name, |(_, setting)| setting))
}

pub(super) fn lists_listener(statement: &Configs, listener: &str) -> bool {
    statement.get(AUTHENTICATING).is_some_and(|names| names.split(',').any(|name| name == listener))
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
    pub node: NodeId,
    pub name: String,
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
            let Some(setting) = find_stated(name) else { continue };
            let of_cluster = match &image.archive {
                Some(archive) if name == bucket::URL => archive.url.clone(),
                _ => (values.get(name).or(values.get(setting.name)).cloned())
                    .unwrap_or_else(|| setting.normalize(setting.effective_default())),
            };
            let is_implied = name == SUPER_USERS && statement.contains_key(IMPLIED_ADMIN);
            if *stated != of_cluster && !is_implied && !image.broker_configs(None).contains_key(name) {
                found.push(Difference { node, name: name.clone(), stated: stated.clone(), of_cluster });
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

        let (super_users, origin) = &self.values[SUPER_USERS];
        if *origin == secure::ORIGIN && !super_users.contains(';') {
            statement.insert(IMPLIED_ADMIN.to_owned(), String::new());
        }

        for (listener, values) in &self.listener_overrides {
            for setting in stated_settings() {
                if let Some((value, _)) = values.get(setting.name) {
                    let name = format!("listener.name.{}.{}", listener.to_ascii_lowercase(), setting.name);
                    statement.insert(name, setting.normalize(value));
                }
            }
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
            if name.starts_with(BUCKET_PREFIX) {
                continue;
            }
            if own.get(name) == of_cluster.get(name) {
                // All nodes show the users in one order.
                if let Some(users) = of_cluster.get(name).filter(|_| name == SUPER_USERS) {
                    values.insert(SUPER_USERS, (users.clone(), self.values[SUPER_USERS].1.clone()));
                }
                continue;
            }
            let value = match of_cluster.get(setting.name) {
                Some(value) => (value.clone(), Origin::Cluster),
                None => (setting.default.to_owned(), Origin::Default),
            };
            values.insert(setting.name, value);
        }

        let listener_overrides = self.overrides_of_cluster(&own, of_cluster);
        // `secure` protects this node even before the others have it. It adds no super user to a cluster with ACLs.
        if !of_cluster.contains_key(AUTHORIZER) {
            secure::apply(&mut values, &listener_overrides);
        }
        Self { listener_overrides, ..self.clone() }.with_values(values)
    }

    /// This node keeps its listeners' key files and credentials.
    fn overrides_of_cluster(&self, own: &Configs, of_cluster: &Configs) -> ListenerOverrides {
        let mut overrides = self.listener_overrides.clone();
        for name in own.keys().chain(of_cluster.keys()).filter(|name| own.get(*name) != of_cluster.get(*name))
        {
            let Some((listener, setting)) = parse_listener_override(name) else { continue };
            let values = overrides.entry(listener).or_default();
            match of_cluster.get(name) {
                Some(value) => values.insert(setting, (value.clone(), Origin::Cluster)),
                None => values.remove(setting),
            };
        }
        overrides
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

    /// The settings of the cluster's bucket that replace this node's own. A node keeps the endpoint and region that it
    /// states, so that they can change node by node. It keeps another URL only for a move, or once all nodes state it.
    pub fn bucket_of_cluster(&self, image: &MetadataImage) -> Configs {
        let Some(archive) = image.archive.as_ref().filter(|_| image.brokers.len() > 1) else {
            return Configs::new();
        };
        let own = self.statement();
        let of_cluster = image.stated_after(self.node(), &own).values;
        let is_settled = of_cluster.is_some();
        let of_cluster = of_cluster.unwrap_or_default();

        // For `tier remove`, the nodes drop the line one by one while the uploads are paused.
        let had_url =
            image.stated.by_node.get(&self.node()).is_some_and(|last| last.contains_key(bucket::URL));
        let gives_up = !own.contains_key(bucket::URL) && (had_url || !of_cluster.contains_key(bucket::URL));
        if archive.is_paused && gives_up {
            return Configs::new();
        }

        let other_url = own.get(bucket::URL).filter(|url| **url != archive.url);
        let is_wrong = other_url.is_some() && of_cluster.get(bucket::URL) == Some(&archive.url);
        if other_url.is_some() && (archive.is_paused || !is_wrong) {
            return Configs::new();
        }

        let mut adopted = of_cluster.clone();
        adopted.insert(bucket::URL.to_owned(), archive.url.clone());
        adopted.retain(|name, _| name.starts_with(BUCKET_PREFIX) && (is_wrong || !own.contains_key(name)));
        for setting in SETTINGS.iter().filter(|setting| is_settled && encrypts_bucket(setting.name)) {
            let value = of_cluster.get(setting.name).map_or(setting.default, String::as_str);
            if own.get(setting.name).is_some_and(|stated| stated != value) {
                adopted.insert(setting.name.to_owned(), value.to_owned());
            }
        }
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

    /// The settings whose cluster value this node takes only at its next start.
    pub fn awaiting_restart(&self, stated: &StatedSettings) -> Vec<&'static str> {
        let Some(values) = &stated.values else { return Vec::new() };

        let mut names = Vec::new();
        for setting in SETTINGS.iter().filter(|setting| setting.scope == Scope::Fixed) {
            let is_kept = setting.name.starts_with(BUCKET_PREFIX) && !encrypts_bucket(setting.name);
            let (own, _) = &self.values[setting.name];
            let of_cluster = values.get(setting.name).map_or(setting.default, String::as_str);
            if !is_kept && setting.normalize(own) != setting.normalize(of_cluster) {
                names.push(setting.name);
            }
        }
        names
    }

    /// Says how a listener would let clients around the authentication of the other nodes.
    pub fn open_listener(&self, stated: &StatedSettings) -> Option<String> {
        let values = stated.values.as_ref()?;
        let is_guarded_elsewhere = |name: &str| {
            let mut others = stated.by_node.iter().filter(|(node, _)| **node != self.node());
            lists_listener(values, name) && others.any(|(_, statement)| lists_listener(statement, name))
        };
        let mut open = self.listeners.iter().filter(|listener| !listener.security.authenticates());
        let listener = open.find(|listener| is_guarded_elsewhere(&listener.name))?;
        Some(format!(
            "the listener {} authenticates clients on the other nodes, but not on this one: give it the same --secure \
             or listener.security.protocol.map",
            listener.name
        ))
    }

    /// Rejects a new node that would open a cluster, or lock its clients out. Members change their security one by one.
    pub fn check_new_node(&self, stated: &StatedSettings) -> Result<(), ConfigError> {
        if stated.values.is_none() || stated.by_node.is_empty() || stated.by_node.contains_key(&self.node()) {
            return Ok(());
        }
        if let Some(reason) = self.open_listener(stated) {
            return Err(ConfigError::Contradiction(reason));
        }

        let mut statements = stated.values.iter().chain(stated.by_node.values());
        if self.is_secure() && !statements.any(|statement| statement.contains_key(AUTHORIZER)) {
            return Err(ConfigError::Contradiction(
                "this new node has --secure, and the cluster does not: remove it, or secure the other nodes first"
                    .to_owned(),
            ));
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

fn encrypts_bucket(name: &str) -> bool {
    [bucket::ENCRYPTION, bucket::KMS_KEY_ID].contains(&name)
}

fn sorted<'a>(items: impl Iterator<Item = &'a str>, separator: &str) -> String {
    let mut items: Vec<&str> = items.map(str::trim).filter(|item| !item.is_empty()).collect();
    items.sort_unstable();
    items.join(separator)
}

#[cfg(test)]
mod tests {
    use metadata::ArchiveInfo;

    use super::*;

    const SECURE: (&str, &str) = ("secure", "true");

    fn node(id: i32, lines: &[(&str, &str)]) -> Config {
        Config::with(&[&[("node.id", id.to_string().as_str())], lines].concat()).unwrap()
    }

    /// Nodes 1 and 2 have `lines`, and node 3 has not stated anything yet.
    fn cluster(lines: &[(&str, &str)]) -> MetadataImage {
        let mut image = MetadataImage::default();
        for id in 1..=3 {
            let broker =
                metadata::BrokerInfo { id: NodeId(id), endpoints: Vec::new(), rack: None, peer: None };
            image.apply(metadata::MetadataRecord::Broker(broker));
        }
        for id in 1..=2 {
            image.stated = image.stated_after(NodeId(id), &node(id, lines).statement()).into();
        }
        std::sync::Arc::make_mut(&mut image.stated).settle(node(1, lines).statement());
        image
    }

    fn differing(image: &MetadataImage, config: &Config) -> Vec<String> {
        let stated = image.stated_after(config.node(), &config.statement()).into();
        let image = MetadataImage { stated, ..image.clone() };
        differences(&image).into_iter().map(|difference| difference.name).collect()
    }

    #[test]
    fn a_setting_for_one_listener_has_one_value_too() {
        let name = "listener.name.plaintext.sasl.enabled.mechanisms";
        let mechanisms = |config: &Config| config.listeners[0].security.sasl.clone().unwrap().mechanisms;

        let (usual, strict) = (node(3, &[SECURE]), node(3, &[SECURE, (name, "SCRAM-SHA-512")]));
        assert_ne!(mechanisms(&usual), mechanisms(&strict));
        let image = cluster(&[SECURE, (name, "SCRAM-SHA-512")]);
        assert_eq!(mechanisms(&usual.with_stated(&image.stated).unwrap()), mechanisms(&strict));

        let image = cluster(&[SECURE]);
        assert_eq!(mechanisms(&strict.with_stated(&image.stated).unwrap()), mechanisms(&usual));
        assert_eq!(differing(&image, &strict), [name]);
    }

    #[test]
    fn the_super_user_of_secure_is_no_difference() {
        let image = cluster(&[SECURE, (SUPER_USERS, "User:ops")]);
        assert!(differing(&image, &node(3, &[SECURE])).is_empty());
        assert_eq!(differing(&image, &node(3, &[SECURE, (SUPER_USERS, "User:admin")])), [SUPER_USERS]);
    }

    #[test]
    fn only_a_member_may_differ_in_authentication() {
        assert!(node(3, &[SECURE]).check_new_node(&cluster(&[]).stated).is_err());
        assert!(node(2, &[SECURE]).check_new_node(&cluster(&[]).stated).is_ok());

        let secured = cluster(&[SECURE]).stated;
        assert!(node(3, &[]).check_new_node(&secured).is_err());
        assert!(node(2, &[]).check_new_node(&secured).is_ok());
        assert!(node(2, &[]).open_listener(&secured).is_some());
    }

    #[test]
    fn uploads_have_the_key_of_the_cluster() {
        let lines =
            |key| [(bucket::URL, "s3://b/p"), (bucket::ENCRYPTION, "aws:kms"), (bucket::KMS_KEY_ID, key)];
        let mut image = cluster(&lines("right"));
        image.archive = Some(ArchiveInfo {
            id: Default::default(),
            url: bucket::normal_url("s3://b/p"),
            owner: String::new(),
            generation: 0,
            is_paused: false,
            marker_token: 0,
        });

        let joiner = node(3, &lines("wrong"));
        let running = joiner.with_bucket(&joiner.bucket_of_cluster(&image)).unwrap();
        assert_eq!(running.values[bucket::KMS_KEY_ID].0, "right");
    }
}
