//! Settings of nodes that can be changed while they run.

use std::time::Duration;

use log_store::config::{SettingKind, TopicSetting};

use crate::metadata::MetadataImage;

const STATE: &str = "node.state";
const MOVES: &str = "replica.moves.enable";
const PAUSE: &str = "replica.moves.paused";
const FULLEST: &str = "replica.moves.disk.max.percent";
const RATE: &str = "leader.replication.throttled.rate";
const ABSENCE: &str = "replica.absence.max.ms";
const CHECKS: &str = "log.check.interval.ms";
const CLEANER_BACKOFF: &str = "log.cleaner.backoff.ms";
const CLEANER_MEMORY: &str = "log.cleaner.dedupe.buffer.size";
const CLEANER_PACE: &str = "log.cleaner.io.max.bytes.per.second";

/// What can be set on nodes while they run, besides the defaults of topics.
pub const NODE_SETTINGS: &[TopicSetting] = &[
    TopicSetting::new(
        RATE,
        SettingKind::Long { min: 1 },
        "104857600",
        "Maximum bytes per second that this broker sends to replicas that are far behind",
    ),
    TopicSetting::new(
        "follower.replication.throttled.rate",
        SettingKind::Long { min: 1 },
        "104857600",
        "Accepted for Kafka's tools; only the leader's rate has an effect",
    ),
    TopicSetting::new(
        STATE,
        SettingKind::OneOf(&["serves", "maintenance", "leaves"]),
        "serves",
        "A broker in maintenance leads nothing; one that leaves is being decommissioned",
    ),
    TopicSetting::new(
        MOVES,
        SettingKind::Boolean,
        "true",
        "Whether replicas move automatically: to balance the brokers, and away from those that are down for long",
    ),
    TopicSetting::new(
        PAUSE,
        SettingKind::Boolean,
        "false",
        "Whether all reassignments are paused, including requested ones",
    ),
    TopicSetting::new(
        FULLEST,
        SettingKind::Long { min: 0 },
        "80",
        "No replica moves automatically to a broker whose disk is fuller than this, in percent",
    ),
    TopicSetting::new(
        ABSENCE,
        SettingKind::Long { min: 1 },
        "900000",
        "After a broker has been down for so many milliseconds, its replicas and its metadata vote move to others",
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
        "Maximum bytes that a compaction uses for keys, 24 each; a log with more keys takes several passes",
    ),
    TopicSetting::new(
        CLEANER_PACE,
        SettingKind::Double { min: 1.0, max: f64::MAX },
        "52428800",
        "Maximum bytes per second that a compaction reads",
    ),
];

/// What a node is there for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// It leads and follows.
    Serves,
    /// It follows only, for it will be stopped soon.
    Maintenance,
    /// Its replicas go to other nodes.
    Leaves,
}

impl MetadataImage {
    fn node_setting(&self, node: Option<i32>, name: &str) -> Option<&str> {
        let of = |node| self.broker_configs(node).get(name).map(String::as_str);
        node.and_then(|node| of(Some(node)))
            .or_else(|| of(None))
            .or_else(|| self.static_settings.get(name).map(String::as_str))
    }

    /// What a node is there for.
    pub fn node_state(&self, node: i32) -> NodeState {
        match self.node_setting(Some(node), STATE) {
            Some("maintenance") => NodeState::Maintenance,
            Some("leaves") => NodeState::Leaves,
            _ => NodeState::Serves,
        }
    }

    /// Most bytes a second that a node sends to replicas that are far behind.
    pub(crate) fn move_rate(&self, node: i32) -> u64 {
        self.value(node, RATE) as u64
    }

    /// Whether all moves stand still.
    pub fn moves_are_paused(&self) -> bool {
        self.node_setting(None, PAUSE) == Some("true")
    }

    /// Whether moves are planned that nobody asked for. A decommission counts as asked for.
    pub(super) fn plans_moves(&self) -> bool {
        self.node_setting(None, MOVES) != Some("false")
    }

    /// Whether a node takes no more replicas if so much of its disk is used.
    pub(super) fn is_too_full(&self, node: i32, used_percent: u8) -> bool {
        f64::from(used_percent) > self.value(node, FULLEST)
    }

    /// How long a node may be silent before others get copies of its replicas.
    pub(super) fn longest_absence(&self) -> Duration {
        self.duration(None, ABSENCE)
    }

    /// How often all closed segments are read to find damage.
    pub(crate) fn check_interval(&self, node: i32) -> Duration {
        self.duration(Some(node), CHECKS)
    }

    /// How often logs are looked for that are to be compacted.
    pub(crate) fn cleaner_backoff(&self, node: i32) -> Duration {
        self.duration(Some(node), CLEANER_BACKOFF).max(Duration::from_millis(100))
    }

    /// Most bytes that a compaction takes for keys.
    pub(crate) fn cleaner_memory(&self, node: i32) -> usize {
        self.value(node, CLEANER_MEMORY) as usize
    }

    /// Most bytes a second that a compaction reads.
    pub(crate) fn cleaner_pace(&self, node: i32) -> u64 {
        self.value(node, CLEANER_PACE) as u64
    }

    /// A setting of a node.
    fn value(&self, node: i32, name: &str) -> f64 {
        let default =
            NODE_SETTINGS.iter().find(|setting| setting.name == name).map(|setting| setting.default);
        self.node_setting(Some(node), name).or(default).and_then(|text| text.parse().ok()).unwrap_or(f64::MAX)
    }

    /// A setting of a node, or of all nodes, in milliseconds.
    fn duration(&self, node: Option<i32>, name: &str) -> Duration {
        let default =
            NODE_SETTINGS.iter().find(|setting| setting.name == name).map(|setting| setting.default);
        let text = self.node_setting(node, name).or(default);
        Duration::from_millis(text.and_then(|text| text.parse().ok()).unwrap_or(u64::MAX))
    }
}
