//! DescribeConfigs (32), versions 0 to 4: topics (type 2), brokers (4), groups (32), with sources, synonyms on demand (KIP-226), types and
//! documentation (KIP-569).
//!
//! - Values use Kafka's normalized form, because tools compare them with the desired values and alter any that differ.
//!   Synonyms are returned as written.
//! - Every Kafka topic setting is listed, even if it has no effect here, because tools check for them.
//! - A null or empty key list selects all settings. Unknown keys are omitted.
//! - Broker settings take precedence in this order: dynamic per-broker, dynamic cluster-wide, static (file, environment
//!   and flags). The empty broker name lists only the dynamic cluster-wide settings.
//! - A resource listed twice is described once, using the keys of its first entry.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::describe_configs::{
        DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult,
        DescribeConfigsResponse, DescribeConfigsResult, DescribeConfigsSynonym,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    config,
    config::{Kind, Origin},
    groups::settings::{GROUP_SETTINGS, GroupSettings},
    topics,
};
use log_store::config::{QUEUE_SETTINGS, SettingKind, TOPIC_SETTINGS, TopicSetting};
use replication::placement::NODE_SETTINGS;

const TOPIC: i8 = 2;
const BROKER: i8 = 4;
/// Subscriptions to client metrics, which have no settings here.
const CLIENT_METRICS: i8 = 16;
const GROUP: i8 = 32;

/// Broker settings that Kafka leaves unset by default, so that the coarser variants (`.minutes`, `.hours`) apply. No
/// default value is listed for them among the synonyms.
const UNSET_BY_DEFAULT: [&str; 4] =
    ["log.retention.ms", "log.roll.ms", "log.roll.jitter.ms", "log.flush.interval.ms"];
/// Settings whose default Kafka reports as an empty string rather than null.
const EMPTY_BY_DEFAULT: [&str; 2] = ["authorizer.class.name", "sasl.oauthbearer.expected.audience"];

/// The source of a config value, with Kafka's `ConfigSource` IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Topic = 1,
    /// Dynamic per-broker config.
    Broker = 2,
    /// Dynamic cluster-wide default.
    AllBrokers = 3,
    StaticBroker = 4,
    Default = 5,
    Group = 8,
}

/// One setting in a DescribeConfigs response.
pub(crate) struct ConfigEntry {
    pub(crate) name: Str,
    pub(crate) value: Option<Str>,
    pub(crate) source: Source,
    /// True for broker settings that can only be changed by a restart.
    read_only: bool,
    synonyms: Vec<(Str, Str, Source)>,
    kind: i8,
    documentation: &'static str,
}

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _context: &Context,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let mut seen = HashSet::new();
    let named = |resource: &DescribeConfigsResource| (resource.resource_type, resource.resource_name.clone());
    let resources = request.resources.iter().filter(|resource| seen.insert(named(resource)));
    let mut memory_left = broker.budget.total() / 2;
    let results = resources.map(|resource| {
        let described = match memory_left {
            0 => Err((
                ErrorCode::PolicyViolation,
                "the response is too large: describe fewer resources".to_owned(),
            )),
            _ => describe(broker, resource),
        };
        let (error, configs) = match described {
            Ok(entries) => (None, entries),
            Err(refusal) => (Some(refusal), Vec::new()),
        };
        let (error, message) = error.unzip();
        let configs: Vec<_> = configs.into_iter().map(|entry| to_wire(entry, &request)).collect();
        memory_left = memory_left.saturating_sub(configs.iter().map(memory_of).sum());
        DescribeConfigsResult {
            error_code: error.unwrap_or(ErrorCode::None).number(),
            // On success, Kafka returns an empty message rather than null.
            error_message: Some(message.map(Str::from).unwrap_or_default()),
            resource_type: resource.resource_type,
            resource_name: resource.resource_name.clone(),
            configs,
        }
    });
    DescribeConfigsResponse { throttle_time_ms: 0, results: results.collect() }
}

/// Estimates the memory used by an entry, including its encoded form.
fn memory_of(entry: &DescribeConfigsResourceResult) -> usize {
    let len = |text: &Option<Str>| text.as_deref().map_or(0, str::len);
    (size_of_val(entry) + entry.name.len() + len(&entry.value)) * (1 + entry.synonyms.len())
        + len(&entry.documentation)
}

fn to_wire(entry: ConfigEntry, request: &DescribeConfigsRequest) -> DescribeConfigsResourceResult {
    let is_sensitive = config::is_secret(&entry.name);
    let synonyms = if request.include_synonyms && !is_sensitive { entry.synonyms } else { Vec::new() };
    DescribeConfigsResourceResult {
        name: entry.name,
        value: entry.value.filter(|_| !is_sensitive),
        read_only: entry.read_only,
        is_default: entry.source == Source::Default,
        config_source: entry.source as i8,
        is_sensitive,
        synonyms: synonyms
            .into_iter()
            .map(|(name, value, source)| DescribeConfigsSynonym {
                name,
                value: Some(value),
                source: source as i8,
            })
            .collect(),
        config_type: entry.kind,
        documentation: request.include_documentation.then(|| Str::from_static(entry.documentation)),
    }
}

fn describe(
    broker: &Broker,
    resource: &DescribeConfigsResource,
) -> Result<Vec<ConfigEntry>, (ErrorCode, String)> {
    let keys: Option<HashSet<&str>> = match &resource.configuration_keys {
        Some(keys) if !keys.is_empty() => Some(keys.iter().map(|key| &**key).collect()),
        _ => None,
    };
    let name = &resource.resource_name;
    match resource.resource_type {
        TOPIC => {
            if let Some(reason) = topics::name_error(name) {
                return Err((ErrorCode::InvalidTopicException, reason));
            }
            let image = broker.node.metadata();
            let topic = image
                .topics
                .get(name.as_str())
                .ok_or((ErrorCode::UnknownTopicOrPartition, format!("there is no topic '{name}'")))?;
            Ok(topic_entries(broker, &topic.configs, keys.as_ref()))
        }
        BROKER if name.is_empty() => Ok(cluster_default_entries(broker, keys.as_ref())),
        // Accept only the canonical form of the node ID. Other spellings (`01`, `+1`) would bypass deduplication and
        // let one request list all settings many times.
        BROKER if name.as_str() == broker.config.node_id.to_string() => {
            Ok(broker_entries(broker, keys.as_ref()))
        }
        BROKER => {
            let reason =
                format!("this is broker {}; send the request to broker '{name}'", broker.config.node_id);
            Err((ErrorCode::InvalidRequest, reason))
        }
        GROUP => Ok(group_entries(broker, name, keys.as_ref())),
        CLIENT_METRICS => Ok(Vec::new()),
        other => Err((ErrorCode::InvalidRequest, format!("unsupported config resource type {other}"))),
    }
}

/// Describes the settings of a topic with the overrides `own`, restricted to `keys` if given.
pub(crate) fn topic_entries(
    broker: &Broker,
    own: &BTreeMap<String, String>,
    keys: Option<&HashSet<&str>>,
) -> Vec<ConfigEntry> {
    let wanted = |setting: &&TopicSetting| {
        !setting.name.starts_with("internal.") && keys.is_none_or(|keys| keys.contains(setting.name))
    };
    // Alluvium-specific settings are listed only when set, so that tools can copy a topic's config to a Kafka cluster.
    let of_queues = QUEUE_SETTINGS.iter().filter(|setting| own.contains_key(setting.name));
    TOPIC_SETTINGS
        .iter()
        .chain(of_queues)
        .filter(wanted)
        .map(|setting| topic_entry(broker, setting, own))
        .collect()
}

fn topic_entry(
    broker: &Broker,
    setting: &'static TopicSetting,
    own: &BTreeMap<String, String>,
) -> ConfigEntry {
    let configured = |name: &str| match broker.config.values.get(name) {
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
    // Kafka lists only the primary broker setting as a synonym. A value from a coarser one (`log.retention.hours`) is
    // reported as a default.
    let of_broker = setting.broker_value(configured);
    let (fine, coarse) = match of_broker {
        Some((name, value)) if setting.synonyms.first().is_some_and(|(first, _)| *first == name) => {
            (Some((name, value)), None)
        }
        coarse => (None, coarse),
    };
    if let Some((name, value)) = fine {
        synonyms.push((Str::from_static(name), Str::from(value), Source::StaticBroker));
    }
    if let Some((name, _)) = setting.synonyms.first()
        && !UNSET_BY_DEFAULT.contains(name)
    {
        synonyms.push((Str::from_static(name), Str::from_static(setting.default), Source::Default));
    }
    let (value, source) = match (synonyms.first(), coarse) {
        (Some((_, value, source)), _) => (normal(value), *source),
        (None, Some((_, value))) => (value, Source::Default),
        (None, None) => (setting.default.to_owned(), Source::Default),
    };
    ConfigEntry {
        name: Str::from_static(setting.name),
        value: Some(Str::from(value)),
        source,
        read_only: false,
        synonyms,
        kind: topic_type(setting.kind),
        documentation: setting.meaning,
    }
}

fn group_entries(broker: &Broker, group: &str, keys: Option<&HashSet<&str>>) -> Vec<ConfigEntry> {
    let image = broker.node.metadata();
    let settings = GroupSettings::of(&broker.config, &image, group);
    let entry = |setting: &TopicSetting| {
        let (name, value) = (Str::from_static(setting.name), Str::from(settings.text(setting.name)));
        let of_broker = config::find(&format!("group.{name}"));
        let mut synonyms = Vec::from_iter(
            settings.is_set(setting.name).then(|| (name.clone(), value.clone(), Source::Group)),
        );
        if let Some(of_broker) = of_broker {
            let (name, (value, origin)) =
                (Str::from_static(of_broker.name), &broker.config.values[of_broker.name]);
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
            documentation: of_broker.map_or(setting.meaning, |default| default.meaning),
            name,
            value: Some(value),
            source,
            read_only: false,
            kind: topic_type(setting.kind),
        }
    };
    GROUP_SETTINGS.iter().filter(|it| keys.is_none_or(|keys| keys.contains(it.name))).map(entry).collect()
}

/// Returns Kafka's `ConfigType` ID for a topic setting.
fn topic_type(kind: SettingKind) -> i8 {
    match kind {
        SettingKind::Boolean | SettingKind::OneOf(&["false"]) => 1,
        SettingKind::OneOf(_) | SettingKind::Text => 2,
        SettingKind::Int { .. } => 3,
        SettingKind::Long { .. } => 5,
        SettingKind::Double { .. } => 6,
        SettingKind::ListOf(_) | SettingKind::ThrottledReplicas => 7,
    }
}

/// Returns the dynamic values of a broker setting, highest precedence first.
fn dynamic_values(broker: &Broker, name: &'static str) -> Vec<(Str, Str, Source)> {
    let image = broker.node.metadata();
    let places = [(Some(broker.config.node_id), Source::Broker), (None, Source::AllBrokers)];
    let values = places.into_iter().filter_map(|(place, source)| {
        let value = image.broker_configs(place).get(name)?;
        Some((Str::from_static(name), Str::from(value.as_str()), source))
    });
    values.collect()
}

/// Describes the dynamic cluster-wide defaults.
fn cluster_default_entries(broker: &Broker, keys: Option<&HashSet<&str>>) -> Vec<ConfigEntry> {
    let mut entries = broker_entries(broker, keys);
    entries.retain_mut(|entry| {
        entry.synonyms.retain(|(_, _, source)| *source == Source::AllBrokers);
        let Some((_, value, source)) = entry.synonyms.first() else { return false };
        (entry.value, entry.source) = (Some(value.clone()), *source);
        true
    });
    entries
}

fn broker_entries(broker: &Broker, keys: Option<&HashSet<&str>>) -> Vec<ConfigEntry> {
    let own = config::SETTINGS.iter().map(|setting| {
        let is_unset = UNSET_BY_DEFAULT.contains(&setting.name) || setting.name == "node.id";
        (setting.name, setting, if is_unset { "" } else { setting.default })
    });
    // Aliases have no default value.
    let aliases = config::ALIASES.iter().filter_map(|(alias, own)| Some((*alias, config::find(own)?, "")));
    let wants = |name: &str| keys.is_none_or(|keys| keys.contains(name));
    let states = NODE_SETTINGS.iter().filter(|it| config::find(it.name).is_none());
    own.chain(aliases)
        .filter(|(name, ..)| wants(name))
        .map(|(name, setting, default)| broker_entry(broker, name, setting, default))
        .chain(states.filter(|it| wants(it.name)).map(|setting| node_entry(broker, setting)))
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
        documentation: setting.meaning,
    }
}

fn broker_entry(
    broker: &Broker,
    name: &'static str,
    setting: &'static config::Setting,
    default: &'static str,
) -> ConfigEntry {
    let (value, is_default) = match broker.config.values.get(setting.name) {
        Some((value, origin)) => (value.as_str(), *origin == Origin::Default),
        None => (setting.default, true),
    };
    let mut synonyms = dynamic_values(broker, name);
    if !is_default {
        synonyms.push((Str::from_static(name), Str::from(value), Source::StaticBroker));
    }
    // Omit the default synonym for settings that are unset by default.
    let may_be_empty = EMPTY_BY_DEFAULT.contains(&name);
    if !default.is_empty() || may_be_empty {
        synonyms.push((Str::from_static(name), Str::from_static(default), Source::Default));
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
        // Must match AlterConfigs: only topic defaults and `NODE_SETTINGS` are dynamic.
        read_only: setting.topic.is_none() && NODE_SETTINGS.iter().all(|it| it.name != name),
        synonyms,
        kind: broker_type(name, setting),
        documentation: setting.meaning,
    }
}

/// Returns Kafka's `ConfigType` ID for a broker setting.
fn broker_type(name: &str, setting: &config::Setting) -> i8 {
    match (name, setting.topic, setting.kind) {
        ("listener.security.protocol.map", ..) => 2,
        ("offsets.topic.replication.factor", ..) => 4,
        _ if config::is_secret(name) => 9,
        ("log.dir" | "log.dirs", ..) => 7,
        (_, Some(topic), _) => topic_type(topic.kind),
        (_, None, Kind::Bool) => 1,
        (_, None, Kind::Text | Kind::OneOf(_)) => 2,
        (_, None, Kind::Integer { max, .. }) if max <= i64::from(i32::MAX) => 3,
        (_, None, Kind::Integer { .. }) => 5,
        (_, None, Kind::Double { .. }) => 6,
        (_, None, Kind::List) => 7,
    }
}
