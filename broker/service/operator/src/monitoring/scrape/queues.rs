//! Share group (queue) metrics: record counts by state. Each group is reported by its coordinator.

use std::{sync::Arc, time::Duration};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    groups::Groups,
};
use alluvium_service_queues::queues::{drops, offsets};
use consumer_groups::share::queue::Counts;
use futures_util::future::join_all;
use tokio::time::timeout;

use super::families::Families;

/// A queue is omitted from the scrape if its partition leaders do not respond within this time.
const TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn add(broker: &Arc<Broker>, families: &mut Families) {
    add_drops(broker, families);
    add_backlogs(broker, families).await;
}

fn add_drops(broker: &Arc<Broker>, families: &mut Families) {
    for (key, count) in drops::local(broker, None) {
        let labels = [("group", &*key.group), ("topic", &*key.topic), ("reason", key.reason.label())];
        families.counter(
            "alluvium_queue_drops_total",
            "Records that a queue has dropped",
            &labels,
            count.cast_signed(),
        );
    }
}

async fn add_backlogs(broker: &Arc<Broker>, families: &mut Families) {
    let groups = broker.state::<Groups>().with_queues(broker);
    let requests: Vec<_> =
        groups.iter().map(|group| timeout(TIMEOUT, offsets::describe(broker, group, None, true))).collect();

    for (group, topics) in groups.iter().zip(join_all(requests).await) {
        for topic in topics.into_iter().flatten().flatten() {
            // Skip a topic if the record counts of any of its partitions are missing, because a partial sum would be
            // misleading.
            let counted: Option<Vec<_>> =
                topic.partitions.iter().map(|partition| partition.counted).collect();
            let Some(counted) = counted else { continue };

            let sum = |of: fn(&Counts) -> u64| {
                counted.iter().map(|partition| of(&partition.counts).cast_signed()).sum::<i64>()
            };
            let labels = [("group", &**group), ("topic", &*topic.name)];
            for (state, count) in [
                ("ready", sum(|counts| counts.ready)),
                ("in_flight", sum(|counts| counts.in_flight)),
                ("delayed", sum(|counts| counts.delayed)),
            ] {
                let labels = [labels[0], labels[1], ("state", state)];
                families.gauge(
                    "alluvium_queue_records",
                    "Records in a queue's backlog, by state",
                    &labels,
                    count,
                );
            }

            let help = "Records moved from a queue to its dead-letter topic";
            families.counter(
                "alluvium_queue_dead_lettered_total",
                help,
                &labels,
                sum(|counts| counts.dead_lettered),
            );

            let oldest_ms = counted.iter().filter_map(|partition| partition.oldest_age_ms).fold(0, i64::max);
            let help = "Age of the oldest record in a queue's backlog";
            families.gauge("alluvium_queue_oldest_age_seconds", help, &labels, oldest_ms as f64 / 1e3);
        }
    }
}
