//! Looks up a group's earlier offsets, from any node. As OffsetFetch does, this requires DESCRIBE on the group, and omits the
//! topics that the caller may not describe.

use std::collections::BTreeSet;

use alluvium_config::topic_names::OFFSET_HISTORY;
use alluvium_formats::time::Rfc3339;
use alluvium_protocol::ErrorCode;
use replication::metadata::access::acl::{Operation::Describe, ResourceType::Group};

use super::{has_offsets_topic, routed};
use crate::{
    access::AccessCheck,
    broker::Broker,
    caller::Caller,
    error::ServiceError,
    groups::{
        coordinator_of,
        history::{FindLastSeek, Snapshot, log::SearchHistory},
    },
    rpc::{Call, routing::RouteTarget},
};

/// How far ahead of this node's clock a client's "now" may be.
const MAX_SKEW_MS: i64 = 60_000;

pub struct EarlierOffsets {
    /// When the offsets were recorded, or the time of the seek.
    pub time_ms: i64,
    /// Sorted by topic and partition.
    pub partitions: Vec<EarlierOffset>,
}

pub struct EarlierOffset {
    pub topic: String,
    pub partition: i32,
    /// `None` if the group has an offset now, and had none then. The records at the offset may have been deleted since.
    pub offset: Option<i64>,
}

/// The last offsets that were recorded at or before `time_ms`. The group need not exist any more.
///
/// # Errors
/// RESOURCE_NOT_FOUND if the history does not show where the group was.
pub async fn offsets_at(caller: &Caller, group: &str, time_ms: i64) -> Result<EarlierOffsets, ServiceError> {
    let broker = &caller.broker;
    AccessCheck::new(broker, &caller.context).require(Describe, (Group, group))?;
    if time_ms > broker.clock.now_ms() + MAX_SKEW_MS {
        return Err(ServiceError::invalid(format!("{} is in the future", Rfc3339(time_ms))));
    }

    let snapshot = search(caller, group, time_ms).await?;
    let current = routed::committed(caller, group).await?;

    let mut partitions = visible(caller, &snapshot);
    let recorded: BTreeSet<(&str, i32)> =
        partitions.iter().map(|earlier| (earlier.topic.as_str(), earlier.partition)).collect();
    let mut others = Vec::new();
    for (name, commits) in &current {
        let id = broker.partitions.topic(name).map(|topic| topic.id());
        let new_from = snapshot.topics.iter().find(|topic| Some(topic.id) == id).map(|topic| topic.new_from);
        for &partition in commits.keys() {
            if !recorded.contains(&(name.as_str(), partition)) {
                let was_at_start = new_from.is_some_and(|new_from| partition >= new_from);
                others.push(EarlierOffset {
                    topic: name.clone(),
                    partition,
                    offset: was_at_start.then_some(0),
                });
            }
        }
    }

    partitions.extend(others);
    Ok(EarlierOffsets::sorted(snapshot.time_ms, partitions))
}

/// The offsets that the group's last seek moved, as they were before it.
///
/// # Errors
/// RESOURCE_NOT_FOUND if there is no such seek.
pub async fn offsets_before_seek(caller: &Caller, group: &str) -> Result<EarlierOffsets, ServiceError> {
    let broker = &caller.broker;
    AccessCheck::new(broker, &caller.context).require(Describe, (Group, group))?;

    let mut snapshot = None;
    if has_offsets_topic(broker) {
        let find = FindLastSeek { group: group.to_owned() };
        snapshot = find.send_with_retries(broker, coordinator_of(group)).await?;
    }

    let Some(snapshot) = snapshot else {
        return Err(not_found(format!("no seek has moved group '{group:.200}' in the last three days")));
    };
    Ok(EarlierOffsets::sorted(snapshot.time_ms, visible(caller, &snapshot)))
}

impl EarlierOffsets {
    fn sorted(time_ms: i64, mut partitions: Vec<EarlierOffset>) -> Self {
        partitions.sort_by(|one, other| (&one.topic, one.partition).cmp(&(&other.topic, other.partition)));
        Self { time_ms, partitions }
    }
}

async fn search(caller: &Caller, group: &str, time_ms: i64) -> Result<Snapshot, ServiceError> {
    let broker = &caller.broker;
    let Some(topic) = broker.partitions.topic(OFFSET_HISTORY) else {
        return Err(not_found(format!("there is no offset history: {}", why_there_is_none(broker))));
    };

    let search = SearchHistory { group: group.to_owned(), time_ms };
    let searched = search.send_with_retries(broker, RouteTarget::Leader(&topic.info, 0)).await?;

    let time = Rfc3339(time_ms);
    let reason = match (searched.snapshot, searched.begins_ms) {
        (Some(snapshot), _) if !snapshot.topics.is_empty() => return Ok(snapshot),
        (Some(empty), _) => format!(
            "group '{group:.200}' had no offsets at {time}: they were deleted at {}, so choose an earlier time",
            Rfc3339(empty.time_ms)
        ),
        (None, Some(begins_ms)) if time_ms < begins_ms => {
            format!("the offset history begins at {}, which is after {time}", Rfc3339(begins_ms))
        }
        (None, _) => format!(
            "the offset history has no record of group '{group:.200}' at {time}: it had no offsets then, or they were not recorded"
        ),
    };
    Err(not_found(reason))
}

fn why_there_is_none(broker: &Broker) -> &'static str {
    if broker.config().offsets_history_interval.is_zero() {
        "offsets.history.interval.ms is 0"
    } else {
        "it begins within offsets.history.interval.ms of the first commit"
    }
}

/// The snapshot's offsets in the topics that still exist, and that the caller may describe.
fn visible(caller: &Caller, snapshot: &Snapshot) -> Vec<EarlierOffset> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    let mut partitions = Vec::new();
    for recorded in &snapshot.topics {
        let topic = caller.broker.partitions.topic_by_id(recorded.id);
        let Some(topic) = topic.filter(|topic| access.may_describe_topic(topic.name())) else { continue };

        for (&partition, &offset) in &recorded.offsets {
            let offset =
                if offset >= 0 { Some(offset) } else { (partition >= recorded.new_from).then_some(0) };
            partitions.push(EarlierOffset { topic: topic.name().to_string(), partition, offset });
        }
    }
    partitions
}

fn not_found(reason: String) -> ServiceError {
    ServiceError::new(ErrorCode::ResourceNotFound, reason)
}
