//! WriteTxnMarkers (27) writes commit or abort markers to partitions (KIP-98). v2 adds the transaction version
//! (KIP-1228). The tagged fields are Alluvium extensions, used to fence stale markers.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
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
    WritableTxnMarkerTopic {
        name: Str = ..;
        partition_indexes: Vec<i32> = ..;
        leader_epochs: Vec<i32> = 2.., tag 10000;
    }
}

message! {
    WriteTxnMarkersResponse {
        markers: Vec<WritableTxnMarkerResult> = ..;
    }
}

message! {
    WritableTxnMarkerResult {
        producer_id: i64 = ..;
        topics: Vec<WritableTxnMarkerTopicResult> = ..;
    }
}

message! {
    WritableTxnMarkerTopicResult {
        name: Str = ..;
        partitions: Vec<WritableTxnMarkerPartitionResult> = ..;
    }
}

message! {
    WritableTxnMarkerPartitionResult {
        partition_index: i32 = ..;
        error_code: i16 = ..;
    }
}
