//! Resolves the value, source and synonyms of each setting. Secrets are not yet redacted here.

use std::collections::{BTreeMap, HashSet};

pub use alluvium_config::reports::Source;
use alluvium_config::{
    self as config, Kind, Origin,
    write_caching::{DEFAULT_FLUSH_MS, UNSET_FLUSH_MS},
};
use alluvium_protocol::Str;
use log_store::config::{
    REMOTE_STORAGE, SettingKind, TOPIC_SETTINGS, TopicSetting, WRITE_CACHING, extra_settings,
};
use replication::cluster::placement::NODE_SETTINGS;

use super::{BROKER, ResourceKind, TOPIC, defaults};
use crate::{
    broker::Broker,
    configs::{
        queue_policy::{self, QueuePolicy},
        tiering,
    },
};

/// Kafka leaves these broker settings unset by default, so that their `.minutes` or `.hours` variants apply. The
/// synonyms in a DescribeConfigs response therefore list no default value for these settings.
const UNSET_BY_DEFAULT: [&str; 4] =
    ["log.retention.ms", "log.roll.ms", "log.roll.jitter.ms", "log.flush.interval.ms"];
/// Settings whose default Kafka reports as an empty string rather than null.
const EMPTY_BY_DEFAULT: [&str; 2] = ["authorizer.class.name", "sasl.oauthbearer.expected.audience"];

// Kafka's `ConfigType` IDs.
const BOOLEAN: i8 = 1;
const STRING: i8 = 2;
const INT: i8 = 3;
const SHORT: i8 = 4;
const LONG: i8 = 5;
const DOUBLE: i8 = 6;
const LIST: i8 = 7;
const PASSWORD: i8 = 9;

pub struct ConfigEntry {
    pub name: Str,
    pub value: Option<Str>,
    pub source: Source,
    /// True for broker settings that cannot be changed without a restart.
    pub read_only: bool,
    /// Names and values, highest precedence first.
    pub synonyms: Vec<(Str, Str, Source)>,
    /// Kafka's `ConfigType` ID.
    pub kind: i8,
    pub documentation: Option<Str>,
}

impl ConfigEntry {
    pub fn is_sensitive(&self) -> bool {
        config::is_secret(&self.name)
    }

    /// False for a setting that is only accepted for compatibility with Kafka's tools.
    pub fn has_effect(&self, resource: ResourceKind) -> bool {
        match resource {
            TOPIC => TOPIC_SETTINGS.iter().all(|setting| setting.has_effect || setting.name != &*self.name),
            BROKER => config::find(&self.name).is_none_or(|setting| setting.has_effect),
            _ => true,
        }
    }
}

/// Describes the settings of a topic, restricted to `keys` if given. `own` holds the topic's config overrides.
pub(crate) fn topic_entries(
    broker: &Broker,
    own: &BTreeMap<String, String>,
    keys: Option<&HashSet<&str>>,
) -> Vec<ConfigEntry> {
    let is_selected = |setting: &&TopicSetting| {
        !setting.name.starts_with("internal.") && keys.is_none_or(|keys| keys.contains(setting.name))
    };
    // Alluvium-specific settings are listed only when set, so that tools can copy a topic's config to a Kafka cluster.
    let extra = extra_settings().filter(|setting| own.contains_key(setting.name));
    TOPIC_SETTINGS
        .iter()
        .chain(extra)
        .filter(is_selected)
        .map(|setting| topic_entry(broker, setting, own))
        .collect()
}

fn topic_entry(
    broker: &Broker,
    setting: &'static TopicSetting,
    own: &BTreeMap<String, String>,
) -> ConfigEntry {
    let static_config = broker.live_config.without_dynamic(&broker.node);
    let configured = |name: &str| match static_config.values.get(name) {
        Some((value, origin)) if *origin != Origin::Default => Some(value.clone()),
        _ => None,
    };
    // Older versions stored values without normalizing them, so normalize on read.
    let normal = |value: &str| setting.normalize(value).unwrap_or_else(|_| value.to_owned());
    let mut synonyms = Vec::new();
    if let Some(value) = own.get(setting.name) {
        synonyms.push((Str::from_static(setting.name), Str::from(normal(value)), Source::Topic));
    }
    if let Some((name, _)) = setting.synonyms.first() {
        synonyms.extend(dynamic_values(broker, name));
    }

    // Some broker settings have a variant with a coarser unit, such as `log.retention.hours`. Kafka lists only the
    // primary setting as a synonym. A value that comes from such a variant is reported as a default.
    let of_broker = setting.broker_value(configured);
    let (of_primary, of_variant) = match of_broker {
        Some((name, value)) if setting.synonyms.first().is_some_and(|(first, _)| *first == name) => {
            (Some((name, value)), None)
        }
        of_variant => (None, of_variant),
    };
    if let Some((name, value)) = of_primary {
        synonyms.push((Str::from_static(name), Str::from(value), Source::StaticBroker));
    }
    if let Some((name, _)) = setting.synonyms.first()
        && !UNSET_BY_DEFAULT.contains(name)
    {
        synonyms.push((Str::from_static(name), Str::from_static(setting.default), Source::Default));
    }

    let (mut value, source) = match (synonyms.first(), of_variant) {
        // A job topic does not inherit compaction.
        (Some((_, value, _)), _)
            if value.contains("compact")
                && setting.name == "cleanup.policy"
                && own.get("jobs.enable").is_some_and(|enabled| enabled == "true") =>
        {
            ("delete".to_owned(), Source::Default)
        }
        (Some((_, value, source)), _) => (normal(value), *source),
        (None, Some((_, value))) => (value, Source::Default),
        (None, None) if setting.name == REMOTE_STORAGE => {
            (tiering::has_bucket(broker).to_string(), Source::Default)
        }
        (None, None) => (setting.default.to_owned(), Source::Default),
    };

    // A topic's own value is shown as it was set, because tools compare it with theirs.
    let inherits_flush_ms = setting.name == "flush.ms" && source != Source::Topic;
    let is_caching = own.get(WRITE_CACHING).is_some_and(|caching| caching == "true");
    if inherits_flush_ms && is_caching && value.parse::<u64>() == Ok(UNSET_FLUSH_MS) {
        value = DEFAULT_FLUSH_MS.to_string();
    }

    ConfigEntry {
        name: Str::from_static(setting.name),
        value: Some(Str::from(value)),
        source,
        read_only: false,
        synonyms,
        kind: topic_type(setting.kind),
        documentation: Some(Str::from_static(setting.meaning)),
    }
}

pub(super) fn group_entries(broker: &Broker, group: &str, keys: Option<&HashSet<&str>>) -> Vec<ConfigEntry> {
    let image = broker.node.metadata();
    let settings = QueuePolicy::of(broker, &image, group);
    let static_config = broker.live_config.without_dynamic(&broker.node);
    let entry = |setting: &TopicSetting| {
        let name = Str::from_static(setting.name);
        let value = Str::from(settings.text(setting.name));
        let of_broker = config::find(&format!("group.{name}"));
        let mut synonyms = Vec::new();
        if settings.origin(setting.name) != queue_policy::Origin::Default {
            synonyms.push((name.clone(), value.clone(), Source::Group));
        }
        if let Some(of_broker) = of_broker {
            let name = Str::from_static(of_broker.name);
            let (value, origin) = &static_config.values[of_broker.name];
            synonyms.extend(dynamic_values(broker, of_broker.name));
            synonyms.extend(
                (*origin != config::Origin::Default)
                    .then(|| (name.clone(), Str::from(value.as_str()), Source::StaticBroker)),
            );
            synonyms.push((name, Str::from_static(of_broker.default), Source::Default));
        } else {
            synonyms.push((name.clone(), Str::from_static(setting.default), Source::Default));
        }
        let source = synonyms.first().map_or(Source::Default, |(.., source)| *source);
        ConfigEntry {
            synonyms,
            documentation: Some(Str::from_static(
                of_broker.map_or(setting.meaning, |default| default.meaning),
            )),
            name,
            value: Some(value),
            source,
            read_only: false,
            kind: topic_type(setting.kind),
        }
    };
    settings
        .settings()
        .filter(|setting| keys.is_none_or(|keys| keys.contains(setting.name)))
        .map(entry)
        .collect()
}

/// Returns Kafka's `ConfigType` ID for a topic setting.
fn topic_type(kind: SettingKind) -> i8 {
    match kind {
        SettingKind::Boolean => BOOLEAN,
        SettingKind::OneOf(_) | SettingKind::Text => STRING,
        SettingKind::Int { .. } => INT,
        SettingKind::Long { .. } => LONG,
        SettingKind::Double { .. } => DOUBLE,
        SettingKind::List | SettingKind::ListOf(_) | SettingKind::ThrottledReplicas => LIST,
    }
}

/// Returns the dynamic values of a broker setting, highest precedence first.
fn dynamic_values(broker: &Broker, name: &'static str) -> Vec<(Str, Str, Source)> {
    let image = broker.node.metadata();
    let scopes = [(Some(broker.node_id), Source::Broker), (None, Source::AllBrokers)];
    let values = scopes.into_iter().filter_map(|(scope, source)| {
        let value = image.broker_configs(scope).get(name)?;
        Some((Str::from_static(name), Str::from(value.as_str()), source))
    });
    values.collect()
}

/// Describes the dynamic cluster-wide defaults.
pub(super) fn cluster_default_entries(broker: &Broker, keys: Option<&HashSet<&str>>) -> Vec<ConfigEntry> {
    let mut entries = broker_entries(broker, keys);
    entries.retain_mut(|entry| {
        entry.synonyms.retain(|(_, _, source)| *source == Source::AllBrokers);
        let Some((_, value, source)) = entry.synonyms.first() else { return false };
        (entry.value, entry.source) = (Some(value.clone()), *source);
        true
    });
    entries
}

pub(super) fn broker_entries(broker: &Broker, keys: Option<&HashSet<&str>>) -> Vec<ConfigEntry> {
    let own = config::SETTINGS.iter().map(|setting| {
        let is_unset = UNSET_BY_DEFAULT.contains(&setting.name) || setting.name == "node.id";
        (setting.name, setting, if is_unset { "" } else { setting.default })
    });
    // Aliases have no default value.
    let aliases = config::ALIASES.iter().filter_map(|(alias, own)| Some((*alias, config::find(own)?, "")));
    let is_selected = |name: &str| keys.is_none_or(|keys| keys.contains(name));
    let dynamic_only = NODE_SETTINGS.iter().filter(|setting| config::find(setting.name).is_none());
    own.chain(aliases)
        .filter(|(name, ..)| is_selected(name))
        .map(|(name, setting, default)| broker_entry(broker, name, setting, default))
        .chain(
            dynamic_only
                .filter(|setting| is_selected(setting.name))
                .map(|setting| node_entry(broker, setting)),
        )
        .collect()
}

/// Describes a node setting that can only be set dynamically.
fn node_entry(broker: &Broker, setting: &'static TopicSetting) -> ConfigEntry {
    let mut synonyms = dynamic_values(broker, setting.name);
    synonyms.push((Str::from_static(setting.name), Str::from_static(setting.default), Source::Default));
    let (_, value, source) = synonyms[0].clone();
    ConfigEntry {
        name: Str::from_static(setting.name),
        value: Some(value),
        source,
        read_only: false,
        synonyms,
        kind: topic_type(setting.kind),
        documentation: Some(Str::from_static(setting.meaning)),
    }
}

fn broker_entry(
    broker: &Broker,
    name: &'static str,
    setting: &'static config::Setting,
    default: &'static str,
) -> ConfigEntry {
    let static_config = broker.live_config.without_dynamic(&broker.node);
    let (value, is_default) = match static_config.values.get(setting.name) {
        Some((value, origin)) => (value.as_str(), *origin == Origin::Default),
        None => (setting.default, true),
    };
    let derived = if is_default || default.is_empty() { defaults::in_effect(broker, name) } else { None };
    // An empty value selects the derived default.
    let is_default = is_default || value.is_empty() && derived.is_some();
    let default = derived.as_deref().unwrap_or(default);
    let mut synonyms = dynamic_values(broker, name);
    if !is_default {
        synonyms.push((Str::from_static(name), Str::from(value), Source::StaticBroker));
    }
    // Omit the default synonym for settings that are unset by default.
    let may_be_empty = EMPTY_BY_DEFAULT.contains(&name);
    if !default.is_empty() || may_be_empty {
        synonyms.push((Str::from_static(name), Str::from(default), Source::Default));
    }
    let (value, source) = match synonyms.first() {
        Some((_, value, source)) => (value.to_string(), *source),
        None if UNSET_BY_DEFAULT.contains(&name) => (String::new(), Source::Default),
        None => (value.to_owned(), Source::Default),
    };
    ConfigEntry {
        name: Str::from_static(name),
        value: (!value.is_empty() || may_be_empty).then(|| Str::from(setting.normalize(&value))),
        source,
        read_only: config::find_dynamic(name).is_none(),
        synonyms,
        kind: broker_type(name, setting),
        documentation: Some(Str::from_static(setting.meaning)),
    }
}

/// Returns Kafka's `ConfigType` ID for a broker setting.
fn broker_type(name: &str, setting: &config::Setting) -> i8 {
    match (name, setting.topic, setting.kind) {
        ("listener.security.protocol.map", ..) => STRING,
        ("offsets.topic.replication.factor", ..) => SHORT,
        _ if config::is_secret(name) => PASSWORD,
        ("log.dir" | "log.dirs", ..) => LIST,
        (_, Some(topic), _) => topic_type(topic.kind),
        (_, None, Kind::Bool) => BOOLEAN,
        (_, None, Kind::Text | Kind::OneOf(_)) => STRING,
        (_, None, Kind::Integer { max, .. }) if max <= i64::from(i32::MAX) => INT,
        (_, None, Kind::Integer { .. }) => LONG,
        (_, None, Kind::Double { .. }) => DOUBLE,
        (_, None, Kind::List) => LIST,
    }
}
