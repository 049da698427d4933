//! The metrics of topics and partitions: traffic, offsets and replication. Each partition is reported by its leader.

use std::{collections::BTreeMap, sync::atomic::Ordering};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    lock,
    partitions::{Lookup, Topic},
};
use replication::{NodeId, Offsets, metadata::MetadataImage};

use super::{SeriesBudget, families::Families};

/// Number of series for each partition.
const SERIES_PER_PARTITION: usize = 8;

pub(super) fn add(broker: &Broker, families: &mut Families, budget: &mut SeriesBudget) {
    let image = broker.node().metadata();
    let peers = image.brokers.keys().filter(|node| **node != broker.node_id);
    let mut totals = Totals { bytes_behind: peers.map(|node| (*node, 0)).collect(), ..Totals::default() };

    let mut topics = broker.partitions().topics();
    topics.sort_unstable_by(|a, b| a.info.name.cmp(&b.info.name));
    for topic in topics {
        add_partitions(broker, &image, &topic, &mut totals, families, budget);
        add_traffic(&topic, families);
    }

    add_totals(totals, families);
}

/// Sums over the partitions of this broker.
#[derive(Default)]
struct Totals {
    held: i64,
    led: i64,
    under_replicated: i64,
    under_min_isr: i64,
    /// The replication lag of each follower, by node ID.
    bytes_behind: BTreeMap<NodeId, u64>,
}

/// A partition that this broker leads.
struct LedPartition<'a> {
    topic: &'a str,
    index: i32,
    replicas: &'a [NodeId],
    in_sync: usize,
    is_under_replicated: bool,
    offsets: Offsets,
    size_bytes: u64,
}

/// Adds the metrics of a topic's partitions, and counts the partitions in `totals`.
fn add_partitions(
    broker: &Broker,
    image: &MetadataImage,
    topic: &Topic,
    totals: &mut Totals,
    families: &mut Families,
    budget: &mut SeriesBudget,
) {
    let labels = [("topic", &*topic.info.name)];
    let count = topic.info.partitions.len();
    families.gauge("kafka_topic_partitions", "Partitions of a topic", &labels, count);

    let has_partition_series = budget.take(count * SERIES_PER_PARTITION);
    let mut under_min_isr = 0;
    let mut at_min_isr = 0;
    for (index, replicas) in (0..).zip(&topic.info.partitions) {
        let leader = broker.node().leader(&topic.info, index);
        let Lookup::Here(partition) = broker.partitions().partition(topic, index) else { continue };
        totals.held += 1;

        let (Ok(offsets), Some(leader)) = (partition.offsets(), &leader) else {
            // A replica that is neither leader nor follower counts as under-replicated. If another node leads, that
            // one knows whether writes fail.
            let is_broken = !partition.has_remote_leader();
            totals.under_replicated += i64::from(is_broken);
            under_min_isr += i64::from(is_broken && leader.is_none());
            continue;
        };

        totals.led += 1;
        for (node, bytes) in broker.node().bytes_behind(&topic.info, &partition) {
            *totals.bytes_behind.entry(node).or_default() += bytes;
        }

        let in_sync = leader.in_sync.len();
        let factor = topic.required_in_sync(index).factor;
        let min_isr = (topic.config.min_insync_replicas as usize).min(factor);
        let is_under_replicated = in_sync < broker.node().full_replication(image, &topic.info, index);
        totals.under_replicated += i64::from(is_under_replicated);
        under_min_isr += i64::from(in_sync < min_isr);
        at_min_isr += i64::from(in_sync == min_isr);

        if has_partition_series {
            let led = LedPartition {
                topic: &topic.info.name,
                index,
                replicas,
                in_sync,
                is_under_replicated,
                offsets,
                size_bytes: partition.size(),
            };
            add_led_partition(broker.node_id, &led, families);
        }
    }
    totals.under_min_isr += under_min_isr;

    // Kafka exports the under-min-ISR and at-min-ISR gauges per partition. Here they are per topic, which gives the
    // same sums.
    let name = "kafka_cluster_partition_underminisr";
    let help = "Partitions led by this broker with fewer in-sync replicas than min.insync.replicas";
    families.gauge(name, help, &labels, under_min_isr);
    let help = "Partitions led by this broker with exactly min.insync.replicas in-sync replicas";
    families.gauge("kafka_cluster_partition_atminisr", help, &labels, at_min_isr);
}

fn add_led_partition(node_id: NodeId, partition: &LedPartition<'_>, families: &mut Families) {
    let index = partition.index.to_string();
    let labels = [("topic", partition.topic), ("partition", &*index)];
    let is_preferred = i64::from(partition.replicas.first() == Some(&node_id));
    let [replicas, in_sync] =
        [partition.replicas.len(), partition.in_sync].map(|count| i64::try_from(count).unwrap_or(i64::MAX));

    let mut add = |name, help, value: i64| families.gauge(name, help, &labels, value);
    add("kafka_topic_partition_current_offset", "High watermark", partition.offsets.high_watermark);
    add("kafka_topic_partition_oldest_offset", "Log start offset", partition.offsets.log_start);
    add("kafka_topic_partition_leader", "Node id of the leader", i64::from(node_id.0));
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
        i64::from(partition.is_under_replicated),
    );
    add("kafka_log_log_size", "Bytes in segments", i64::try_from(partition.size_bytes).unwrap_or(i64::MAX));
}

fn add_traffic(topic: &Topic, families: &mut Families) {
    let labels = [("topic", &*topic.info.name)];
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
        families.counter(name, help, &labels, counter.load(Ordering::Relaxed));
    }

    let help = "Partitions in produce requests that returned this error";
    for (&error, &count) in lock(&counters.produce_errors).iter() {
        let labels = [("topic", &**topic.name()), ("error", error)];
        families.counter("alluvium_produce_errors_total", help, &labels, count);
    }
}

fn add_totals(totals: Totals, families: &mut Families) {
    for (node, bytes) in totals.bytes_behind {
        let help = "Replication lag in bytes of a follower node, over the partitions led by this broker";
        let labels = [("node", &*node.to_string())];
        families.gauge("alluvium_replication_bytes_behind", help, &labels, bytes);
    }

    let mut add = |name, help, value| families.gauge(name, help, &[], value);
    add("kafka_server_replicamanager_partitioncount", "Replicas held by this broker", totals.held);
    add("kafka_server_replicamanager_leadercount", "Partitions led by this broker", totals.led);
    let name = "kafka_server_replicamanager_underreplicatedpartitions";
    add(name, "Under-replicated partitions led by this broker", totals.under_replicated);
    let name = "kafka_server_replicamanager_underminisrpartitioncount";
    add(
        name,
        "Partitions led by this broker with fewer in-sync replicas than min.insync.replicas",
        totals.under_min_isr,
    );
}
