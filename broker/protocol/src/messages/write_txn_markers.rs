//! WriteTxnMarkers (27) ends transactions in their partitions: KIP-98, KIP-1228 the transaction's version v2.
//! The tagged fields are Alluvium's own, for `transactions::fence`.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request that writes markers.
    WriteTxnMarkersRequest {
        markers: Vec<WritableTxnMarker> = ..;
    }
}

impl Request for WriteTxnMarkersRequest {
    const KEY: i16 = 27;
    const FLEXIBLE: i16 = 1;
    type Response = WriteTxnMarkersResponse;
}

message! {
    /// One transaction.
    WritableTxnMarker {
        producer_id: i64 = ..;
        producer_epoch: i16 = ..;
        transaction_result: bool = ..;
        topics: Vec<WritableTxnMarkerTopic> = ..;
        coordinator_epoch: i32 = ..;
        transaction_version: i8 = 2..;
        decision_number: i64 = 2.., tag 10000;
        is_first_attempt: bool = 2.., tag 10001;
    }
}

message! {
    /// One topic.
    WritableTxnMarkerTopic {
        name: Str = ..;
        partition_indexes: Vec<i32> = ..;
        leader_epochs: Vec<i32> = 2.., tag 10000;
    }
}

message! {
    /// The answer.
    WriteTxnMarkersResponse {
        markers: Vec<WritableTxnMarkerResult> = ..;
    }
}

message! {
    /// One transaction.
    WritableTxnMarkerResult {
        producer_id: i64 = ..;
        topics: Vec<WritableTxnMarkerTopicResult> = ..;
    }
}

message! {
    /// One topic.
    WritableTxnMarkerTopicResult {
        name: Str = ..;
        partitions: Vec<WritableTxnMarkerPartitionResult> = ..;
    }
}

message! {
    /// One partition.
    WritableTxnMarkerPartitionResult {
        partition_index: i32 = ..;
        error_code: i16 = ..;
    }
}
