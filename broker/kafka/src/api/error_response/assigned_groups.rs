//! Error responses of the consumer group and share group APIs.

use alluvium_protocol::messages::{
    alter_share_group_offsets::{
        AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, ResponsePartition as AlteredPartition,
        ResponseTopic as AlteredTopic,
    },
    consumer_group_describe::{
        ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedGroup as ConsumerGroup,
    },
    consumer_group_heartbeat::{ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse},
    delete_share_group_offsets::{
        DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse, ResponseTopic as DeletedTopic,
    },
    describe_share_group_offsets::{
        DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse, ResponseGroup,
    },
    share_acknowledge::{ShareAcknowledgeRequest, ShareAcknowledgeResponse},
    share_fetch::{ShareFetchRequest, ShareFetchResponse},
    share_group_describe::{
        DescribedGroup as ShareGroup, ShareGroupDescribeRequest, ShareGroupDescribeResponse,
    },
    share_group_heartbeat::ShareGroupHeartbeatRequest,
};

use super::ErrorResponse;

macro_rules! heartbeats {
    ($($request:ident),*) => {$(
        impl ErrorResponse for $request {
            fn error_response(&self, error_code: i16) -> Self::Response {
                response!(ConsumerGroupHeartbeatResponse { error_code })
            }
        }
    )*};
}
heartbeats!(ConsumerGroupHeartbeatRequest, ShareGroupHeartbeatRequest);

macro_rules! fetches {
    ($($request:ident => $response:ident),*) => {$(
        impl ErrorResponse for $request {
            fn error_response(&self, error_code: i16) -> Self::Response {
                response!($response { error_code })
            }
        }
    )*};
}
fetches!(ShareFetchRequest => ShareFetchResponse, ShareAcknowledgeRequest => ShareAcknowledgeResponse);

macro_rules! description {
    ($request:ident, $response:ident, $group:ident) => {
        impl ErrorResponse for $request {
            fn error_response(&self, error_code: i16) -> Self::Response {
                let groups = each!(id in self.group_ids => $group { group_id: id.clone(), error_code });
                response!($response { groups })
            }
        }
    };
}
description!(ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, ConsumerGroup);
description!(ShareGroupDescribeRequest, ShareGroupDescribeResponse, ShareGroup);

impl ErrorResponse for DescribeShareGroupOffsetsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let groups =
            each!(group in self.groups => ResponseGroup { group_id: group.group_id.clone(), error_code });
        response!(DescribeShareGroupOffsetsResponse { groups })
    }
}

impl ErrorResponse for AlterShareGroupOffsetsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let responses = each!(topic in self.topics => AlteredTopic {
            topic_name: topic.topic_name.clone(),
            partitions: each!(partition in topic.partitions => AlteredPartition {
                partition_index: partition.partition_index, error_code
            })
        });
        response!(AlterShareGroupOffsetsResponse { error_code, responses })
    }
}

impl ErrorResponse for DeleteShareGroupOffsetsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let responses =
            each!(topic in self.topics => DeletedTopic { topic_name: topic.topic_name.clone(), error_code });
        response!(DeleteShareGroupOffsetsResponse { error_code, responses })
    }
}
