//! The metrics of consumer groups: committed offsets, lag and members. Each group is reported by its coordinator.

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::group_settings::GroupSettings,
    groups::{Groups, positions::Position},
};

use super::{SeriesBudget, families::Families};
use crate::monitoring::lag::{TopicLags, is_redrive};

/// Number of series for each offset that a group committed.
const SERIES_PER_OFFSET: usize = 2;

/// Adds the metrics of all groups. `lags` must be sorted by group and topic.
pub(super) fn add(broker: &Broker, lags: &[TopicLags], families: &mut Families, budget: &mut SeriesBudget) {
    let image = broker.node().metadata();
    let now_ms = broker.clock.now_ms();

    for of_group in lags.chunk_by(|a, b| a.group == b.group) {
        let group = &*of_group[0].group;
        let known = || of_group.iter().flat_map(TopicLags::known);
        if budget.take(known().count() * SERIES_PER_OFFSET) {
            for (position, figures) in known() {
                add_partition(position, figures.reading.records, families);
            }
        }
        for of_topic in of_group {
            add_topic(of_topic, families);
        }
        add_group(group, of_group, families);
        if !is_redrive(&image, group) {
            add_loss(group, of_group, families);
            add_retention(group, of_group, now_ms, families);
        }

        let pauses = GroupSettings::of(&broker.config(), &image, group).pauses();
        let positions = of_group.iter().flat_map(|topic| &topic.committed);
        let paused = positions
            .filter(|(position, _)| pauses.covers(&position.topic, position.partition, now_ms))
            .count();
        let help = "Partitions with a committed offset that are paused";
        families.gauge("alluvium_consumer_group_paused_partitions", help, &[("group", group)], paused);
    }

    for (group, members) in broker.state::<Groups>().members(broker) {
        let labels = [("consumergroup", &*group)];
        families.gauge("kafka_consumergroup_members", "Members of a group", &labels, members);
    }
}

fn add_partition(position: &Position, lag: i64, families: &mut Families) {
    let partition = position.partition.to_string();
    let labels =
        [("consumergroup", &*position.group), ("topic", &*position.topic), ("partition", &*partition)];
    families.gauge("kafka_consumergroup_current_offset", "Committed offset", &labels, position.committed);
    families.gauge("kafka_consumergroup_lag", "Consumer lag in records", &labels, lag);
}

fn add_topic(lags: &TopicLags, families: &mut Families) {
    if lags.known().next().is_none() {
        return;
    }
    let labels = [("consumergroup", &*lags.group), ("topic", &**lags.topic.name())];

    let committed = lags.known().map(|(position, _)| position.committed).fold(0, i64::saturating_add);
    let help = "Sum of the committed offsets over a topic's partitions";
    families.gauge("kafka_consumergroup_current_offset_sum", help, &labels, committed);

    let help = "Consumer lag in records, summed over a topic's partitions";
    families.gauge("kafka_consumergroup_lag_sum", help, &labels, lags.lag());
}

fn add_group(group: &str, topics: &[TopicLags], families: &mut Families) {
    let labels = [("group", group)];
    let known = || topics.iter().flat_map(TopicLags::known).map(|(_, figures)| figures);

    let unknown: usize = topics.iter().map(|topic| topic.unavailable() + topic.uncommitted).sum();
    let help =
        "Partitions that the lag omits, because they are offline or have records but no committed offset";
    families.gauge("alluvium_consumer_group_unknown_partitions", help, &labels, unknown);

    let bounded: usize = topics.iter().map(TopicLags::bounded).sum();
    let help = "Partitions whose lag is an upper bound";
    families.gauge("alluvium_consumer_group_upper_bound_partitions", help, &labels, bounded);

    let Some(max_lag) = known().map(|figures| figures.reading.records).max() else { return };
    let help = "Largest lag on any partition, in records";
    families.gauge("alluvium_consumer_group_lag_max", help, &labels, max_lag);

    let lag = topics.iter().map(TopicLags::lag).fold(0, i64::saturating_add);
    let help = "Total lag over all partitions, in records";
    families.gauge("alluvium_consumer_group_lag_sum", help, &labels, lag);

    let behind_ms = known().map(|figures| figures.behind_ms).max().unwrap_or(0);
    let help = "Lower bound on the age of the group's oldest unconsumed record";
    families.gauge("alluvium_consumer_group_lag_seconds", help, &labels, behind_ms / 1000);
}

fn add_loss(group: &str, topics: &[TopicLags], families: &mut Families) {
    let losses = topics.iter().flat_map(TopicLags::known).map(|(_, figures)| figures.loss.records);
    let Some(lost) = losses.reduce(i64::saturating_add) else { return };
    let labels = [("group", group)];
    let help =
        "Records that were deleted before the group read them, until an hour after it has moved past them";
    families.gauge("alluvium_consumer_group_lost_records", help, &labels, lost);
}

/// Adds how near the group's unread records are to their expiry, if they have one.
fn add_retention(group: &str, topics: &[TopicLags], now_ms: i64, families: &mut Families) {
    let mut remaining = Vec::new();
    let mut used_percent = 0;
    for lags in topics {
        let expires_at_ms = lags.known().filter_map(|(_, figures)| figures.expires_at_ms).min();
        let (Some(expires_at_ms), Some(retention_ms)) = (expires_at_ms, lags.topic.config.retention_ms)
        else {
            continue;
        };
        let remaining_ms = (expires_at_ms - now_ms).max(0);
        remaining.push(remaining_ms);
        used_percent =
            used_percent.max((100.0 - 100.0 * remaining_ms as f64 / retention_ms.max(1) as f64) as i64);
    }

    let Some(remaining_ms) = remaining.into_iter().min() else { return };
    let labels = [("group", group)];
    let help = "Time until the first of the group's unread records expires";
    families.gauge("alluvium_consumer_group_expiry_seconds", help, &labels, remaining_ms / 1000);

    let help = "Largest share of retention.ms that has passed for an unread record";
    families.gauge("alluvium_consumer_group_retention_used_percent", help, &labels, used_percent);
}
