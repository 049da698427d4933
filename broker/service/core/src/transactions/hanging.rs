//! A partition leader asks the coordinators before it accepts an operator's marker.
//!
//! Such a marker does not fence the producer. If it ended a live transaction, the producer's commit would succeed without
//! its records. The operator's tool cannot rule that out, because it sees only the transactional IDs that it may describe.

use std::{collections::BTreeMap, time::Duration};

use alluvium_config::topic_names::TRANSACTION_STATE;
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        describe_transactions::DescribeTransactionsRequest,
        list_transactions::ListTransactionsRequest,
        offset_for_leader_epoch::{
            OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
        },
    },
};
use consumer_groups::{
    ProducerId,
    transactions::{Request, Response},
};
use log_store::LeaderEpoch;
use replication::{NodeId, Partition, ProducerPosition};
use tokio::time::Instant;

use super::{Transactions, markers::End};
use crate::{
    broker::{Broker, BrokerInternals},
    error::HasErrorCode,
    rpc::kafka::forward_to_node,
};

/// How long to wait for coordinators that are loading or being elected.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// A partition of `__transaction_state`.
struct LedPartition {
    index: i32,
    leader_epoch: LeaderEpoch,
}

/// The partitions that one node leads.
type Led = Vec<LedPartition>;

/// Returns the producer's position before the check. The marker may be appended only if that has not changed.
///
/// # Errors
/// INVALID_TXN_STATE if the transaction is live, and COORDINATOR_NOT_AVAILABLE if that cannot be ruled out.
pub(super) async fn check(
    broker: &Broker,
    partition: &Partition,
    end: End,
) -> Result<ProducerPosition, ErrorCode> {
    // Only the leader has offsets, so this rejects the marker on any other replica.
    let _leader_offsets = partition.offsets().map_err(|error| error.code())?;

    let producer_id = end.producer.id;
    let position = partition.producer_position(producer_id.get());

    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        match is_live(broker, partition, producer_id).await {
            Some(true) => return Err(ErrorCode::InvalidTxnState),
            Some(false) => return Ok(position),
            None => tokio::time::sleep(RETRY_BACKOFF).await,
        }
    }
    Err(ErrorCode::CoordinatorNotAvailable)
}

/// Whether a coordinator has the partition in a transaction of this producer. `None` unless all coordinators respond.
async fn is_live(broker: &Broker, partition: &Partition, producer_id: ProducerId) -> Option<bool> {
    let image = broker.node.confirmed_metadata().await.ok()?;
    let Some(topic) = image.topics.get(TRANSACTION_STATE) else { return Some(false) };

    let mut by_node: BTreeMap<NodeId, Led> = BTreeMap::new();
    for index in (0..).take(topic.partitions.len()) {
        let leader = broker.node.leader(topic, index)?;
        by_node.entry(leader.node).or_default().push(LedPartition { index, leader_epoch: leader.epoch });
    }

    let mut is_live = false;
    for (node, led) in by_node {
        is_live |= if node == broker.node_id {
            is_live_here(broker, led, partition, producer_id).await?
        } else {
            is_live_at(broker, node, led, partition, producer_id).await?
        };
    }
    Some(is_live)
}

async fn is_live_here(
    broker: &Broker,
    led: Led,
    partition: &Partition,
    producer_id: ProducerId,
) -> Option<bool> {
    let mut is_live = false;
    for LedPartition { index, .. } in led {
        let host = broker.state::<Transactions>().coordinators.at(broker, index).ok()?;
        let Response::List(listed) = host.submit_linearizable(Request::List, |_| false).await.ok()? else {
            return None;
        };

        is_live |= listed.iter().any(|(_, transaction)| {
            let indexes = transaction.partitions.get(partition.topic());
            transaction.producer_id == producer_id
                && indexes.is_some_and(|indexes| indexes.contains(&partition.index()))
        });
    }
    Some(is_live)
}

async fn is_live_at(
    broker: &Broker,
    node: NodeId,
    led: Led,
    partition: &Partition,
    producer_id: ProducerId,
) -> Option<bool> {
    let list = ListTransactionsRequest { producer_id_filters: vec![producer_id.get()], ..Default::default() };
    let listed = forward_to_node(broker, node, &list, 0, TIMEOUT).await.ok()?;
    if listed.error_code != 0 {
        return None;
    }
    // A node leaves out the partitions that it no longer leads, without an error.
    confirm_epochs(broker, node, led).await?;

    let transactional_ids =
        listed.transaction_states.into_iter().map(|state| state.transactional_id).collect();
    let describe = DescribeTransactionsRequest { transactional_ids };
    let described = forward_to_node(broker, node, &describe, 0, TIMEOUT).await.ok()?.transaction_states;
    if described.iter().any(|state| state.error_code != 0) {
        return None;
    }

    let mut topics = described.iter().flat_map(|state| &state.topics);
    Some(
        topics.any(|topic| {
            *topic.topic == **partition.topic() && topic.partitions.contains(&partition.index())
        }),
    )
}

/// Succeeds if the node still leads these partitions in these epochs.
async fn confirm_epochs(broker: &Broker, node: NodeId, led: Led) -> Option<()> {
    let partitions = led.into_iter().map(|LedPartition { index, leader_epoch }| OffsetForLeaderPartition {
        partition: index,
        current_leader_epoch: leader_epoch.get(),
        leader_epoch: leader_epoch.get(),
    });
    let topic =
        OffsetForLeaderTopic { topic: Str::from_static(TRANSACTION_STATE), partitions: partitions.collect() };
    let request = OffsetForLeaderEpochRequest { replica_id: -1, topics: vec![topic] };
    let response = forward_to_node(broker, node, &request, 4, TIMEOUT).await.ok()?;

    let mut results = response.topics.iter().flat_map(|topic| &topic.partitions);
    results.all(|result| result.error_code == 0).then_some(())
}
