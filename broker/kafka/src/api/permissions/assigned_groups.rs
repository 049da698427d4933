//! Authorization rules for KIP-848 consumer groups and share groups.

use std::collections::HashSet;

use alluvium_protocol::{
    ErrorCode,
    messages::{
        alter_share_group_offsets::{
            AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse,
            ResponsePartition as AlteredPartition, ResponseTopic as AlteredTopic,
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
            ResponsePartition,
        },
        share_acknowledge::{ShareAcknowledgeRequest, ShareAcknowledgeResponse},
        share_fetch::{ShareFetchRequest, ShareFetchResponse},
        share_group_describe::{
            DescribedGroup as ShareGroup, ShareGroupDescribeRequest, ShareGroupDescribeResponse,
        },
        share_group_heartbeat::ShareGroupHeartbeatRequest,
    },
};
use alluvium_service::access::AccessCheck;
use replication::access::acl::{
    Operation::{Delete, Describe, Read},
    ResourceType::{Group, Topic},
};
use uuid::Uuid;

use super::{Guarded, Screened, response_unchanged, screen_items};

macro_rules! heartbeats {
    ($($request:ident),*) => {$(
        impl Guarded for $request {
            fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
                access.joins(&self.group_id)?;
                self.subscribed_topic_names.iter().flatten().try_for_each(|name| access.describes(name))?;
                response_unchanged::<Self>()
            }

            fn refusal(&self, error_code: i16) -> Self::Response {
                answer!(ConsumerGroupHeartbeatResponse { error_code })
            }
        }
    )*};
}
heartbeats!(ConsumerGroupHeartbeatRequest, ShareGroupHeartbeatRequest);

macro_rules! fetches {
    ($($request:ident => $response:ident),*) => {$(
        impl Guarded for $request {
            fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
                access.joins(self.group_id.as_deref().unwrap_or_default())?;
                response_unchanged::<Self>()
            }

            fn refusal(&self, error_code: i16) -> Self::Response {
                answer!($response { error_code })
            }
        }
    )*};
}
fetches!(ShareFetchRequest => ShareFetchResponse, ShareAcknowledgeRequest => ShareAcknowledgeResponse);

/// Implements `Guarded` for a group describe API. The client needs DESCRIBE on the group and on every topic in the
/// listed assignment fields.
macro_rules! description {
    ($request:ident, $response:ident, $group:ident, $($assignment:ident),*) => {
        impl Guarded for $request {
            fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
                let add_errors = screen_items(self, (|it| &mut it.group_ids, |it| &mut it.groups), |it| {
                    access.needs(Describe, (Group, it))
                })?;
                Ok(Box::new(|response| {
                    for group in &mut response.groups {
                        access.narrow(&mut group.authorized_operations, (Group, &group.group_id));
                        let assignments = group.members.iter().flat_map(|it| [$(&it.$assignment),*]);
                        if !assignments.flat_map(|it| &it.topic_partitions).all(|it| access.sees(&it.topic_name)) {
                            let error_code = ErrorCode::TopicAuthorizationFailed.number();
                            *group = answer!($group { group_id: group.group_id.clone(), error_code });
                        }
                    }
                    add_errors(response);
                }))
            }

            fn refusal(&self, error_code: i16) -> Self::Response {
                answer!($response { groups: each!(it in self.group_ids => $group { group_id: it.clone(), error_code }) })
            }
        }
    };
}
description!(
    ConsumerGroupDescribeRequest,
    ConsumerGroupDescribeResponse,
    ConsumerGroup,
    assignment,
    target_assignment
);
description!(ShareGroupDescribeRequest, ShareGroupDescribeResponse, ShareGroup, assignment);

impl Guarded for DescribeShareGroupOffsetsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        let add_errors = screen_items(self, (|it| &mut it.groups, |it| &mut it.groups), |it| {
            access.needs(Describe, (Group, &it.group_id))
        })?;
        let whole: HashSet<_> =
            self.groups.iter().filter(|it| it.topics.is_none()).map(|it| it.group_id.clone()).collect();
        Ok(Box::new(move |response| {
            for group in &mut response.groups {
                group
                    .topics
                    .retain(|topic| !whole.contains(&group.group_id) || access.sees(&topic.topic_name));
                for topic in &mut group.topics {
                    let Err(code) = access.describes(&topic.topic_name) else { continue };
                    topic.topic_id = Uuid::nil();
                    topic.partitions = each!(it in topic.partitions => ResponsePartition {
                        partition_index: it.partition_index, start_offset: -1, error_code: code.number()
                    });
                }
            }
            add_errors(response);
        }))
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let groups = each!(it in self.groups => ResponseGroup { group_id: it.group_id.clone(), error_code });
        answer!(DescribeShareGroupOffsetsResponse { groups })
    }
}

impl Guarded for AlterShareGroupOffsetsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.joins(&self.group_id)?;
        screen_items(self, (|it| &mut it.topics, |it| &mut it.responses), |it| {
            access.needs(Read, (Topic, &it.topic_name))
        })
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let responses = each!(topic in self.topics => AlteredTopic {
            topic_name: topic.topic_name.clone(),
            partitions: each!(it in topic.partitions => AlteredPartition { partition_index: it.partition_index, error_code })
        });
        answer!(AlterShareGroupOffsetsResponse { error_code, responses })
    }
}

impl Guarded for DeleteShareGroupOffsetsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.needs(Delete, (Group, &self.group_id))?;
        screen_items(self, (|it| &mut it.topics, |it| &mut it.responses), |it| {
            access.needs(Read, (Topic, &it.topic_name))
        })
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let responses =
            each!(it in self.topics => DeletedTopic { topic_name: it.topic_name.clone(), error_code });
        answer!(DeleteShareGroupOffsetsResponse { error_code, responses })
    }
}
