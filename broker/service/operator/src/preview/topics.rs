//! The losses of deleting and trimming topics, and of changing their settings.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use alluvium_config::write_caching::unsynced_ms;
use alluvium_formats::setting_units::tiny_retention_loss;
use alluvium_service_core::{
    access::{AccessCheck, CLUSTER},
    broker::{Broker, BrokerInternals},
    caller::Caller,
    configs::{api::TOPIC, tiering::log_defaults},
    error::ServiceError,
    partitions::Topic,
    topics::api::find,
};
use alluvium_service_queues::queues::{
    awaited::{Awaited, first_unfinished},
    retention::CONCURRENT_TOPICS,
};
use futures_util::{FutureExt, StreamExt, stream};
use log_store::config::LogConfig;
use replication::{
    NodeId,
    metadata::access::acl::{Operation::DescribeConfigs, ResourceType},
};

use super::{
    loss::{Effect, Loss},
    measure::{Selection, all_offsets_of, at_leaders},
    settings::{Edits, Proposal, edited, is_rejected},
};
use crate::undelete::prospect::Removal;

pub(super) async fn delete(caller: &Caller, name: &str) -> Result<Loss, ServiceError> {
    let topic = find(caller, name, false).await?;
    Ok(whole_topic(&caller.broker, &topic, Effect::Deleted).await.removed_by(Removal::Deletion))
}

pub(super) async fn trim(
    caller: &Caller,
    name: &str,
    before: &BTreeMap<i32, i64>,
) -> Result<Loss, ServiceError> {
    let topic = find(caller, name, false).await?;
    let mut ranges = BTreeMap::new();
    for (index, offset) in before {
        ranges.insert(topic.check_partition(*index)?, 0..*offset);
    }

    let measured = at_leaders(&caller.broker, &topic, Selection::All, ranges).await;
    Ok(Loss::measured(Effect::Deleted, &topic, measured).removed_by(Removal::Deletion))
}

pub(super) async fn change_settings(
    caller: &Caller,
    name: &str,
    edits: &Edits,
) -> Result<Vec<Loss>, ServiceError> {
    let Caller { broker, context } = caller;
    let topic = find(caller, name, false).await?;
    AccessCheck::new(broker, context).require(DescribeConfigs, (ResourceType::Topic, name))?;

    let proposal = Proposal::Topic(edits.clone());
    let hazards = hazards(broker, &topic, &proposal);
    if hazards.is_empty() || is_rejected(caller, TOPIC, name, edits).await {
        return Ok(Vec::new());
    }
    let losses = measure_hazards(Arc::clone(broker), topic, proposal, hazards).await;
    Ok(or_future_losses(losses, edits))
}

/// The losses of all topics that inherit a broker's settings, including those that the caller may not describe.
pub(super) async fn change_defaults(
    caller: &Caller,
    node: Option<NodeId>,
    edits: &Edits,
) -> Result<Vec<Loss>, ServiceError> {
    let Caller { broker, context } = caller;
    AccessCheck::new(broker, context).require(DescribeConfigs, CLUSTER)?;

    let proposal = Proposal::Broker { node, edits: edits.clone() };
    let lowers_target = lowers_disk_target(broker, node, edits);
    let mut measurements = Vec::new();
    for topic in broker.partitions().topics() {
        if topic.is_internal() {
            continue;
        }
        let mut hazards = hazards(broker, &topic, &proposal);
        if lowers_target && is_trimmed_for_disk_target(&topic.config) {
            hazards.push(Hazard::Later(DISK_TARGET));
        }
        if !hazards.is_empty() {
            measurements.push(measure_hazards(Arc::clone(broker), topic, proposal.clone(), hazards).boxed());
        }
    }

    let mut losses: Vec<Loss> = stream::iter(measurements).buffer_unordered(CONCURRENT_TOPICS).concat().await;
    losses.sort_by(|one, other| one.topic.cmp(&other.topic));
    Ok(or_future_losses(losses, edits))
}

/// A tiny retention size must be confirmed even if there are no records to count yet.
fn or_future_losses(mut losses: Vec<Loss>, edits: &Edits) -> Vec<Loss> {
    if losses.iter().all(Loss::is_zero) {
        let lines = edits.iter().filter_map(|(name, value)| tiny_retention_loss(name, value.as_deref()?));
        losses.extend(lines.map(|line| Loss::new(Effect::Other(line), None)));
    }
    losses
}

/// A way in which new settings lose records.
#[derive(PartialEq)]
enum Hazard {
    /// Retention keeps less.
    Retention,
    /// The topic leaves the bucket, with its released records.
    LeavesBucket,
    /// Any record may be lost later, as the text says.
    Later(&'static str),
    /// Acknowledged records stay unsynced for longer than before.
    Unsynced { flush_ms: u64 },
}

// The texts of `Hazard::Later`. The summary continues each with a number of records.
const COMPACTS: &str = "compaction will keep only the last record of each key, out of";
const COMPACTS_SOONER: &str = "compaction will remove replaced records and tombstones sooner, out of";
const DISK_TARGET: &str = "a node above its disk target will delete the oldest of";
const ERASES_BACKUP: &str = "deletes the bucket's copy of";
const STOPS_BACKUP: &str = "stops the uploads, so a restore would have no more than the current";

/// Looks at every node, because each has its own defaults and may become the leader.
fn hazards(broker: &Broker, topic: &Topic, proposal: &Proposal) -> Vec<Hazard> {
    let image = broker.node().metadata();
    let mut all = Vec::new();
    for node in image.brokers.keys().copied() {
        let before = LogConfig::from_settings(&topic.info.configs, &log_defaults(broker, &image, node));
        let (Ok(before), Some(after)) = (before, proposal.config_of(broker, topic, node)) else { continue };
        let awaited = Awaited::with_settings(broker, topic.name(), &proposal.own_settings(topic), &after);
        let mut hazards = compare(&before, &after);
        if awaited.lacks_any_of(&Awaited::by(broker, topic)) {
            hazards.insert(0, Hazard::Retention);
        }
        for hazard in hazards {
            if !all.contains(&hazard) {
                all.push(hazard);
            }
        }
    }
    all
}

fn compare(before: &LogConfig, after: &LogConfig) -> Vec<Hazard> {
    let mut hazards = Vec::new();

    if after.retains_less_than(before).is_some() {
        hazards.push(Hazard::Retention);
    }

    if after.remote.discards() && before.remote.is_enabled {
        hazards.push(Hazard::LeavesBucket);
    } else if before.remote.uploads() && !after.remote.uploads() {
        hazards.push(Hazard::Later(STOPS_BACKUP));
    }

    if after.compacts_more_than(before).is_some() {
        hazards.push(Hazard::Later(if before.cleanup_policy.compact { COMPACTS_SOONER } else { COMPACTS }));
    }
    if is_trimmed_for_disk_target(after) && !is_trimmed_for_disk_target(before) {
        hazards.push(Hazard::Later(DISK_TARGET));
    }

    if unsynced_ms(after) > unsynced_ms(before) {
        hazards.push(Hazard::Unsynced { flush_ms: unsynced_ms(after) });
    }
    hazards
}

/// A tiered topic releases its records to the bucket instead.
fn is_trimmed_for_disk_target(config: &LogConfig) -> bool {
    config.has_disk_target && !config.releases()
}

fn lowers_disk_target(broker: &Broker, scope: Option<NodeId>, edits: &Edits) -> bool {
    let before = broker.node().metadata();
    let after = before.with_broker_configs(scope, edited(before.broker_configs(scope), edits));
    before.brokers.keys().any(|node| {
        let Some(target) = after.disk_target(*node) else { return false };
        target < before.disk_target(*node).unwrap_or(u64::MAX)
            || after.disk_target_min_age(*node) < before.disk_target_min_age(*node)
    })
}

async fn measure_hazards(
    broker: Arc<Broker>,
    topic: Arc<Topic>,
    proposal: Proposal,
    hazards: Vec<Hazard>,
) -> Vec<Loss> {
    let mut losses = Vec::new();
    for hazard in hazards {
        match hazard {
            Hazard::Retention => {
                let ranges = finished_offsets(&broker, &topic, &proposal).await;
                let measured =
                    at_leaders(&broker, &topic, Selection::Expired(proposal.clone()), ranges).await;
                losses.push(Loss::measured(Effect::Deleted, &topic, measured).removed_by(Removal::Retention));
            }
            Hazard::LeavesBucket => {
                let released = at_leaders(&broker, &topic, Selection::Released, all_offsets_of(&topic)).await;
                losses.push(Loss::measured(Effect::Deleted, &topic, released).removed_by(Removal::Retention));

                let backup = whole_topic(&broker, &topic, Effect::AtRisk(ERASES_BACKUP.to_owned())).await;
                if backup.remote_bytes != Some(0) {
                    losses.push(backup);
                }
            }
            Hazard::Unsynced { flush_ms } => {
                losses.push(Loss::new(Effect::Unsynced { flush_ms }, Some(topic.name())));
            }
            Hazard::Later(how) => {
                let loss = whole_topic(&broker, &topic, Effect::AtRisk(how.to_owned())).await;
                losses.push(loss.removed_by(Removal::Final));
            }
        }
    }
    losses
}

/// By partition, the offsets that are finished by all readers for which the topic would still wait.
async fn finished_offsets(
    broker: &Arc<Broker>,
    topic: &Topic,
    proposal: &Proposal,
) -> BTreeMap<i32, Range<i64>> {
    let mut ranges = all_offsets_of(topic);
    if let Some(config) = proposal.config_of(broker, topic, broker.node_id) {
        let awaited = Awaited::with_settings(broker, topic.name(), &proposal.own_settings(topic), &config);
        let progress = awaited.progress(broker, topic).await;
        for (index, range) in &mut ranges {
            range.end = range.end.min(first_unfinished(&progress, *index));
        }
    }
    ranges
}

async fn whole_topic(broker: &Arc<Broker>, topic: &Topic, effect: Effect) -> Loss {
    let measured = at_leaders(broker, topic, Selection::All, all_offsets_of(topic)).await;
    Loss::measured(effect, topic, measured)
}
