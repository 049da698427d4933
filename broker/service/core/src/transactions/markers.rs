//! Writes the commit or abort markers that end a transaction in each of its partitions.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_config::topic_names::CONSUMER_OFFSETS;
use alluvium_protocol::{
    ErrorCode, Str,
    messages::write_txn_markers::{WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest},
};
use consumer_groups::{
    Producer,
    transactions::{Decision, Partitions},
};
use futures_util::future::join_all;
use log_store::{LeaderEpoch, Marker};
use replication::{Completion, NodeId, ProducerKey, metadata::MetadataImage};
use tokio::sync::oneshot;

use super::{Transactions, hanging};
use crate::{
    broker::{Broker, BrokerInternals},
    error::HasErrorCode,
    groups::Groups,
    partitions::Lookup,
    rpc::kafka::forward_to_node,
};

/// The backoff between attempts to write markers doubles from this value up to `MAX_BACKOFF`.
const INITIAL_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(250);
/// Timeout for a WriteTxnMarkers request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The `transaction_version` sent in WriteTxnMarkers when the marker has a bumped producer epoch.
const EPOCH_BUMP_VERSION: i8 = 2;
/// The `End::number` of a marker that `Fence` does not check.
const UNNUMBERED: i64 = 0;

/// The details of a transaction marker to write.
#[derive(Clone, Copy, Debug)]
pub struct End {
    /// The producer ID and epoch to write in the marker.
    pub producer: Producer,
    /// Commit or abort, and the coordinator epoch.
    pub marker: Marker,
    /// Whether the marker's producer epoch is higher than that of the transaction's batches.
    pub bumped: bool,
    /// The sequence number that `Fence` uses to reject delayed markers. It is 0 if the producer epoch already
    /// identifies the transaction, or if the marker comes from an operator.
    pub number: i64,
    /// No coordinator has sent this marker before, so no duplicate of it is in flight.
    pub is_first_attempt: bool,
}

/// The partitions that need a marker: topic, then partition index, then the leader epoch known to the coordinator.
pub type Targets = BTreeMap<Arc<str>, BTreeMap<i32, LeaderEpoch>>;

/// How `write_all` ended.
#[derive(PartialEq, Eq)]
pub(crate) enum Written {
    /// No partition needs the marker any more.
    All,
    /// This node has stopped being the coordinator. The next one writes the markers again.
    Deposed,
}

/// Writes a transaction's marker to all of its partitions, retrying until each has one. `is_inherited` means that an
/// earlier coordinator made the decision, so that its markers may still be in flight.
pub(crate) async fn write_all(
    broker: &Arc<Broker>,
    decision: &Decision,
    coordinator_epoch: i32,
    is_inherited: bool,
    coordinates: impl Fn() -> bool,
) -> Written {
    let marker = Marker { commits: decision.commits, coordinator_epoch };
    let number = if decision.bumps { UNNUMBERED } else { broker.state::<Transactions>().fence.next_number() };
    let mut end = End {
        producer: decision.producer,
        marker,
        bumped: decision.bumps,
        number,
        is_first_attempt: !is_inherited,
    };

    let mut left = decision.partitions.clone();
    let mut backoff = INITIAL_BACKOFF;
    loop {
        let by_leader = leaders(broker, &left);
        let writes = by_leader.into_iter().map(|(node, partitions)| write_at(broker, node, end, partitions));
        for (topic, index, code) in join_all(writes).await.into_iter().flatten() {
            let is_done = match code {
                ErrorCode::None => true,
                // An earlier request or another coordinator already ended the transaction, or a newer producer epoch
                // has written to the partition.
                ErrorCode::TransactionCoordinatorFenced | ErrorCode::InvalidProducerEpoch => {
                    tracing::info!(id = &*decision.id, %topic, index, "a marker is not needed any more: {}", code.name());
                    true
                }
                _ => false,
            };
            if is_done && let Some(indexes) = left.get_mut(&topic) {
                indexes.remove(&index);
            }
        }
        end.is_first_attempt = false;

        forget_deleted(broker, &mut left).await;
        left.retain(|_, indexes| !indexes.is_empty());
        if left.is_empty() {
            return Written::All;
        }

        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
        if !coordinates() {
            return Written::Deposed;
        }
    }
}

/// Removes deleted partitions from `left`, the partitions that still need a marker. If a commit marker were skipped by
/// mistake, the producer's next abort would abort this transaction too. Local metadata may be stale, so the controller
/// must confirm each deletion.
async fn forget_deleted(broker: &Broker, left: &mut Partitions) {
    // The topic may have been recreated with fewer partitions.
    let exists = |image: &MetadataImage, name: &str, index: i32| {
        let count = image.topics.get(name).map_or(0, |topic| topic.partitions.len());
        usize::try_from(index).is_ok_and(|index| index < count)
    };

    let image = broker.node.metadata();
    if left.iter().all(|(name, indexes)| indexes.iter().all(|index| exists(&image, name, *index))) {
        return;
    }

    let Ok(image) = broker.node.confirmed_metadata().await else { return };
    for (name, indexes) in left {
        indexes.retain(|index| exists(&image, name, *index));
    }
}

/// Groups the partitions by leader node ID.
fn leaders(broker: &Broker, left: &Partitions) -> BTreeMap<NodeId, Targets> {
    let image = broker.node.metadata();
    let mut by_leader: BTreeMap<NodeId, Targets> = BTreeMap::new();
    for (name, indexes) in left {
        let Some(topic) = image.topics.get(name) else { continue };
        for index in indexes {
            if let Some(leader) = broker.node.leader(topic, *index) {
                let targets = by_leader.entry(leader.node).or_default();
                targets.entry(name.clone()).or_default().insert(*index, leader.epoch);
            }
        }
    }
    by_leader
}

async fn write_at(
    broker: &Arc<Broker>,
    node: NodeId,
    end: End,
    partitions: Targets,
) -> Vec<(Arc<str>, i32, ErrorCode)> {
    if node == broker.node_id {
        return write_locally(broker, Sender::Coordinator, end, partitions).await;
    }

    let topics = partitions.iter().map(|(name, indexes)| WritableTxnMarkerTopic {
        name: Str::from(&**name),
        partition_indexes: indexes.keys().copied().collect(),
        leader_epochs: indexes.values().map(|epoch| epoch.get()).collect(),
    });
    let marker = WritableTxnMarker {
        producer_id: end.producer.id.get(),
        producer_epoch: end.producer.epoch,
        transaction_result: end.marker.commits,
        topics: topics.collect(),
        coordinator_epoch: end.marker.coordinator_epoch,
        transaction_version: if end.bumped { EPOCH_BUMP_VERSION } else { 0 },
        decision_number: end.number,
        is_first_attempt: end.is_first_attempt,
    };

    let request = WriteTxnMarkersRequest { markers: vec![marker] };
    let Ok(response) = forward_to_node(broker, node, &request, 2, REQUEST_TIMEOUT).await else {
        return Vec::new();
    };

    let mut written = Vec::new();
    for topic in response.markers.into_iter().flat_map(|marker| marker.topics) {
        let name: Arc<str> = Arc::from(&*topic.name);
        for partition in topic.partitions {
            let code = ErrorCode::from_number(partition.error_code).unwrap_or(ErrorCode::UnknownServerError);
            written.push((Arc::clone(&name), partition.partition_index, code));
        }
    }
    written
}

/// Who asks for a marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sender {
    Coordinator,
    /// A client, which may end only a hanging transaction.
    Operator,
}

/// Writes markers into partitions that this node leads.
pub(crate) async fn write_locally(
    broker: &Arc<Broker>,
    sender: Sender,
    end: End,
    partitions: Targets,
) -> Vec<(Arc<str>, i32, ErrorCode)> {
    let all = partitions
        .into_iter()
        .flat_map(|(topic, indexes)| indexes.into_iter().map(move |index| (Arc::clone(&topic), index)));
    let written = all.map(async |(topic, (index, leader_epoch))| {
        let code =
            write(broker, sender, end, &topic, index, leader_epoch).await.err().unwrap_or(ErrorCode::None);
        (topic, index, code)
    });
    join_all(written).await
}

async fn write(
    broker: &Broker,
    sender: Sender,
    end: End,
    name: &str,
    index: i32,
    leader_epoch: LeaderEpoch,
) -> Result<(), ErrorCode> {
    let topic = broker.partitions.topic(name).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition = match broker.partitions.partition(&topic, index) {
        Lookup::Here(partition) => partition,
        Lookup::Remote => return Err(ErrorCode::NotLeaderOrFollower),
        Lookup::Unknown => return Err(ErrorCode::UnknownTopicOrPartition),
    };

    let position = match sender {
        Sender::Coordinator => None,
        Sender::Operator => Some(hanging::check(broker, &partition, end).await?),
    };
    let position = position.as_ref();

    let fence = &broker.state::<Transactions>().fence;
    if name == CONSUMER_OFFSETS {
        let host = broker.state::<Groups>().loaded_host(broker, index).await?;
        let ended = fence.unless_stale(&partition, leader_epoch, end, |_| {
            host.end_transaction(end.producer, end.marker, end.bumped, position)
        })?;
        ended.await.map_err(|_| ErrorCode::NotLeaderOrFollower)?;
    } else {
        let (sender, written) = oneshot::channel();
        fence.unless_stale(&partition, leader_epoch, end, |epoch| {
            let completion = Completion::Once(sender);
            let producer = ProducerKey { id: end.producer.id.get(), epoch: end.producer.epoch };
            partition.end_transaction(producer, end.marker, end.bumped, epoch, position, completion)
        })?;
        written.await.map_err(|_| ErrorCode::NotLeaderOrFollower)?.map_err(|error| error.code())?;
    }

    fence.note_committed(&partition, end);
    Ok(())
}
