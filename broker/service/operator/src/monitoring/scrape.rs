//! Renders `/metrics`. Topic and partition metrics are computed here from counters and watermarks, so an update costs one
//! relaxed atomic operation. A scrape locks each partition only to copy its watermarks, and each coordinator only to copy
//! its committed offsets.

mod families;
mod mirrors;
mod operations;
mod queues;
mod schemas;
mod tier;

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, atomic::Ordering},
    time::Duration,
};

use alluvium_config::{Config, PartitionLevel};
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::group_settings::GroupSettings,
    groups::{
        Groups,
        lag::{GroupLag, lags},
    },
    health,
    partitions::Lookup,
};
use prometheus::TextEncoder;
use replication::{Assessment, Offsets, metadata::features::FEATURES};

use self::families::Families;
use super::report::Disk;

/// The remaining budget for per-partition series. A topic or group gets all of its series or none, because sums over a
/// subset would be wrong.
struct SeriesBudget {
    left: usize,
    left_out: usize,
}

impl SeriesBudget {
    fn new(config: &Config) -> Self {
        let left = match config.metrics_partition_level {
            PartitionLevel::Auto => config.metrics_partition_series_max,
            // Per-partition series are only exported by leaders, so `all` is the same as `leaders`.
            PartitionLevel::All | PartitionLevel::Leaders => usize::MAX,
            PartitionLevel::Off => 0,
        };
        Self { left, left_out: 0 }
    }

    fn take(&mut self, series: usize) -> bool {
        match self.left.checked_sub(series) {
            Some(left) => {
                self.left = left;
                true
            }
            None => {
                self.left_out += series;
                false
            }
        }
    }
}

/// Renders the `/metrics` response.
pub(crate) async fn render(broker: &Arc<Broker>) -> String {
    let (mut lags, assessment) = (lags(broker).await.known, health::assess(broker).await);
    lags.retain(|it| !it.is_queue);
    broker.metrics.budget_bytes.set(i64::try_from(broker.budget.used()).unwrap_or(i64::MAX));
    let mut out = TextEncoder::new().encode_to_string(&broker.metrics.registry.gather()).unwrap_or_default();
    let mut families = Families::default();
    storage(broker, &mut families);
    memory(broker, &mut families);
    idle_ratios(broker, &mut families);
    brokers(broker, &mut families);
    metadata(broker, &mut families);
    feature_levels(broker, &mut families);
    moves(broker, &mut families);
    cluster_health(broker, &assessment, &mut families);
    operations::add(broker, &mut families).await;
    let mut budget = SeriesBudget::new(&broker.config());
    // The number of per-partition series is limited, and consumer lag matters most to operators. So add the group
    // metrics first, before other metrics can use up the limit.
    groups(broker, &lags, &mut families, &mut budget);
    queues::add(broker, &mut families).await;
    schemas::add(broker, &mut families);
    mirrors::add(broker, &mut families);
    tier::add(broker, &mut families);
    topics(broker, &mut families, &mut budget);
    if broker.config().metrics_partition_level == PartitionLevel::Auto {
        families.add(
            "alluvium_metrics_series_left_out",
            "gauge",
            "Per-partition series omitted because of metrics.partition.series.max",
            &[],
            budget.left_out,
        );
    }
    families.write(&mut out);
    out
}

fn memory(broker: &Broker, families: &mut Families) {
    let help = "The limit of each memory pool, and its estimated usage";
    for (pool, used) in broker.memory_usage() {
        for (kind, bytes) in [("used", used), ("limit", super::memory::limit(broker, pool))] {
            let labels = [("pool", pool.name()), ("kind", kind)];
            families.add("alluvium_memory_pool_bytes", "gauge", help, &labels, bytes);
        }
        families.add(
            "alluvium_memory_rejections_total",
            "counter",
            "Requests and new state that were rejected because a memory pool, or a user's share of it, was full",
            &[("pool", pool.name())],
            broker.rejections().total(pool),
        );
    }
}

fn storage(broker: &Broker, families: &mut Families) {
    let bytes = broker.node().flusher_stats().bytes;
    families.add(
        "alluvium_append_bytes_total",
        "counter",
        "Bytes written to the write-ahead log",
        &[],
        bytes,
    );
    let help = "Producer state memory as a fraction of its limit; above 0.75, new producers may be rejected";
    families.add(
        "alluvium_producer_state_usage_ratio",
        "gauge",
        help,
        &[],
        alluvium_service_core::admission::producer_memory::usage(broker),
    );
    let compacted = broker.node().compaction_stats();
    for (name, help, value) in [
        ("alluvium_compaction_runs_total", "Log compaction runs", compacted.runs),
        ("alluvium_compaction_read_bytes_total", "Segment bytes read by compaction", compacted.read_bytes),
        ("alluvium_compaction_removed_bytes_total", "Bytes removed by compaction", compacted.removed_bytes),
    ] {
        families.add(name, "counter", help, &[], value);
    }
    let help = "Logs whose last compaction failed";
    families.add("alluvium_compaction_failing_logs", "gauge", help, &[], compacted.failing_logs);
    // Omit the free space metric if the disk cannot be queried.
    let space = broker.node().disk_space();
    if let Ok(space) = &space {
        let help = "Bytes available on the data disk";
        families.add("alluvium_storage_free_bytes", "gauge", help, &[], space.free_bytes);
    }
    let mut add = |name, help, bytes| families.add(name, "gauge", help, &[], bytes);
    if let Some(disk) = Disk::of(&broker.config().data_dir) {
        add("alluvium_storage_size_bytes", "Size of the data disk", disk.total_bytes);
    }
    if let Some(disk) = broker.config().wal_dir.as_deref().and_then(Disk::of) {
        add("alluvium_wal_disk_size_bytes", "Size of the disk of wal.dir", disk.total_bytes);
        add("alluvium_wal_disk_free_bytes", "Bytes available on the disk of wal.dir", disk.free_bytes);
    }
    let name = "kafka_log_logmanager_offlinelogdirectorycount";
    families.add(name, "gauge", "Offline data directories", &[], u8::from(space.is_err()));
    if let Some(disk) = log_store::sys::disk_bytes() {
        let name = "kafka_server_kafkaserver_linux_disk_read_bytes";
        families.add(name, "gauge", "Bytes read from disks by this process", &[], disk.read);
        let name = "kafka_server_kafkaserver_linux_disk_write_bytes";
        families.add(name, "gauge", "Bytes written to disks by this process", &[], disk.written);
    }
}

/// Reports the workers' average idle ratio since the last scrape. The workers do the work of Kafka's network and
/// request handler pools, so both of Kafka's metrics get the same value.
fn idle_ratios(broker: &Broker, families: &mut Families) {
    let now = broker.clock.instant();
    let workers: Vec<_> = broker.node().workers().iter().map(replication::Worker::thread).collect();
    let busy = workers.iter().map(|worker| worker.metrics().worker_total_busy_duration(0)).sum::<Duration>();
    let busy = busy / u32::try_from(workers.len()).unwrap_or(u32::MAX);
    let last = std::mem::replace(
        &mut *broker.metrics.last_scrape.lock().unwrap_or_else(PoisonError::into_inner),
        (now, busy),
    );
    let passed = (now - last.0).as_secs_f64().max(f64::EPSILON);
    let idle = (1.0 - busy.saturating_sub(last.1).as_secs_f64() / passed).clamp(0.0, 1.0);
    for name in [
        "kafka_network_socketserver_networkprocessoravgidle_percent",
        "kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent",
    ] {
        let help = "Fraction of time that the worker threads were idle on average since the last scrape, from 0 to 1";
        families.add(name, "gauge", help, &[], idle);
    }
    let in_use = 1 + broker.node().workers().iter().filter(|it| it.host() > 0).count();
    families.add("alluvium_worker_threads_in_use", "gauge", "Threads that run the workers", &[], in_use);
}

/// Number of series for each offset that a group committed.
const SERIES_PER_OFFSET: usize = 2;

fn groups(broker: &Broker, lags: &[GroupLag], families: &mut Families, budget: &mut SeriesBudget) {
    let image = broker.node().metadata();
    let now_ms = broker.clock.now_ms();
    for of_group in lags.chunk_by(|a, b| a.group == b.group) {
        let group = &*of_group[0].group;
        if budget.take(of_group.len() * SERIES_PER_OFFSET) {
            for lag in of_group {
                let number = lag.partition.to_string();
                let labels = [("consumergroup", group), ("topic", &*lag.topic), ("partition", &*number)];
                let mut add = |name, help, value| families.add(name, "gauge", help, &labels, value);
                add("kafka_consumergroup_current_offset", "Committed offset", lag.committed);
                add("kafka_consumergroup_lag", "Consumer lag in records", lag.lag);
            }
        }
        let sum =
            |lags: &[GroupLag], of: fn(&GroupLag) -> i64| lags.iter().map(of).fold(0, i64::saturating_add);
        for of_topic in of_group.chunk_by(|a, b| a.topic == b.topic) {
            let labels = [("consumergroup", group), ("topic", &*of_topic[0].topic)];
            let mut add = |name, help, value| families.add(name, "gauge", help, &labels, value);
            let committed = sum(of_topic, |lag| lag.committed);
            add(
                "kafka_consumergroup_current_offset_sum",
                "Sum of the committed offsets over a topic's partitions",
                committed,
            );
            let lag = sum(of_topic, |lag| lag.lag);
            add(
                "kafka_consumergroup_lag_sum",
                "Consumer lag in records, summed over a topic's partitions",
                lag,
            );
        }
        let labels = [("group", group)];
        let mut add = |name, help, value| families.add(name, "gauge", help, &labels, value);
        let max = of_group.iter().map(|lag| lag.lag).max().unwrap_or(0);
        add("alluvium_consumer_group_lag_max", "Largest lag on any partition, in records", max);
        let lag = sum(of_group, |lag| lag.lag);
        add("alluvium_consumer_group_lag_sum", "Total lag over all partitions, in records", lag);
        let behind_ms = of_group.iter().map(|lag| lag.behind_ms).max().unwrap_or(0);
        let help = "Lower bound on the age of the group's oldest unconsumed record";
        families.add("alluvium_consumer_group_lag_seconds", "gauge", help, &labels, behind_ms / 1000);

        let pauses = GroupSettings::of(&broker.config(), &image, group).pauses();
        let paused = of_group.iter().filter(|lag| pauses.covers(&lag.topic, lag.partition, now_ms)).count();
        let help = "Partitions with a committed offset that are paused";
        families.add("alluvium_consumer_group_paused_partitions", "gauge", help, &labels, paused);
    }
    for (group, members) in broker.state::<Groups>().members(broker) {
        let labels = [("consumergroup", &*group)];
        families.add("kafka_consumergroup_members", "gauge", "Members of a group", &labels, members);
    }
}

/// Metadata log metrics, under the names that KRaft dashboards expect.
fn metadata(broker: &Broker, families: &mut Families) {
    let mut add = |name, help, value: i64| families.add(name, "gauge", help, &[], value);
    let leader = i64::from(broker.node().active_controller().unwrap_or(-1));
    add("kafka_server_raftmetrics_current_leader", "Node ID of the active controller", leader);
    let Ok(offsets) = broker.node().metadata_offsets() else { return };
    add(
        "kafka_server_raftmetrics_current_epoch",
        "Leader epoch of the metadata log",
        i64::from(offsets.epoch.get()),
    );
    add(
        "kafka_server_raftmetrics_high_watermark",
        "High watermark of the metadata log",
        offsets.high_watermark,
    );
    add("kafka_server_raftmetrics_log_end_offset", "End offset of the metadata log", offsets.log_end);
    let latency = broker.node().commit_latency().as_secs_f64() * 1000.0;
    let help =
        "Average commit latency of this broker's recent metadata changes as controller, in milliseconds";
    families.add("kafka_server_raftmetrics_commit_latency_avg", "gauge", help, &[], latency);
}

fn feature_levels(broker: &Broker, families: &mut Families) {
    let image = broker.node().metadata();
    for feature in FEATURES {
        let level = image.features.level(feature.name);
        families.add(
            "alluvium_feature_level",
            "gauge",
            "The finalized level of a feature",
            &[("feature", feature.name)],
            level,
        );
    }
    let help = "Whether feature levels rise only at an operator's request";
    families.add("alluvium_feature_levels_held", "gauge", help, &[], u8::from(image.holds_feature_levels()));
}

fn moves(broker: &Broker, families: &mut Families) {
    let stats = broker.node().group_stats();
    let mut add = |name, help, value| families.add(name, "gauge", help, &[], value);
    add(
        "alluvium_raft_moving_groups",
        "Partitions led by this broker that are adding or removing replicas",
        stats.moving,
    );
    add(
        "alluvium_raft_joint_groups",
        "Partitions led by this broker that are in joint consensus",
        stats.joint,
    );
    add(
        "alluvium_raft_resting_followers",
        "Followers of idle partitions that are hibernating to save memory",
        stats.hibernating,
    );
    add(
        "alluvium_raft_hibernating_leaders",
        "Leaders of idle partitions that are hibernating to save memory",
        stats.hibernating_leaders,
    );
    let help = "Corrupt replicas that were replaced, reported by the controller";
    families.add("alluvium_raft_repaired_replicas_total", "counter", help, &[], stats.repaired);
    let name = "kafka_controller_controllerstats_uncleanleaderelections_total";
    let help = "Unclean leader elections that operators requested, reported by the controller";
    families.add(name, "counter", help, &[], stats.unclean_elections);

    let losses = stats.possible_losses;
    let help = "Partitions that may have lost acknowledged records in a power cut or an unclean election";
    families.add("alluvium_possible_record_losses_total", "counter", help, &[], losses.partitions);
    let help = "When this broker last counted a possible loss of records, or 0";
    families.add(
        "alluvium_possible_record_loss_timestamp_seconds",
        "gauge",
        help,
        &[],
        losses.last_ms / 1000,
    );
}

fn cluster_health(broker: &Broker, assessment: &Assessment, families: &mut Families) {
    for check in health::checks(assessment, |_| false) {
        let help = "Number of failures in each `alluvium cluster health` check, as seen by this broker";
        families.add(
            "alluvium_cluster_check_failures",
            "gauge",
            help,
            &[("check", check.label)],
            check.failures,
        );
    }
    let mut add = |name, help, value: usize| families.add(name, "gauge", help, &[], value);
    add("alluvium_cluster_healthy", "Whether the cluster passes all checks", assessment.is_healthy().into());
    let is_controller = broker.node().is_active_controller();
    let name = "kafka_controller_kafkacontroller_activecontrollercount";
    add(name, "Whether this broker is the controller and has a quorum", is_controller.into());
    // As in Kafka, only the controller reports the cluster-wide counts below, so that sums across brokers are correct.
    // If there is no controller, every broker reports them.
    let reports = usize::from(is_controller || assessment.controller.is_none());
    let name = "kafka_controller_kafkacontroller_offlinepartitionscount";
    add(
        name,
        "Partitions without a leader, reported by the controller, or by every broker if there is none",
        assessment.offline.len() * reports,
    );
    let name = "kafka_controller_kafkacontroller_fencedbrokercount";
    add(
        name,
        "Brokers that are down, reported by the controller, or by every broker if there is none",
        assessment.down_nodes.len() * reports,
    );
}

fn brokers(broker: &Broker, families: &mut Families) {
    let image = broker.node().metadata();
    families.add("kafka_brokers", "gauge", "Brokers in the cluster", &[], image.brokers.len());
    for info in image.brokers.values() {
        let address =
            info.endpoints.first().map(|(_, host, port)| format!("{host}:{port}")).unwrap_or_default();
        let labels = [("id", info.id.to_string()), ("address", address)];
        let labels = [(labels[0].0, labels[0].1.as_str()), (labels[1].0, labels[1].1.as_str())];
        families.add("kafka_broker_info", "gauge", "A broker and its address", &labels, 1);
    }
}

/// Number of series for each partition.
const SERIES_PER_PARTITION: usize = 8;

fn topics(broker: &Broker, families: &mut Families, budget: &mut SeriesBudget) {
    let (mut held, mut led, mut behind, mut too_few) = (0, 0, 0, 0);
    let own = broker.node_id;
    let image = broker.node().metadata();
    let mut missing: BTreeMap<i32, u64> =
        image.brokers.keys().filter(|node| **node != own).map(|node| (*node, 0)).collect();
    let mut topics = broker.partitions().topics();
    topics.sort_unstable_by(|a, b| a.info.name.cmp(&b.info.name));
    for topic in topics {
        let labels = [("topic", &*topic.info.name)];
        let count = topic.info.partitions.len();
        families.add("kafka_topic_partitions", "gauge", "Partitions of a topic", &labels, count);
        let by_partition = budget.take(count * SERIES_PER_PARTITION);
        let (mut under_min_isr, mut at_min_isr) = (0, 0);
        for (index, replicas) in (0..).zip(&topic.info.partitions) {
            let leader = broker.node().leader(&topic.info, index);
            let Lookup::Here(partition) = broker.partitions().partition(&topic, index) else { continue };
            held += 1;
            let (Ok(offsets), Some(leader)) = (partition.offsets(), &leader) else {
                // A replica that is neither leader nor follower counts as under-replicated. If another node leads, that
                // one knows whether writes fail.
                let is_broken = !partition.has_remote_leader();
                behind += i64::from(is_broken);
                under_min_isr += i64::from(is_broken && leader.is_none());
                continue;
            };
            led += 1;
            for (node, bytes) in broker.node().bytes_behind(&topic.info, &partition) {
                *missing.entry(node).or_default() += bytes;
            }
            let in_sync = leader.in_sync.len();
            let factor = topic.required_in_sync(index).factor;
            let min_isr = (topic.config.min_insync_replicas as usize).min(factor);
            let is_under_replicated = in_sync < broker.node().full_replication(&image, &topic.info, index);
            behind += i64::from(is_under_replicated);
            under_min_isr += i64::from(in_sync < min_isr);
            at_min_isr += i64::from(in_sync == min_isr);
            if by_partition {
                let key = (&*topic.info.name, index);
                partition_series(
                    broker,
                    families,
                    key,
                    (replicas, in_sync),
                    is_under_replicated,
                    &offsets,
                    partition.size(),
                );
            }
        }
        too_few += under_min_isr;
        // Kafka exports the under-min-ISR and at-min-ISR gauges per partition. Here they are per topic, which gives the
        // same sums.
        let name = "kafka_cluster_partition_underminisr";
        let help = "Partitions led by this broker with fewer in-sync replicas than min.insync.replicas";
        families.add(name, "gauge", help, &labels, under_min_isr);
        let help = "Partitions led by this broker with exactly min.insync.replicas in-sync replicas";
        families.add("kafka_cluster_partition_atminisr", "gauge", help, &labels, at_min_isr);
        let counters = &topic.counters;
        for (name, help, counter) in [
            ("kafka_server_brokertopicmetrics_messagesin_total", "Records appended", &counters.messages_in),
            (
                "kafka_server_brokertopicmetrics_bytesin_total",
                "Bytes of record batches appended",
                &counters.bytes_in,
            ),
            (
                "kafka_server_brokertopicmetrics_bytesout_total",
                "Bytes of record batches sent",
                &counters.bytes_out,
            ),
            (
                "kafka_server_brokertopicmetrics_totalproducerequests_total",
                "Partitions in produce requests",
                &counters.produce_requests,
            ),
            (
                "kafka_server_brokertopicmetrics_failedproducerequests_total",
                "Partitions in produce requests that returned an error",
                &counters.failed_produce_requests,
            ),
            (
                "kafka_server_brokertopicmetrics_totalfetchrequests_total",
                "Partitions in fetch requests",
                &counters.fetch_requests,
            ),
            (
                "kafka_server_brokertopicmetrics_failedfetchrequests_total",
                "Partitions in fetch requests that returned an error",
                &counters.failed_fetch_requests,
            ),
        ] {
            families.add(name, "counter", help, &labels, counter.load(Ordering::Relaxed));
        }

        let help = "Partitions in produce requests that returned this error";
        for (&error, &count) in alluvium_service_core::lock(&counters.produce_errors).iter() {
            let labels = [("topic", &**topic.name()), ("error", error)];
            families.add("alluvium_produce_errors_total", "counter", help, &labels, count);
        }
    }
    for (node, bytes) in missing {
        let help = "Replication lag in bytes of a follower node, over the partitions led by this broker";
        let labels = [("node", &*node.to_string())];
        families.add("alluvium_replication_bytes_behind", "gauge", help, &labels, bytes);
    }
    let mut add = |name, help, value| families.add(name, "gauge", help, &[], value);
    add("kafka_server_replicamanager_partitioncount", "Replicas held by this broker", held);
    add("kafka_server_replicamanager_leadercount", "Partitions led by this broker", led);
    let name = "kafka_server_replicamanager_underreplicatedpartitions";
    add(name, "Under-replicated partitions led by this broker", behind);
    let name = "kafka_server_replicamanager_underminisrpartitioncount";
    add(name, "Partitions led by this broker with fewer in-sync replicas than min.insync.replicas", too_few);
}

fn partition_series(
    broker: &Broker,
    families: &mut Families,
    (topic, index): (&str, i32),
    (replicas, in_sync): (&[i32], usize),
    is_under_replicated: bool,
    offsets: &Offsets,
    size: u64,
) {
    let number = index.to_string();
    let labels = [("topic", topic), ("partition", &*number)];
    let node_id = broker.node_id;
    let is_preferred = i64::from(replicas.first() == Some(&node_id));
    let [replicas, in_sync] = [replicas.len(), in_sync].map(|count| i64::try_from(count).unwrap_or(i64::MAX));
    let mut add = |name, help, value: i64| families.add(name, "gauge", help, &labels, value);
    add("kafka_topic_partition_current_offset", "High watermark", offsets.high_watermark);
    add("kafka_topic_partition_oldest_offset", "Log start offset", offsets.log_start);
    add("kafka_topic_partition_leader", "Node id of the leader", i64::from(node_id));
    add(
        "kafka_topic_partition_leader_is_preferred",
        "Whether the preferred replica is the leader",
        is_preferred,
    );
    add("kafka_topic_partition_replicas", "Replicas", replicas);
    add("kafka_topic_partition_in_sync_replica", "In-sync replicas", in_sync);
    add(
        "kafka_topic_partition_under_replicated_partition",
        "Whether the partition is under-replicated",
        i64::from(is_under_replicated),
    );
    add("kafka_log_log_size", "Bytes in segments", i64::try_from(size).unwrap_or(i64::MAX));
}
