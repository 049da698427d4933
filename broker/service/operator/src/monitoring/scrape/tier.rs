//! The metrics of tiered storage. Each leader reports its partitions, and the controller reports the metadata.

use std::collections::BTreeMap;

use alluvium_service_core::broker::{Broker, BrokerInternals};
use replication::tier::{PartitionStatus, TierState, TierStatus};

use super::families::Families;
use crate::tier::{bucket_url, status::state_name};

pub(super) fn add(broker: &Broker, families: &mut Families) {
    if bucket_url(broker).is_none() {
        return;
    }

    let status = broker.node().tier().status();
    let is_up = status.archive.is_some() && status.problem.is_none();
    // During a pause, nothing tries the bucket.
    if !broker.node().metadata().is_archive_paused() {
        families.gauge(
            "alluvium_tier_bucket_up",
            "Whether this node can use the bucket",
            &[],
            u8::from(is_up),
        );
    }

    if let Some(uploaded_ms) = status.metadata_uploaded_ms
        && broker.node().handles_metadata_changes()
    {
        let age = (broker.clock.now_ms() - uploaded_ms).max(0) as f64 / 1e3;
        let help = "Time since the controller uploaded the metadata";
        families.gauge("alluvium_tier_metadata_age_seconds", help, &[], age);
    }

    if let Some(checkpoint) = broker.node().tier().checkpoint_status() {
        if let Some(taken_ms) = checkpoint.taken_ms {
            let age = (broker.clock.now_ms() - taken_ms).max(0) as f64 / 1e3;
            let help = "Age of the group and queue offsets that a restore would get";
            families.gauge("alluvium_tier_checkpoint_age_seconds", help, &[], age);
        }
        let help = "Whether something keeps the controller from renewing the checkpoint of the offsets";
        families.gauge("alluvium_tier_checkpoint_blocked", help, &[], u8::from(checkpoint.holdup.is_some()));
    }

    for state in
        [TierState::Tiered, TierState::Backup, TierState::ReadOnly, TierState::Failing, TierState::Conflict]
    {
        let count = status.partitions.iter().filter(|partition| partition.state == state).count();
        let help = "Partitions that this node leads, by the state of their uploads";
        families.gauge("alluvium_tier_partitions", help, &[("state", state_name(state))], count);
    }

    add_traffic(&status, families);
    add_topics(&status.partitions, families);
}

fn add_traffic(TierStatus { traffic, .. }: &TierStatus, families: &mut Families) {
    let requests =
        [("put", traffic.puts), ("get", traffic.gets), ("list", traffic.lists), ("delete", traffic.deletes)];
    for (operation, count) in requests {
        let labels = [("operation", operation)];
        families.counter("alluvium_tier_requests_total", "Requests to the bucket", &labels, count);
    }

    for (name, help, value) in [
        ("alluvium_tier_failed_requests_total", "Requests to the bucket that failed", traffic.failures),
        ("alluvium_tier_uploaded_bytes_total", "Bytes written to the bucket", traffic.uploaded_bytes),
        ("alluvium_tier_downloaded_bytes_total", "Bytes read from the bucket", traffic.downloaded_bytes),
    ] {
        families.counter(name, help, &[], value);
    }
}

fn add_topics(partitions: &[PartitionStatus], families: &mut Families) {
    let mut topics: BTreeMap<&str, Vec<&PartitionStatus>> = BTreeMap::new();
    for partition in partitions {
        topics.entry(&partition.topic).or_default().push(partition);
    }

    for (topic, mut led) in topics {
        let mut gauge = |name, help, value: f64| families.gauge(name, help, &[("topic", topic)], value);
        if let Some(bytes) = sum_of_loaded(&led, |partition| partition.remote_bytes) {
            let help = "Bytes in the bucket, of the partitions that this node leads";
            gauge("alluvium_tier_remote_bytes", help, bytes as f64);
        }

        led.retain(|partition| partition.state != TierState::ReadOnly);
        let Some(pending_ms) = led.iter().map(|partition| partition.pending_ms).max() else { continue };
        if let Some(bytes) = sum_of_loaded(&led, |partition| partition.pending_bytes) {
            gauge("alluvium_tier_pending_bytes", "Bytes that wait for their upload", bytes as f64);
        }
        let help = "Time for which the oldest record has waited for its upload on this leader";
        gauge("alluvium_tier_pending_seconds", help, pending_ms as f64 / 1e3);
    }
}

/// `None` until the manifests of all partitions are loaded.
fn sum_of_loaded(partitions: &[&PartitionStatus], bytes: fn(&PartitionStatus) -> u64) -> Option<u64> {
    partitions.iter().map(|partition| partition.uploaded_end.map(|_| bytes(partition))).sum()
}
