//! Authorization rules for the consumer group and offset APIs.

use std::collections::HashSet;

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
            OffsetFetchResponsePartitions, OffsetFetchResponseTopic,
        },
        sync_group::{SyncGroupRequest, SyncGroupResponse},
    },
};
use alluvium_service::{access::AccessCheck, error::HasErrorCode};
use replication::access::acl::{
    Operation::{Delete, Describe, Read},
    ResourceType::{Group, Topic, TransactionalId},
};

use super::{CLUSTER, Guarded, Screened, response_unchanged, screen_items};
use crate::api::find_coordinator::{GROUP, TRANSACTION};

impl Guarded for FindCoordinatorRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        let kind = match self.key_type {
            GROUP => Group,
            TRANSACTION => TransactionalId,
            // The handler rejects unknown key types.
            _ => return response_unchanged::<Self>(),
        };
        if access.context.version < 4 {
            access.needs(Describe, (kind, &self.key))?;
        }
        screen_items(self, (|it| &mut it.coordinator_keys, |it| &mut it.coordinators), |it| {
            access.needs(Describe, (kind, it))
        })
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let coordinators = each!(it in self.coordinator_keys => Coordinator {
            key: it.clone(), node_id: -1, port: -1, error_code
        });
        answer!(FindCoordinatorResponse { coordinators, node_id: -1, port: -1, error_code })
    }
}

impl Guarded for JoinGroupRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.needs(Read, (Group, &self.group_id))?;
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        answer!(JoinGroupResponse { error_code })
    }
}

impl Guarded for SyncGroupRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.needs(Read, (Group, &self.group_id))?;
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        answer!(SyncGroupResponse { error_code })
    }
}

impl Guarded for HeartbeatRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.needs(Read, (Group, &self.group_id))?;
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        answer!(HeartbeatResponse { error_code })
    }
}

impl Guarded for LeaveGroupRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.needs(Read, (Group, &self.group_id))?;
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        answer!(LeaveGroupResponse { error_code })
    }
}

impl Guarded for OffsetCommitRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.needs(Read, (Group, &self.group_id))?;
        screen_items(self, (|it| &mut it.topics, |it| &mut it.topics), |it| {
            access.needs(Read, (Topic, &it.name))
        })
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => OffsetCommitResponseTopic {
            name: topic.name.clone(),
            partitions: each!(it in topic.partitions => OffsetCommitResponsePartition {
                partition_index: it.partition_index, error_code
            })
        });
        answer!(OffsetCommitResponse { topics })
    }
}

impl Guarded for OffsetDeleteRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.needs(Delete, (Group, &self.group_id))?;
        let add_errors = screen_items(self, (|it| &mut it.topics, |it| &mut it.topics), |it| {
            access.needs(Read, (Topic, &it.name))
        })?;
        Ok(Box::new(|response| {
            if response.error_code == 0 {
                add_errors(response);
            }
        }))
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => OffsetDeleteResponseTopic {
            name: topic.name.clone(),
            partitions: each!(it in topic.partitions => OffsetDeleteResponsePartition {
                partition_index: it.partition_index, error_code
            })
        });
        answer!(OffsetDeleteResponse { topics, error_code })
    }
}

impl Guarded for OffsetFetchRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        if access.context.version < 8 {
            access.needs(Describe, (Group, &self.group_id))?;
        }
        let add_errors = screen_items(self, (|it| &mut it.groups, |it| &mut it.groups), |it| {
            access.needs(Describe, (Group, &it.group_id))
        })?;
        // An unauthorized topic gets an error if it was requested by name, and is omitted if all topics were requested.
        let wants_all = self.topics.is_none();
        let want_all: HashSet<Str> =
            self.groups.iter().filter(|it| it.topics.is_none()).map(|it| it.group_id.clone()).collect();
        let (error_code, committed_offset) = (Topic.code().number(), -1);
        Ok(Box::new(move |response| {
            response.topics.retain(|topic| !wants_all || access.sees(&topic.name));
            for topic in response.topics.iter_mut().filter(|topic| access.describes(&topic.name).is_err()) {
                topic.partitions = each!(it in topic.partitions => OffsetFetchResponsePartition {
                    partition_index: it.partition_index, error_code, committed_offset,
                    metadata: Some(Str::default())
                });
            }
            for group in &mut response.groups {
                group.topics.retain(|topic| !want_all.contains(&group.group_id) || access.sees(&topic.name));
                for topic in group.topics.iter_mut().filter(|topic| access.describes(&topic.name).is_err()) {
                    topic.partitions = each!(it in topic.partitions => OffsetFetchResponsePartitions {
                        partition_index: it.partition_index, error_code, committed_offset,
                        metadata: Some(Str::default())
                    });
                }
            }
            add_errors(response);
        }))
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let groups = each!(it in self.groups => OffsetFetchResponseGroup {
            group_id: it.group_id.clone(), error_code
        });
        let topics = each!(topic in self.topics.as_deref().unwrap_or_default() => OffsetFetchResponseTopic {
            name: topic.name.clone(),
            partitions: each!(it in topic.partition_indexes => OffsetFetchResponsePartition {
                partition_index: *it, error_code, committed_offset: -1, metadata: Some(Str::default())
            })
        });
        answer!(OffsetFetchResponse { topics, groups, error_code })
    }
}

impl Guarded for DescribeGroupsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        let add_errors = screen_items(self, (|it| &mut it.groups, |it| &mut it.groups), |it| {
            access.needs(Describe, (Group, it))
        })?;
        Ok(Box::new(|response| {
            for group in &mut response.groups {
                access.narrow(&mut group.authorized_operations, (Group, &group.group_id));
            }
            add_errors(response);
        }))
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let groups = each!(it in self.groups => DescribedGroup {
            group_id: it.clone(), error_code
        });
        answer!(DescribeGroupsResponse { groups })
    }
}

impl Guarded for ListGroupsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        let sees_all = access.may(Describe, CLUSTER);
        Ok(Box::new(move |response| {
            response.groups.retain(|it| sees_all || access.may(Describe, (Group, &it.group_id)));
        }))
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        answer!(ListGroupsResponse { error_code })
    }
}

impl Guarded for DeleteGroupsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        screen_items(self, (|it| &mut it.groups_names, |it| &mut it.results), |it| {
            access.needs(Delete, (Group, it))
        })
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let results = each!(it in self.groups_names => DeletableGroupResult {
            group_id: it.clone(), error_code
        });
        answer!(DeleteGroupsResponse { results })
    }
}
