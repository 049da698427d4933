//! Dynamic broker settings.

use std::time::Duration;

use log_store::config::{SettingKind, TopicSetting};

use super::{MetadataImage, MetadataRecord, NodeId};

const STATE: &str = "node.state";
const MOVES: &str = "replica.moves.enable";
const PAUSE: &str = "replica.moves.paused";
const MAX_DISK_PERCENT: &str = "replica.moves.disk.max.percent";
const RATE: &str = "leader.replication.throttled.rate";
const MAX_ABSENCE_SETTING: &str = "replica.absence.max.ms";
const DISK_TARGET: &str = "log.disk.target.percent";
const DISK_TARGET_MIN_AGE: &str = "log.disk.target.min.age.ms";
const HOLD: &str = "feature.levels.hold";
const PREFERRED_RACK: &str = "leader.preferred.rack";
const CHECKS: &str = "log.check.interval.ms";
const CLEANER_BACKOFF: &str = "log.cleaner.backoff.ms";
const CLEANER_MEMORY: &str = "log.cleaner.dedupe.buffer.size";
const CLEANER_RATE: &str = "log.cleaner.io.max.bytes.per.second";
const UPLOAD_INTERVAL: &str = "remote.log.upload.interval.ms";
const UPLOAD_RATE: &str = "remote.log.manager.copy.max.bytes.per.second";
const REMOTE_DELETE_DELAY: &str = "remote.log.delete.delay.ms";
const REMOTE_FETCH_WAIT: &str = "remote.fetch.max.wait.ms";

/// Keeps the cleaner from spinning if `log.cleaner.backoff.ms` is 0.
const MIN_CLEANER_BACKOFF: Duration = Duration::from_millis(100);

/// The dynamic broker settings, other than topic defaults.
pub const NODE_SETTINGS: &[TopicSetting] = &[
    TopicSetting::new(
        RATE,
        SettingKind::Long { min: 1 },
        "9223372036854775807",
        "Maximum bytes per second that this broker sends to replicas that are far behind",
    ),
    TopicSetting::new(
        "follower.replication.throttled.rate",
        SettingKind::Long { min: 1 },
        "9223372036854775807",
        "Accepted for Kafka's tools; only the leader's rate has an effect",
    ),
    TopicSetting::new(
        STATE,
        SettingKind::OneOf(&["serves", "maintenance", "leaves"]),
        "serves",
        "A broker in state 'maintenance' leads no partitions; one in state 'leaves' is being decommissioned",
    ),
    TopicSetting::new(
        MOVES,
        SettingKind::Boolean,
        "true",
        "Whether replicas move automatically to balance the brokers and to replace brokers that stay down",
    ),
    TopicSetting::new(
        PAUSE,
        SettingKind::Boolean,
        "false",
        "Whether all reassignments are paused, including requested ones",
    ),
    TopicSetting::new(
        MAX_DISK_PERCENT,
        SettingKind::Long { min: 0 },
        "80",
        "No replica moves automatically to a broker whose disk would then be fuller than this, in percent. At the default, \
         replicas that take under a thousandth of the free space move anyway",
    ),
    TopicSetting::new(
        MAX_ABSENCE_SETTING,
        SettingKind::Long { min: 1 },
        "900000",
        "Milliseconds that a broker may be down before its replicas and its metadata voter role move to other brokers",
    ),
    TopicSetting::new(
        DISK_TARGET,
        SettingKind::Int { min: 0, max: 99 },
        "0",
        "Disk usage, in percent, above which the oldest records of topics with disk.target.enable are deleted; 0 is off",
    ),
    TopicSetting::new(
        DISK_TARGET_MIN_AGE,
        SettingKind::Long { min: 0 },
        "3600000",
        "Milliseconds after their append during which the disk target does not delete records",
    ),
    TopicSetting::new(
        HOLD,
        SettingKind::Boolean,
        "false",
        "Whether new feature levels rise only at an operator's request, and not on first use, so that a downgrade stays possible",
    ),
    TopicSetting::new(
        PREFERRED_RACK,
        SettingKind::Text,
        "",
        "The rack (broker.rack) whose brokers lead all partitions while they can",
    ),
    TopicSetting::new(
        CHECKS,
        SettingKind::Long { min: 1000 },
        "604800000",
        "Milliseconds between checks of all closed segments for corruption",
    ),
    TopicSetting::new(
        CLEANER_BACKOFF,
        SettingKind::Long { min: 0 },
        "15000",
        "Milliseconds between searches for logs to compact",
    ),
    TopicSetting::new(
        CLEANER_MEMORY,
        SettingKind::Long { min: 1 << 20 },
        "67108864",
        "Maximum bytes for a compaction's key map, at 24 bytes per key; a log with more keys takes several passes",
    ),
    TopicSetting::new(
        CLEANER_RATE,
        SettingKind::Double { min: 1.0, max: f64::MAX },
        "1.7976931348623157E308",
        "Maximum bytes per second that a compaction reads",
    ),
    TopicSetting::new(
        UPLOAD_INTERVAL,
        SettingKind::Long { min: 100 },
        "300000",
        "Milliseconds after which committed records are uploaded to the bucket, even if they do not fill an object",
    ),
    TopicSetting::new(
        UPLOAD_RATE,
        SettingKind::Long { min: 1 },
        "9223372036854775807",
        "Maximum bytes per second that this broker uploads to the bucket",
    ),
    TopicSetting::new(
        REMOTE_DELETE_DELAY,
        SettingKind::Long { min: 0 },
        "86400000",
        "Milliseconds that the bucket keeps a deleted topic, and deleted or compacted records that share an object with others",
    ),
    TopicSetting::new(
        REMOTE_FETCH_WAIT,
        SettingKind::Int { min: 1, max: i32::MAX },
        "500",
        "Milliseconds that a fetch without other records waits for a download from the bucket",
    ),
];

/// The value of the `node.state` setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// Normal operation.
    Serves,
    /// The node leads no partitions, in preparation for a shutdown.
    Maintenance,
    /// The node is being decommissioned: its replicas move to other nodes.
    Leaves,
}

impl MetadataImage {
    pub fn node_state(&self, node: NodeId) -> NodeState {
        match self.node_setting(Some(node), STATE) {
            Some("maintenance") => NodeState::Maintenance,
            Some("leaves") => NodeState::Leaves,
            _ => NodeState::Serves,
        }
    }

    /// Changes this copy of the metadata as if `node` were being decommissioned.
    pub fn assume_leaving(&mut self, node: NodeId) {
        let mut configs = self.broker_configs(Some(node)).clone();
        configs.insert(STATE.to_owned(), "leaves".to_owned());
        self.apply(MetadataRecord::BrokerConfigs { broker: Some(node), configs });
    }

    /// The replication throttle for replicas that are far behind, in bytes per second.
    pub fn move_rate(&self, node: NodeId) -> u64 {
        self.value(node, RATE) as u64
    }

    /// Whether all reassignments are paused.
    pub fn moves_are_paused(&self) -> bool {
        self.node_setting(None, PAUSE) == Some("true")
    }

    /// Whether the first use of a feature is rejected instead of raising a level above the baseline.
    pub fn holds_feature_levels(&self) -> bool {
        self.node_setting(None, HOLD) == Some("true")
    }

    /// False for all nodes if no rack is preferred.
    pub fn is_in_preferred_rack(&self, node: NodeId) -> bool {
        self.rack(node).is_some_and(|rack| self.node_setting(None, PREFERRED_RACK) == Some(rack))
    }

    /// Whether automatic moves are enabled. Decommissioning moves replicas regardless.
    pub fn plans_moves(&self) -> bool {
        self.node_setting(None, MOVES) != Some("false")
    }

    /// Whether a node's disk usage is too high to accept more replicas.
    pub fn is_too_full(&self, node: NodeId, used_percent: u8) -> bool {
        f64::from(used_percent) > self.value(node, MAX_DISK_PERCENT)
    }

    /// Whether an operator has changed the limit of [`Self::is_too_full`].
    pub fn has_disk_limit(&self, node: NodeId) -> bool {
        self.node_setting(Some(node), MAX_DISK_PERCENT)
            .is_some_and(|limit| Some(limit) != default_of(MAX_DISK_PERCENT))
    }

    /// The limit of [`Self::is_too_full`], in percent.
    pub fn disk_limit_percent(&self, node: NodeId) -> f64 {
        self.value(node, MAX_DISK_PERCENT)
    }

    /// How long a node may be down before its replicas are reassigned.
    pub fn max_absence(&self) -> Duration {
        self.duration(None, MAX_ABSENCE_SETTING)
    }

    /// The disk usage, in percent, above which a node deletes old records.
    pub fn disk_target(&self, node: NodeId) -> Option<u64> {
        let percent = self.value(node, DISK_TARGET) as u64;
        (1..100).contains(&percent).then_some(percent)
    }

    /// How long after their append a node's disk target spares records.
    pub fn disk_target_min_age(&self, node: NodeId) -> Duration {
        self.duration(Some(node), DISK_TARGET_MIN_AGE)
    }

    /// How often closed segments are scrubbed for corruption.
    pub fn check_interval(&self, node: NodeId) -> Duration {
        self.duration(Some(node), CHECKS)
    }

    /// How often the log cleaner checks for work.
    pub fn cleaner_backoff(&self, node: NodeId) -> Duration {
        self.duration(Some(node), CLEANER_BACKOFF).max(MIN_CLEANER_BACKOFF)
    }

    /// The maximum size of a compaction's key map, in bytes.
    pub fn cleaner_memory(&self, node: NodeId) -> usize {
        self.value(node, CLEANER_MEMORY) as usize
    }

    /// The maximum compaction read rate, in bytes per second.
    pub fn cleaner_rate(&self, node: NodeId) -> u64 {
        self.value(node, CLEANER_RATE) as u64
    }

    pub fn upload_interval(&self, node: NodeId) -> Duration {
        self.duration(Some(node), UPLOAD_INTERVAL)
    }

    /// In bytes per second.
    pub fn upload_rate(&self, node: NodeId) -> f64 {
        self.value(node, UPLOAD_RATE)
    }

    pub fn remote_delete_delay_ms(&self, node: NodeId) -> i64 {
        self.value(node, REMOTE_DELETE_DELAY) as i64
    }

    /// How long a fetch waits for a download from the bucket.
    pub fn remote_fetch_wait(&self, node: NodeId) -> Duration {
        self.duration(Some(node), REMOTE_FETCH_WAIT)
    }

    /// The effective value of a numeric broker setting.
    fn value(&self, node: NodeId, name: &str) -> f64 {
        let text = self.node_setting(Some(node), name).or_else(|| default_of(name));
        text.and_then(|text| text.parse().ok()).unwrap_or(f64::MAX)
    }

    /// The effective value of a millisecond setting for one node, or cluster-wide for `None`.
    fn duration(&self, node: Option<NodeId>, name: &str) -> Duration {
        let text = self.node_setting(node, name).or_else(|| default_of(name));
        Duration::from_millis(text.and_then(|text| text.parse().ok()).unwrap_or(u64::MAX))
    }

    /// The first value that is set: the node's dynamic one, the cluster-wide dynamic one, or the stated one.
    pub fn node_setting(&self, node: Option<NodeId>, name: &str) -> Option<&str> {
        // Memory belongs to the node.
        let stated = self.stated.values.as_ref().filter(|_| name != CLEANER_MEMORY);
        node.and_then(|node| self.broker_configs(Some(node)).get(name))
            .or_else(|| self.broker_configs(None).get(name))
            .or_else(|| stated.unwrap_or(&self.static_settings).get(name))
            .map(String::as_str)
    }
}

fn default_of(name: &str) -> Option<&'static str> {
    NODE_SETTINGS.iter().find(|setting| setting.name == name).map(|setting| setting.default)
}
