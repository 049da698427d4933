//! Per-group configuration. The group setting `NAME` defaults to the broker setting `group.NAME`, if there is one. The
//! broker's corresponding min and max settings limit the values that a group may use.
//!
//! A *mark* is an entry among a group's settings that only the broker sees and changes.

use std::sync::{Arc, Weak};

use alluvium_config::Config;
pub use alluvium_config::group::{
    AMQP_SETTINGS, COPIES_RECORDS, DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY, DEAD_LETTERS, DELAY,
    DELIVERY_LIMIT, GROUP_SETTINGS, ISOLATION, LOCK, LOOKAHEAD, ORDER, RESET, TIME_TO_LIVE, find,
};
use alluvium_formats::quantity::compact_duration;
use alluvium_protocol::ErrorCode;
use consumer_groups::{
    assigned::{Catalog, Kind, PartitionId, Rules, SizedTopic},
    pause::Pauses,
    share::queue::locks::MAX_LOCK_MS,
};
use log_store::{LeaderEpoch, config::SettingKind};
use replication::{
    Node,
    metadata::{Configs, MetadataImage, features::PAUSED},
};
use uuid::Uuid;

use crate::{broker::live_config::LiveConfig, error::ServiceError, partitions::losses};

/// The mark of a group that should have a dead-letter destination, but whose mirror or first worker could not set one.
/// Until one is set, even an empty one, records are delivered without a limit by default.
pub const LACKS_DEAD_LETTERS: &str = "internal.lacks.dead.letters";

/// The mark that lists the topics from which a plain share group's workers have received over HTTP or gRPC.
pub const WORKED_TOPICS: &str = "internal.worked.topics";

/// The longest value of `PAUSED`, which must fit into a string of Kafka's protocol.
const MAX_PAUSED_BYTES: usize = 32_000;
const UNLIMITED_DELIVERIES: &str = "32767";

/// The ranges of a named queue's settings. They replace those of `group.share.min.*` and `group.share.max.*`.
const NAMED_QUEUE_RANGES: [(&str, i32, i32); 3] = [
    ("share.record.lock.duration.ms", 1000, MAX_LOCK_MS as i32),
    ("share.delivery.count.limit", 1, i16::MAX as i32),
    ("share.partition.max.record.locks", 1, 120_000),
];

/// How a group relates to the topic of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueKind {
    /// An ordinary group, with no such relation.
    Plain,
    /// A named queue: the topic's retention waits for the group.
    Named,
    /// The topic has `jobs.enable`.
    Jobs,
}

impl QueueKind {
    pub fn of(image: &MetadataImage, group: &str) -> Self {
        let setting = |name| image.topics.get(group).and_then(|topic| topic.configs.get(name));
        if setting("jobs.enable").is_some_and(|value| value == "true") {
            Self::Jobs
        } else if setting("retention.wait.for.groups")
            .is_some_and(|groups| groups.split(',').any(|awaited| awaited.trim() == group))
        {
            Self::Named
        } else {
            Self::Plain
        }
    }
}

fn invalid(reason: String) -> ServiceError {
    ServiceError::new(ErrorCode::InvalidConfig, reason)
}

/// The settings of one group.
#[derive(Clone)]
pub struct GroupSettings<'a> {
    config: Arc<Config>,
    pub(super) own: Option<&'a Configs>,
    pub kind: QueueKind,
}

impl<'a> GroupSettings<'a> {
    pub fn of(config: &Arc<Config>, image: &'a MetadataImage, group: &str) -> Self {
        Self {
            config: Arc::clone(config),
            own: image.group_configs.get(group),
            kind: QueueKind::of(image, group),
        }
    }

    /// The same group with other settings of its own.
    pub fn with_own(&self, own: Option<&'a Configs>) -> Self {
        Self { own, ..self.clone() }
    }

    pub fn is_set(&self, name: &str) -> bool {
        self.own.is_some_and(|own| own.contains_key(name))
    }

    pub fn text(&self, name: &str) -> &str {
        self.own_text(name).unwrap_or_else(|| self.default_text(name))
    }

    pub(super) fn own_text(&self, name: &str) -> Option<&'a str> {
        self.own?.get(name).map(String::as_str)
    }

    /// The value that applies unless the group has its own.
    pub(super) fn default_text(&self, name: &str) -> &str {
        if name == DELIVERY_LIMIT && self.is_set(LACKS_DEAD_LETTERS) && !self.is_set(DEAD_LETTERS) {
            return UNLIMITED_DELIVERIES;
        }
        if let Some((of_broker, _)) = self.config.values.get(format!("group.{name}").as_str()) {
            return of_broker;
        }

        match (name, self.kind) {
            (RESET, QueueKind::Named | QueueKind::Jobs) => "earliest",
            (ISOLATION, QueueKind::Named | QueueKind::Jobs) => "read_committed",
            ("share.retry.backoff.ms", QueueKind::Jobs) => "1000",
            _ => find(name).map_or("", |setting| setting.default),
        }
    }

    /// Includes the pauses that have expired since the setting was last changed.
    pub fn pauses(&self) -> Pauses {
        self.own_text(PAUSED).and_then(|text| text.parse().ok()).unwrap_or_default()
    }

    /// The default applies if the group's own value does not parse.
    pub fn number<T: std::str::FromStr + Default>(&self, name: &str) -> T {
        let parse = |text: &str| text.trim().parse().ok();
        self.own_text(name).and_then(parse).or_else(|| parse(self.default_text(name))).unwrap_or_default()
    }
}

/// Validates and normalizes the settings in `next` that differ from `before`, and returns the full set.
pub fn checked(
    config: &Arc<Config>,
    image: &MetadataImage,
    kind: QueueKind,
    before: &Configs,
    mut next: Configs,
) -> Result<Configs, ServiceError> {
    for (name, value) in next.iter_mut().filter(|(name, value)| before.get(*name) != Some(value)) {
        let mut setting = *find(name)?;
        if kind != QueueKind::Plain
            && let Some(&(_, min, max)) = NAMED_QUEUE_RANGES.iter().find(|range| range.0 == name)
        {
            setting.kind = SettingKind::Int { min, max };
        } else if setting.meaning.is_empty() {
            // A setting without a description takes its range from the broker's settings.
            let defaults = GroupSettings { config: Arc::clone(config), own: None, kind };
            // For `share.x`, those are `group.share.min.x` and `group.share.max.x`.
            let [min, max] = [".min.", ".max."].map(|bound| defaults.number(&name.replacen('.', bound, 1)));
            setting.kind = SettingKind::Int { min, max };
        }

        let invalid_value =
            |expected: &str| invalid(format!("'{name}' cannot be '{value:.100}': expected {expected}"));
        let normal = setting.normalize(value).map_err(|_| invalid_value(&setting.expected()))?;
        if name == RESET && Reset::parse(&normal).is_none() {
            return Err(invalid_value("latest, earliest, or a duration such as by_duration:P1DT12H"));
        }
        if name == DEAD_LETTERS && !normal.is_empty() && !takes_dead_letters(image, &normal) {
            return Err(invalid_value(
                "a topic that exists, is not compacted, has no key index and has errors.deadletterqueue.group.enable=true",
            ));
        }
        if name == "share.max.records" && (normal == "0" || normal != "-1" && kind == QueueKind::Plain) {
            return Err(invalid_value("-1, or for a named queue (see 'alluvium queue create') at least 1"));
        }
        if name.starts_with("amqp.") && (name.ends_with(".ms") && normal == "0" || normal.len() > 255) {
            return Err(invalid_value(if normal == "0" { "-1, or at least 1" } else { "at most 255 bytes" }));
        }
        *value = normal;
    }

    let settings = GroupSettings { config: Arc::clone(config), own: Some(&next), kind };
    for protocol in ["consumer", "share"] {
        let session = format!("{protocol}.session.timeout.ms");
        let heartbeat = format!("{protocol}.heartbeat.interval.ms");
        if settings.number::<i32>(&session) <= settings.number(&heartbeat) {
            return Err(invalid(format!("'{session}' has to be longer than '{heartbeat}'")));
        }
    }
    Ok(next)
}

/// Validates the pauses among a group's settings, and removes those that have expired.
pub(crate) fn tidy_pauses(settings: &mut Configs, now_ms: i64) -> Result<(), ServiceError> {
    let Some(text) = settings.remove(PAUSED) else { return Ok(()) };
    let pauses: Pauses = text.parse().map_err(|reason| invalid(format!("'{PAUSED}': {reason}")))?;

    let text = pauses.active(now_ms).to_string();
    if text.len() > MAX_PAUSED_BYTES {
        return Err(invalid(format!(
            "the group's pauses would take {} bytes, and at most {MAX_PAUSED_BYTES} are allowed: name whole topics instead of partitions",
            text.len()
        )));
    }
    if !text.is_empty() {
        settings.insert(PAUSED.to_owned(), text);
    }
    Ok(())
}

/// Whether a topic can be used as a dead-letter topic. The topic must set `errors.deadletterqueue.group.enable`,
/// because the consumers whose records fail need no ACL on it. It must not be compacted, because a compacted topic
/// rejects records without a key and keeps only the latest record per key. A key index would reject the keys of other
/// partitions.
pub fn takes_dead_letters(image: &MetadataImage, topic: &str) -> bool {
    let Some(info) = image.topics.get(topic) else { return false };
    let has = |name: &str, word: &str| info.configs.get(name).is_some_and(|value| value.contains(word));
    !topic.starts_with("__")
        && has("errors.deadletterqueue.group.enable", "true")
        && !has("cleanup.policy", "compact")
        && !has("key.index.enable", "true")
        && !has("jobs.enable", "true")
}

/// The start offset policy for a new share group (`share.auto.offset.reset`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reset {
    Earliest,
    Latest,
    /// Start at the timestamp this many milliseconds in the past.
    Back(i64),
}

impl Reset {
    pub fn parse(text: &str) -> Option<Self> {
        match text.to_ascii_lowercase().as_str() {
            "earliest" => Some(Self::Earliest),
            "latest" => Some(Self::Latest),
            // Parse an ISO 8601 duration. In that format, `M` means minutes after the `T` separator, but months before
            // it. Months are not supported.
            other => {
                let duration = other.strip_prefix("by_duration:p")?;
                let (days, time) = duration.split_once('t').unwrap_or((duration, ""));
                if days.contains(['h', 'm', 's']) {
                    return None;
                }
                compact_duration(&format!("{days}{time}")).map(Self::Back)
            }
        }
    }
}

/// Gives group coordinators access to topic metadata and group settings.
#[derive(Debug)]
pub(crate) struct NodeCatalog {
    pub(crate) node: Weak<Node>,
    pub(crate) config: Arc<LiveConfig>,
}

impl NodeCatalog {
    fn image(&self) -> Arc<MetadataImage> {
        self.node.upgrade().map(|node| node.metadata()).unwrap_or_default()
    }
}

impl Catalog for NodeCatalog {
    fn version(&self) -> i64 {
        self.image().next_offset
    }

    fn topic(&self, name: &str) -> Option<SizedTopic> {
        self.image()
            .topics
            .get(name)
            .map(|topic| SizedTopic { id: topic.id, partition_count: topic.partitions.len() as i32 })
    }

    fn name(&self, topic: Uuid) -> Option<Arc<str>> {
        self.image().topics_by_id.get(&topic).map(|topic| Arc::clone(&topic.name))
    }

    fn leader_epoch(&self, partition: PartitionId) -> Option<i32> {
        losses::leader_epoch(&*self.node.upgrade()?, partition)
    }

    fn has_jumped(&self, earlier: i32, later: i32) -> bool {
        losses::has_jumped(LeaderEpoch::new(earlier), LeaderEpoch::new(later))
    }

    fn pauses(&self, group: &str) -> Pauses {
        GroupSettings::of(&self.config.last_known(), &self.image(), group).pauses()
    }

    fn rules(&self, group: &str, kind: Kind) -> Rules {
        let image = self.image();
        let config = self.config.last_known();
        let settings = GroupSettings::of(&config, &image, group);
        let number = |name: &str| settings.number::<i32>(&format!("{}.{name}", kind.name()));
        let policy = settings.text("consumer.migration.policy");
        let migrates =
            |way: &str| policy.eq_ignore_ascii_case(way) || policy.eq_ignore_ascii_case("bidirectional");

        Rules {
            session_timeout_ms: number("session.timeout.ms"),
            heartbeat_interval_ms: number("heartbeat.interval.ms"),
            assignment_interval_ms: number("assignment.interval.ms"),
            max_size: number("max.size") as usize,
            upgrades: migrates("upgrade"),
            downgrades: migrates("downgrade"),
        }
    }
}
