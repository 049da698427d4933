//! The ACL operations that each kind of request requires.

use std::time::Duration;

use alluvium_protocol::{
    ErrorCode,
    messages::{delete_topics::DeleteTopicState, fetch::FetchRequest},
};
use replication::access::{
    Quota,
    acl::{
        Operation::{self, *},
        ResourceType::{Group, Topic},
    },
};
use uuid::Uuid;

use super::{Asker, CLUSTER, Resource};
use crate::{
    access::quotas::{Account, throttle_time_ms},
    error::HasErrorCode,
    groups::settings::{COPIES_RECORDS, DEAD_LETTERS, GroupSettings},
    topics::MOST_PARTITIONS,
};

impl Asker<'_> {
    /// Produce, for each topic.
    pub fn writes(&self, topic: &str) -> Result<(), ErrorCode> {
        self.needs(Write, (Topic, topic))
    }

    /// Fetch, for each topic. A client that says it is a replica needs what a broker would.
    pub fn reads(&self, request: &FetchRequest, topic: &str) -> Result<(), ErrorCode> {
        match request.replica_id >= 0 || request.replica_state.replica_id >= 0 {
            true => self.needs(ClusterAction, CLUSTER).map_err(|_| Topic.code()),
            false => self.needs(Read, (Topic, topic)),
        }
    }

    /// Metadata and DescribeTopicPartitions, for a topic that the client names.
    pub fn describes(&self, topic: &str) -> Result<(), ErrorCode> {
        self.needs(Describe, (Topic, topic))
    }

    /// Whether a list of all topics has this one.
    pub fn sees(&self, topic: &str) -> bool {
        self.may(Describe, (Topic, topic))
    }

    /// CreateTopics, and Metadata for a topic that it would create.
    pub fn creates(&self, topic: &str) -> Result<(), ErrorCode> {
        self.needs_or(Create, (Topic, topic), Create)
    }

    /// DeleteTopics. An unknown id is refused here, because the broker that decides may know it and have no authorizer.
    pub fn deletes(&self, topic: &DeleteTopicState) -> Result<(), ErrorCode> {
        let image = self.broker.node.metadata();
        let name = match (&topic.name, image.topics_by_id.get(&topic.topic_id)) {
            (Some(name), _) => name.as_str(),
            (None, Some(info)) => &info.name,
            (None, None) if self.is_checked() && !topic.topic_id.is_nil() => {
                return Err(ErrorCode::UnknownTopicId);
            }
            (None, None) => return Ok(()),
        };
        self.needs_or(Describe, (Topic, name), Delete)?;
        match (self.needs_or(Delete, (Topic, name), Delete), self.partitions_of(name)) {
            (Err(_), None) => Err(ErrorCode::UnknownTopicOrPartition),
            (allowed, partitions) => allowed.and_then(|()| self.mutates(partitions, 5)),
        }
    }

    pub fn partitions_of(&self, topic: &str) -> Option<i64> {
        self.broker.node.metadata().topics.get(topic).map(|topic| topic.partitions.len() as i64)
    }

    /// Counts partitions that are created or deleted. From the version `refused_from` on, a client in debt gets error 89 instead.
    pub fn mutates(&self, partitions: Option<i64>, refused_from: i16) -> Result<(), ErrorCode> {
        if let Some(partitions @ 1..=MOST_PARTITIONS) = partitions
            && let Some(account) = Account::of(self.broker, self.context, Quota::Mutation)
        {
            if self.context.version >= refused_from && account.take(0.0) > Duration::ZERO {
                return Err(ErrorCode::ThrottlingQuotaExceeded);
            }
            account.take(partitions as f64);
        }
        Ok(())
    }

    /// The `throttle_time_ms` that such partitions cause.
    pub fn mutation_debt(&self) -> i32 {
        Account::of(self.broker, self.context, Quota::Mutation).map_or(0, |it| throttle_time_ms(it.take(0.0)))
    }

    /// Reading as a member of a group.
    pub fn joins(&self, group: &str) -> Result<(), ErrorCode> {
        self.needs(Read, (Group, group))
    }

    /// Taking and acknowledging the records of a topic.
    pub fn shares(&self, topic: Uuid) -> Result<(), ErrorCode> {
        let topic = self.broker.partitions.topic_by_id(topic).ok_or(ErrorCode::UnknownTopicId)?;
        self.needs(Read, (Topic, &topic.info.name))
    }

    /// Checks a change of settings. Brokers write dead letters, so whoever directs a group's has to be allowed to move the same records.
    pub fn alters<'a>(
        &self,
        resource: Resource<'_>,
        changes: impl Iterator<Item = (&'a str, Option<&'a str>)>,
    ) -> Result<(), ErrorCode> {
        self.needs(AlterConfigs, resource)?;
        let image = self.broker.node.metadata();
        let now = GroupSettings::of(&self.broker.config, &image, resource.1);
        for (name, value) in changes.filter(|_| resource.0 == Group) {
            let value = value.unwrap_or_default().trim();
            if name == DEAD_LETTERS && !value.is_empty() && value != now.text(name) {
                self.needs(Operation::Read, resource)?;
                self.needs(Operation::Write, (Topic, value))?;
            }
            if name == COPIES_RECORDS && now.text(name) == "false" && !value.eq_ignore_ascii_case("false") {
                self.needs(Operation::Read, resource)?;
            }
        }
        Ok(())
    }

    /// A broker without an authorizer takes no requests about ACLs: its clients would believe that they count.
    pub fn manages_acls(&self, operation: Operation) -> Result<(), ErrorCode> {
        match self.is_checked() || self.context.is_passed_on {
            true => self.needs(operation, CLUSTER),
            false => Err(ErrorCode::SecurityDisabled),
        }
    }
}
