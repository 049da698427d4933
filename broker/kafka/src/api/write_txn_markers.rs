//! WriteTxnMarkers (27), versions 1 to 2: ends transactions in partitions that this broker leads.
//!
//! WriteTxnMarkers v2 adds the transaction version, which says whether the marker has a higher producer epoch than the
//! transaction's batches (KIP-1228).
//!
//! Sent by transaction coordinators, and by `kafka-transactions abort` for a hanging transaction.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_protocol::{
    ErrorCode,
    messages::write_txn_markers::{
        WritableTxnMarker, WritableTxnMarkerPartitionResult, WritableTxnMarkerResult,
        WritableTxnMarkerTopicResult, WriteTxnMarkersRequest, WriteTxnMarkersResponse,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::transactions::{self, End, Targets},
};
use consumer_groups::Producer;
use log_store::{LeaderEpoch, Marker};

use super::error_response::ErrorResponse;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: WriteTxnMarkersRequest,
) -> WriteTxnMarkersResponse {
    match transactions::write_markers(broker, context, request.markers.iter().map(decode)).await {
        Ok(results) => {
            let markers =
                request.markers.into_iter().zip(results).map(|(marker, written)| encode(marker, written));
            WriteTxnMarkersResponse { markers: markers.collect() }
        }
        Err(code) => request.error_response(code.number()),
    }
}

fn decode(marker: &WritableTxnMarker) -> (End, Targets) {
    let end = End {
        producer: Producer::from_wire(marker.producer_id, marker.producer_epoch),
        marker: Marker { commits: marker.transaction_result, coordinator_epoch: marker.coordinator_epoch },
        bumped: marker.transaction_version >= 2,
        number: marker.decision_number,
        is_first_attempt: marker.is_first_attempt,
    };

    let mut partitions = Targets::new();
    for topic in &marker.topics {
        let epochs = topic
            .leader_epochs
            .iter()
            .copied()
            .map(LeaderEpoch::new)
            .chain(std::iter::repeat(LeaderEpoch::NONE));
        let targets = topic.partition_indexes.iter().copied().zip(epochs);
        partitions.entry(Arc::from(&*topic.name)).or_default().extend(targets);
    }
    (end, partitions)
}

fn encode(marker: WritableTxnMarker, written: Vec<(Arc<str>, i32, ErrorCode)>) -> WritableTxnMarkerResult {
    let codes: BTreeMap<_, _> =
        written.into_iter().map(|(topic, index, code)| ((topic, index), code)).collect();

    let topics = marker.topics.into_iter().map(|topic| {
        let name: Arc<str> = Arc::from(&*topic.name);
        let partitions = topic.partition_indexes.iter().map(|&partition_index| {
            let code = codes.get(&(Arc::clone(&name), partition_index)).copied();
            let error_code = code.unwrap_or(ErrorCode::UnknownServerError).number();
            WritableTxnMarkerPartitionResult { partition_index, error_code }
        });
        WritableTxnMarkerTopicResult { partitions: partitions.collect(), name: topic.name }
    });
    WritableTxnMarkerResult { producer_id: marker.producer_id, topics: topics.collect() }
}
