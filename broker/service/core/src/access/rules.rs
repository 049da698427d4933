//! The ACL operations that each kind of request requires.

use alluvium_protocol::ErrorCode;
use replication::metadata::access::{
    Quota,
    acl::{
        Operation::{self, *},
        ResourceType::{Group, Topic},
    },
};
use uuid::Uuid;

use super::{
    AccessCheck, CLUSTER,
    quotas::{TokenBucket, throttle_time_ms},
};

impl AccessCheck<'_> {
    /// Requires WRITE on the topic.
    pub fn writes(&self, topic: &str) -> Result<(), ErrorCode> {
        self.require(Write, (Topic, topic))
    }

    /// Requires READ on the topic.
    pub fn reads(&self, topic: &str) -> Result<(), ErrorCode> {
        self.require(Read, (Topic, topic))
    }

    /// Requires DESCRIBE on a topic that the client explicitly requested.
    pub fn describes(&self, topic: &str) -> Result<(), ErrorCode> {
        self.require(Describe, (Topic, topic))
    }

    /// Whether the client may see this topic in listings. The check is not audited.
    pub fn may_describe_topic(&self, topic: &str) -> bool {
        self.is_allowed(Describe, (Topic, topic))
    }

    /// Requires CREATE on the topic or the cluster, for CreateTopics and auto-creation.
    pub fn creates(&self, topic: &str) -> Result<(), ErrorCode> {
        self.require_or_cluster(Create, (Topic, topic), Create)
    }

    pub(crate) fn partitions_of(&self, topic: &str) -> Option<i64> {
        self.broker.node.metadata().topics.get(topic).map(|topic| topic.partitions.len() as i64)
    }

    /// The client's current throttle time under the mutation quota, in milliseconds.
    pub(crate) fn mutation_throttle_ms(&self) -> i32 {
        TokenBucket::of(self.broker, self.context, Quota::Mutation)
            .map_or(0, |bucket| throttle_time_ms(bucket.take(0.0)))
    }

    /// Requires READ on the group.
    pub fn require_group_read(&self, group: &str) -> Result<(), ErrorCode> {
        self.require(Read, (Group, group))
    }

    /// Requires READ on the topic with this ID, as queues, cursors and searches do. Fails if there is no such topic.
    pub fn shares(&self, topic: Uuid) -> Result<(), ErrorCode> {
        let topic = self.broker.partitions.topic_by_id(topic).ok_or(ErrorCode::UnknownTopicId)?;
        self.require(Read, (Topic, &topic.info.name))
    }

    /// Authorizes an ACL request. Without an authorizer it fails with SECURITY_DISABLED, so that clients do not assume
    /// that ACLs are enforced.
    pub fn manages_acls(&self, operation: Operation) -> Result<(), ErrorCode> {
        if self.is_checked() || self.context.is_forwarded {
            self.require(operation, CLUSTER)
        } else {
            Err(ErrorCode::SecurityDisabled)
        }
    }
}
