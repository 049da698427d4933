//! Divides the node's memory (`node.memory.bytes`) into pools. `deploy/manual/reference/limits.md` has the resulting table.
//!
//! Each pool gets its share of the total, up to its maximum. The maximums of most pools that clients fill grow with the
//! total. What a pool leaves goes to the others. An explicit setting then replaces the limits of its pools, and takes
//! nothing from the rest.
//!
//! Limits differ between nodes and between restarts. So they decide only what a client may add and what a cache keeps,
//! and never what is replicated. Some pools borrow from the others (`broker::lending`, `mqtt::borrowing`).

use alluvium_config::{Config, Origin};

use super::total::SystemMemory;
use crate::limits::Limits;

const MIB: usize = 1 << 20;
/// A smaller total counts as this one, because an HTTP body of the maximum size needs 64 MiB for requests.
const MIN_TOTAL: usize = 256 * MIB;
/// The defaults of the settings for pools are meant for this total. On a larger node, they grow in proportion.
const DEFAULTS_TOTAL_MIB: usize = 4096;
/// The estimated memory of a connection, without its requests and responses.
pub(crate) const CONNECTION_BYTES: usize = 12 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pool {
    Requests,
    Connections,
    Coordinators,
    Producers,
    Queues,
    KeyIndexes,
    MqttSubscriptions,
    MqttShared,
    MqttRetained,
    MqttSessions,
    Schemas,
    SchemaCache,
    FetchSessions,
    Compaction,
    SegmentIndexes,
    WriteBehind,
    Replication,
    RemoteCache,
    RemoteUploads,
}

pub(super) const POOL_COUNT: usize = 19;

/// Each pool, its name, and its share in 1024ths of the total. The remainder is for memory that belongs to no pool.
const POOLS: [(Pool, &str, usize); POOL_COUNT] = [
    (Pool::Requests, "requests", 256),
    (Pool::Connections, "connections", 160),
    (Pool::Coordinators, "coordinators", 80),
    (Pool::Producers, "producers", 60),
    (Pool::Queues, "queues", 48),
    (Pool::KeyIndexes, "key_indexes", 32),
    (Pool::MqttSubscriptions, "mqtt_subscriptions", 32),
    (Pool::MqttShared, "mqtt_shared", 32),
    (Pool::MqttRetained, "mqtt_retained", 32),
    (Pool::MqttSessions, "mqtt_sessions", 16),
    (Pool::Schemas, "schemas", 32),
    (Pool::SchemaCache, "schema_cache", 24),
    (Pool::FetchSessions, "fetch_sessions", 12),
    (Pool::Compaction, "compaction", 16),
    (Pool::SegmentIndexes, "segment_indexes", 8),
    (Pool::WriteBehind, "write_behind", 8),
    (Pool::Replication, "replication", 16),
    (Pool::RemoteCache, "remote_cache", 0),
    (Pool::RemoteUploads, "remote_uploads", 0),
];

impl Pool {
    pub fn all() -> impl Iterator<Item = Self> {
        POOLS.into_iter().map(|(pool, ..)| pool)
    }

    pub fn name(self) -> &'static str {
        let (_, name, _) = POOLS[self as usize];
        name
    }

    fn share(self) -> usize {
        let (_, _, share) = POOLS[self as usize];
        share
    }

    fn maximum(self, config: &Config, total: usize, workers: usize) -> Option<usize> {
        let requests = explicit(config, "queued.max.request.bytes")
            .unwrap_or_else(|| scaled(config.queued_max_bytes, total));
        Some(match self {
            Self::Connections | Self::FetchSessions | Self::RemoteCache | Self::RemoteUploads => return None,
            Self::Requests | Self::MqttShared => requests,
            Self::Coordinators => requests.saturating_mul(16),
            Self::Producers => requests.saturating_mul(10),
            Self::Queues | Self::KeyIndexes => requests / 2,
            Self::MqttSubscriptions | Self::MqttRetained => mqtt_state_bytes(config, total),
            Self::MqttSessions => 1024 * MIB,
            Self::Schemas => 256 * MIB,
            Self::SchemaCache | Self::Compaction => 64 * MIB,
            Self::SegmentIndexes | Self::WriteBehind => 32 * MIB,
            Self::Replication => workers * 32 * MIB,
        })
    }

    /// The limit that an explicit setting gives this pool.
    fn configured(self, config: &Config, limits: &Limits, system: SystemMemory) -> Option<usize> {
        let requests = explicit(config, "queued.max.request.bytes");
        let coordinators =
            requests.map(|bytes| bytes.saturating_mul(16).min(system.process_limit() / 4).max(64 * MIB));

        match self {
            Self::Requests | Self::MqttShared => requests,
            Self::Coordinators => coordinators,
            Self::Producers => coordinators.map(|bytes| bytes / 8 * 5),
            Self::Queues | Self::KeyIndexes => requests.map(|bytes| bytes / 2),
            Self::MqttSubscriptions | Self::MqttRetained => explicit(config, "mqtt.max.state.bytes"),
            Self::Compaction => explicit(config, "log.cleaner.dedupe.buffer.size"),
            Self::Connections => explicit(config, "max.connections")
                .map(|count| count.min(limits.connections() as usize).saturating_mul(CONNECTION_BYTES)),
            Self::RemoteCache if config.has_bucket() => explicit(config, "remote.log.cache.bytes"),
            _ => None,
        }
    }
}

fn scaled(default: usize, total: usize) -> usize {
    (default / DEFAULTS_TOTAL_MIB).saturating_mul(total / MIB).max(default)
}

/// `mqtt.max.state.bytes`, or its default for a node with this total.
pub fn mqtt_state_bytes(config: &Config, total: usize) -> usize {
    explicit(config, "mqtt.max.state.bytes").unwrap_or_else(|| scaled(config.mqtt.max_state_bytes, total))
}

/// The value of a numeric setting, unless it is the default.
fn explicit(config: &Config, name: &str) -> Option<usize> {
    let (value, origin) = &config.values[name];
    if *origin == Origin::Default {
        return None;
    }
    value.trim().parse().ok()
}

/// The limits of a node's pools, in bytes.
#[derive(Clone, Debug)]
pub struct Pools {
    total: usize,
    limits: [usize; POOLS.len()],
    max_subscription_bytes: usize,
}

impl Pools {
    pub fn new(config: &Config, limits: &Limits) -> Self {
        Self::within(config, limits, SystemMemory::detect())
    }

    fn within(config: &Config, limits: &Limits, system: SystemMemory) -> Self {
        let total =
            explicit(config, "node.memory.bytes").filter(|bytes| *bytes > 0).unwrap_or(system.usable());
        let workers = config.threads.unwrap_or_else(|| limits.threads());
        let maximum = |pool: Pool| pool.maximum(config, total, workers);
        let derived = if config.has_bucket() {
            divide_with_bucket(total.max(MIN_TOTAL), maximum)
        } else {
            divide(total.max(MIN_TOTAL), maximum)
        };

        let limit = |pool: Pool| match pool.configured(config, limits, system) {
            // The pool also holds channels and long polls, which a low `max.connections` is not to limit.
            Some(configured) if pool == Pool::Connections => configured.max(derived[pool as usize]),
            Some(configured) => configured,
            None => derived[pool as usize],
        };
        let max_subscription_bytes =
            explicit(config, "mqtt.max.state.bytes").unwrap_or(config.mqtt.max_state_bytes.max(total / 8));
        Self { total, limits: POOLS.map(|(pool, ..)| limit(pool)), max_subscription_bytes }
    }

    pub fn total(&self) -> usize {
        self.total
    }

    pub fn limit(&self, pool: Pool) -> usize {
        self.limits[pool as usize]
    }

    /// How far `mqtt_subscriptions` can grow by borrowing.
    pub fn max_subscription_bytes(&self) -> usize {
        self.max_subscription_bytes
    }

    pub(crate) fn connections(&self) -> usize {
        self.limit(Pool::Connections) / CONNECTION_BYTES
    }
}

/// The pools of tiered storage have no share. They come off the total, at the expense of all pools but that of requests.
fn divide_with_bucket(total: usize, maximum: impl Fn(Pool) -> Option<usize> + Copy) -> [usize; POOLS.len()] {
    let cache = (total / 8).min(256 * MIB);
    let uploads = (total / 32 * 3).min(768 * MIB);

    let mut limits = divide(total - cache - uploads, maximum);
    limits[Pool::Requests as usize] = divide(total, maximum)[Pool::Requests as usize];
    limits[Pool::RemoteCache as usize] = cache;
    limits[Pool::RemoteUploads as usize] = uploads;
    limits
}

/// Returns each pool's limit. What the pools with a maximum leave in the end goes to the connections.
fn divide(total: usize, maximum: impl Fn(Pool) -> Option<usize>) -> [usize; POOLS.len()] {
    let mut limits = POOLS.map(|(.., share)| total / 1024 * share);

    let mut bounded: Vec<_> = Pool::all().filter_map(|pool| Some((pool, maximum(pool)?))).collect();
    // The pools that reach their maximum first leave their surplus to the later ones.
    bounded.sort_by_key(|(pool, max)| max / pool.share());

    let mut shares: usize = bounded.iter().map(|(pool, _)| pool.share()).sum();
    let mut left = total / 1024 * shares;
    for (pool, max) in bounded {
        limits[pool as usize] = max.min(left / shares * pool.share());
        left -= limits[pool as usize];
        shares -= pool.share();
    }

    limits[Pool::Connections as usize] += left;
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pools(total: usize, settings: &[(&str, &str)]) -> Pools {
        let system = SystemMemory { cgroup: Some(total as u64), ..SystemMemory::default() };
        let common = [("node.threads", "2")];
        let config = Config::with(&[&common, settings].concat()).unwrap();
        Pools::within(&config, &Limits { descriptors: 1 << 20, maps: 65_530 }, system)
    }

    #[test]
    fn the_manual_has_the_table() {
        let manual = include_str!("../../../../../deploy/manual/reference/limits.md");
        let nodes = [512, 1024, 4096, 16_384].map(|total| pools(total * MIB, &[]));
        let row = |name: &str, bytes: &dyn Fn(&Pools) -> usize| {
            format!(
                "| {name} | {} |",
                nodes.each_ref().map(|node| (bytes(node) / MIB).to_string()).join(" | ")
            )
        };
        let mut rows = Vec::from_iter(
            Pool::all()
                .filter(|pool| pool.share() > 0)
                .map(|pool| row(&format!("`{}`", pool.name()), &|node| node.limit(pool))),
        );
        rows.push(row("outside the pools", &|node| node.total - node.limits.iter().sum::<usize>()));
        let table = manual
            .lines()
            .skip_while(|line| !line.starts_with("| pool | 512 MiB | 1 GiB | 4 GiB | 16 GiB |"));
        let table = table.skip(2).take_while(|line| !line.is_empty());
        assert_eq!(
            Vec::from_iter(table.map(|line| String::from_iter(line.split_inclusive('|').take(6)))),
            rows
        );
    }

    #[test]
    fn the_pools_fit_any_total_and_grow_with_it() {
        assert!(Pool::all().enumerate().all(|(at, pool)| pool as usize == at));
        let mut smaller = pools(MIN_TOTAL, &[]);
        while smaller.total < usize::MAX / 4 {
            let larger = pools(smaller.total / 2 * 3, &[]);
            assert!(larger.limits.iter().sum::<usize>() <= larger.total / 32 * 27, "{larger:?}");
            assert!(Pool::all().all(|pool| larger.limit(pool) >= smaller.limit(pool)), "{larger:?}");
            smaller = larger;
        }
    }

    #[test]
    fn only_a_node_with_a_bucket_has_pools_for_it() {
        let url = ("remote.log.storage.url", "s3://bucket");
        let cache = ("remote.log.cache.bytes", "8388608");
        for (total, expected) in [(256, [64, 32, 24]), (1024, [256, 128, 96]), (16_384, [1024, 256, 768])] {
            let tiered = pools(total * MIB, &[url]);
            assert_eq!(
                [Pool::Requests, Pool::RemoteCache, Pool::RemoteUploads].map(|pool| tiered.limit(pool) / MIB),
                expected
            );
            assert!(tiered.limits.iter().sum::<usize>() < tiered.total / 16 * 15, "{tiered:?}");
        }
        assert_eq!(pools(1024 * MIB, &[url, cache]).limit(Pool::RemoteCache), 8 * MIB);
        assert_eq!(pools(1024 * MIB, &[cache]).limit(Pool::RemoteCache), 0);
    }

    #[test]
    fn one_user_can_connect_12_000_devices_to_a_node_with_1_gib() {
        assert!(crate::access::connections::per_user_limit(pools(1024 * MIB, &[]).connections()) >= 12_000);
    }

    #[test]
    fn few_connections_still_have_room_for_channels() {
        assert_eq!(pools(1024 * MIB, &[("max.connections", "10")]).limit(Pool::Connections), 160 * MIB);
    }

    #[test]
    fn explicit_settings_win_and_other_pools_keep_their_share() {
        for name in ["queued.max.request.bytes", "mqtt.max.state.bytes", "log.cleaner.dedupe.buffer.size"] {
            let pools = pools(1024 * MIB, &[(name, "9223372036854775807"), ("max.connections", "50000")]);
            assert!(pools.limits.contains(&(usize::MAX / 2)), "{name}");
            assert_eq!(pools.connections(), 50_000);
            assert!(Pool::all().all(|pool| pools.limit(pool) >= pool.share() * MIB), "{name}");
        }
        let pools = pools(1024 * MIB, &[("queued.max.request.bytes", "268435456")]);
        assert_eq!(
            [Pool::Queues, Pool::KeyIndexes, Pool::MqttShared, Pool::Coordinators, Pool::Producers]
                .map(|pool| pools.limit(pool) / MIB),
            [128, 128, 256, 256, 160]
        );
    }
}
