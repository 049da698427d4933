//! Error responses of the classic group and offset APIs.

use alluvium_protocol::{
    Str,
    messages::{
        delete_groups::{DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse},
        describe_groups::{DescribeGroupsRequest, DescribeGroupsResponse, DescribedGroup},
        find_coordinator::{Coordinator, FindCoordinatorRequest, FindCoordinatorResponse},
        heartbeat::{HeartbeatRequest, HeartbeatResponse},
        join_group::{JoinGroupRequest, JoinGroupResponse},
        leave_group::{LeaveGroupRequest, LeaveGroupResponse},
        list_groups::{ListGroupsRequest, ListGroupsResponse},
        offset_commit::{
            OffsetCommitRequest, OffsetCommitResponse, OffsetCommitResponsePartition,
            OffsetCommitResponseTopic,
        },
        offset_delete::{
            OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition,
            OffsetDeleteResponseTopic,
        },
        offset_fetch::{
            OffsetFetchRequest, OffsetFetchResponse, OffsetFetchResponseGroup, OffsetFetchResponsePartition,
            OffsetFetchResponseTopic,
        },
        sync_group::{SyncGroupRequest, SyncGroupResponse},
    },
};

use super::ErrorResponse;

impl ErrorResponse for FindCoordinatorRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let coordinators = each!(key in self.coordinator_keys => Coordinator {
            key: key.clone(), node_id: -1, port: -1, error_code
        });
        response!(FindCoordinatorResponse { coordinators, node_id: -1, port: -1, error_code })
    }
}

impl ErrorResponse for JoinGroupRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        response!(JoinGroupResponse { error_code })
    }
}

impl ErrorResponse for SyncGroupRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        response!(SyncGroupResponse { error_code })
    }
}

impl ErrorResponse for HeartbeatRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        response!(HeartbeatResponse { error_code })
    }
}

impl ErrorResponse for LeaveGroupRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        response!(LeaveGroupResponse { error_code })
    }
}

impl ErrorResponse for OffsetCommitRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => OffsetCommitResponseTopic {
            name: topic.name.clone(),
            topic_id: topic.topic_id,
            partitions: each!(partition in topic.partitions => OffsetCommitResponsePartition {
                partition_index: partition.partition_index, error_code
            })
        });
        response!(OffsetCommitResponse { topics })
    }
}

impl ErrorResponse for OffsetDeleteRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => OffsetDeleteResponseTopic {
            name: topic.name.clone(),
            partitions: each!(partition in topic.partitions => OffsetDeleteResponsePartition {
                partition_index: partition.partition_index, error_code
            })
        });
        response!(OffsetDeleteResponse { topics, error_code })
    }
}

impl ErrorResponse for OffsetFetchRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let groups = each!(group in self.groups => OffsetFetchResponseGroup {
            group_id: group.group_id.clone(), error_code
        });
        let topics = each!(topic in self.topics.as_deref().unwrap_or_default() => OffsetFetchResponseTopic {
            name: topic.name.clone(),
            partitions: each!(index in topic.partition_indexes => OffsetFetchResponsePartition {
                partition_index: *index, error_code, committed_offset: -1, metadata: Some(Str::default())
            })
        });
        response!(OffsetFetchResponse { topics, groups, error_code })
    }
}

impl ErrorResponse for DescribeGroupsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let groups = each!(id in self.groups => DescribedGroup {
            group_id: id.clone(), error_code
        });
        response!(DescribeGroupsResponse { groups })
    }
}

impl ErrorResponse for ListGroupsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        response!(ListGroupsResponse { error_code })
    }
}

impl ErrorResponse for DeleteGroupsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let results = each!(id in self.groups_names => DeletableGroupResult {
            group_id: id.clone(), error_code
        });
        response!(DeleteGroupsResponse { results })
    }
}
