//! The metrics of consumer groups: committed offsets, lag and members. Each group is reported by its coordinator.

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::group_settings::GroupSettings,
    groups::{Groups, lag::GroupLag},
};

use super::{SeriesBudget, families::Families};

/// Number of series for each offset that a group committed.
const SERIES_PER_OFFSET: usize = 2;

/// Adds the metrics of all groups. `lags` must be sorted by group and topic.
pub(super) fn add(broker: &Broker, lags: &[GroupLag], families: &mut Families, budget: &mut SeriesBudget) {
    let image = broker.node().metadata();
    let now_ms = broker.clock.now_ms();

    for of_group in lags.chunk_by(|a, b| a.group == b.group) {
        let group = &*of_group[0].group;
        if budget.take(of_group.len() * SERIES_PER_OFFSET) {
            for lag in of_group {
                add_partition(group, lag, families);
            }
        }
        for of_topic in of_group.chunk_by(|a, b| a.topic == b.topic) {
            add_topic(group, of_topic, families);
        }
        add_group(group, of_group, families);

        let pauses = GroupSettings::of(&broker.config(), &image, group).pauses();
        let paused = of_group.iter().filter(|lag| pauses.covers(&lag.topic, lag.partition, now_ms)).count();
        let help = "Partitions with a committed offset that are paused";
        families.gauge("alluvium_consumer_group_paused_partitions", help, &[("group", group)], paused);
    }

    for (group, members) in broker.state::<Groups>().members(broker) {
        let labels = [("consumergroup", &*group)];
        families.gauge("kafka_consumergroup_members", "Members of a group", &labels, members);
    }
}

fn add_partition(group: &str, lag: &GroupLag, families: &mut Families) {
    let partition = lag.partition.to_string();
    let labels = [("consumergroup", group), ("topic", &*lag.topic), ("partition", &*partition)];
    families.gauge("kafka_consumergroup_current_offset", "Committed offset", &labels, lag.committed);
    families.gauge("kafka_consumergroup_lag", "Consumer lag in records", &labels, lag.lag);
}

fn add_topic(group: &str, lags: &[GroupLag], families: &mut Families) {
    let labels = [("consumergroup", group), ("topic", &*lags[0].topic)];

    let committed = lags.iter().map(|lag| lag.committed).fold(0, i64::saturating_add);
    let help = "Sum of the committed offsets over a topic's partitions";
    families.gauge("kafka_consumergroup_current_offset_sum", help, &labels, committed);

    let help = "Consumer lag in records, summed over a topic's partitions";
    families.gauge("kafka_consumergroup_lag_sum", help, &labels, total_lag(lags));
}

fn add_group(group: &str, lags: &[GroupLag], families: &mut Families) {
    let labels = [("group", group)];

    let max_lag = lags.iter().map(|lag| lag.lag).max().unwrap_or(0);
    let help = "Largest lag on any partition, in records";
    families.gauge("alluvium_consumer_group_lag_max", help, &labels, max_lag);

    let help = "Total lag over all partitions, in records";
    families.gauge("alluvium_consumer_group_lag_sum", help, &labels, total_lag(lags));

    let behind_ms = lags.iter().map(|lag| lag.behind_ms).max().unwrap_or(0);
    let help = "Lower bound on the age of the group's oldest unconsumed record";
    families.gauge("alluvium_consumer_group_lag_seconds", help, &labels, behind_ms / 1000);
}

fn total_lag(lags: &[GroupLag]) -> i64 {
    lags.iter().map(|lag| lag.lag).fold(0, i64::saturating_add)
}
