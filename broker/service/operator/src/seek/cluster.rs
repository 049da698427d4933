//! Gives a seek its view of the cluster, with the permissions of the caller.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use alluvium_api::pauses::Uncommitted;
use alluvium_formats::{time::Rfc3339, topic_partition::TopicPartition};
use alluvium_protocol::ErrorCode;
use alluvium_seek::{Cluster, Offsets, Passed, PauseControl, PauseStatus, Refusal};
use alluvium_service_core::{
    caller::Caller,
    error::ServiceError,
    groups::api::{pauses, routed, seek},
    read::api::{Cursor, locate},
    topics::api::find,
};
use alluvium_service_queues::queues::api::routed as queues;
use consumer_groups::pause::{Pause, Pauses, Scope};
use tokio::time::Instant;

/// How long a seek may read one partition.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const RECORDS_PER_READ: u64 = 1000;

#[derive(Clone)]
pub(super) struct LocalCluster {
    pub(super) caller: Caller,
    pub(super) group: String,
    pub(super) is_queue: bool,
    pub(super) uncommitted: Option<Uncommitted>,
}

impl LocalCluster {
    /// Resolves an offset expression in each of the partitions.
    async fn locate(&self, partitions: &[TopicPartition], expression: &str) -> Result<Offsets, ServiceError> {
        let mut topics: BTreeMap<String, Vec<i32>> = BTreeMap::new();
        for partition in partitions {
            topics.entry(partition.topic.to_string()).or_default().push(partition.partition);
        }

        let mut offsets = Offsets::new();
        for (name, indexes) in topics {
            let topic = find(&self.caller, &name, /* auto_create */ false).await?;
            let only = if indexes.len() == 1 { Some(indexes[0]) } else { None };
            let found = locate(&self.caller, &topic, only, expression).await?;
            for index in indexes {
                let Some(&offset) = found.get(&index) else {
                    let reason = format!("topic '{name}' has no partition {index}");
                    return Err(ServiceError::new(ErrorCode::UnknownTopicOrPartition, reason));
                };
                offsets.insert(partition_of(&name, index), offset);
            }
        }
        Ok(offsets)
    }
}

pub(super) fn partition_of(topic: &str, partition: i32) -> TopicPartition {
    TopicPartition { topic: topic.into(), partition }
}

impl Cluster for LocalCluster {
    type Error = ServiceError;
    type Receipt = ();

    async fn committed(&self) -> Result<Offsets, ServiceError> {
        let mut offsets = Offsets::new();
        if self.is_queue {
            for topic in queues::share_offsets(&self.caller, &self.group).await? {
                for stored in topic.partitions.iter().filter(|stored| stored.start_offset >= 0) {
                    offsets.insert(partition_of(&topic.name, stored.partition), stored.start_offset);
                }
            }
        } else {
            for (topic, commits) in routed::committed(&self.caller, &self.group).await? {
                offsets.extend(
                    commits.into_iter().map(|(index, (offset, _))| (partition_of(&topic, index), offset)),
                );
            }
        }
        Ok(offsets)
    }

    async fn logs(
        &self,
        partitions: &[TopicPartition],
    ) -> Result<BTreeMap<TopicPartition, Range<i64>>, ServiceError> {
        let starts = self.locate(partitions, "start").await?;
        let ends = self.locate(partitions, "end").await?;

        let mut logs = BTreeMap::new();
        for (partition, start) in starts {
            let end = ends[&partition].max(start);
            logs.insert(partition, start..end);
        }
        Ok(logs)
    }

    async fn offsets_at(&self, partitions: &[TopicPartition], time_ms: i64) -> Result<Offsets, ServiceError> {
        self.locate(partitions, &format!("@{}", Rfc3339(time_ms))).await
    }

    async fn read(
        &self,
        partition: &TopicPartition,
        from: i64,
        passed: &mut Passed,
    ) -> Result<i64, ServiceError> {
        let caller = &self.caller;
        let topic = find(caller, &partition.topic, /* auto_create */ false).await?;
        let reads_committed = true;
        let mut cursor =
            Cursor::open(caller, topic, Some(partition.partition), &from.to_string(), reads_committed)
                .await?;

        let deadline = Instant::now() + READ_TIMEOUT;
        let mut position = from;
        while passed.wants_more(position) {
            if Instant::now() >= deadline {
                let reason =
                    format!("counting that many records of {partition} takes too long: name the offset");
                return Err(ServiceError::invalid(reason));
            }

            let limit = passed.missing().min(RECORDS_PER_READ) as usize;
            passed.extend(&cursor.next(caller, limit, Duration::ZERO).await?);

            let reached = cursor.positions.get(&partition.partition).copied().unwrap_or(position);
            if reached == position {
                break;
            }
            position = reached;
        }
        Ok(position)
    }

    async fn partition_count(&self, topic: &str) -> Result<usize, ServiceError> {
        Ok(find(&self.caller, topic, /* auto_create */ false).await?.partition_count())
    }

    async fn commit(&self, offsets: &Offsets) -> Result<(), ServiceError> {
        let mut topics = seek::Offsets::new();
        for (partition, offset) in offsets {
            topics.entry(partition.topic.to_string()).or_default().insert(partition.partition, *offset);
        }
        if !self.is_queue {
            return seek::commit(&self.caller, &self.group, &topics).await;
        }

        match topics.pop_first() {
            Some((topic, starts)) if topics.is_empty() => {
                queues::alter_share_offsets(&self.caller, &self.group, &topic, &starts).await
            }
            _ => Err(ServiceError::invalid("the seek of a queue covers one topic at a time")),
        }
    }

    fn error(&self, refusal: Refusal) -> ServiceError {
        let message = refusal.message(&self.group);
        match refusal {
            Refusal::HasMembers { members } => {
                let live = if self.is_queue { "" } else { "seek with \"live\": true, or " };
                let reason = format!("{message}; {live}{:.2000}", Refusal::members_to_stop(&members));
                ServiceError::new(ErrorCode::NonEmptyGroup, reason)
            }
            Refusal::CannotBePaused { .. } | Refusal::PauseEnded { .. } | Refusal::NotReleased { .. } => {
                ServiceError::new(ErrorCode::NonEmptyGroup, format!("{message:.2000}"))
            }
            Refusal::OtherRecord { .. } => ServiceError::invalid(format!("{message}: preview again")),
            Refusal::NothingCommitted
            | Refusal::NoSuchOffset { .. }
            | Refusal::FutureTime { .. }
            | Refusal::OpenTransaction { .. }
            | Refusal::NothingToCountFrom { .. }
            | Refusal::PausedLonger { .. } => ServiceError::invalid(message),
        }
    }

    fn will_retry(&self, error: &ServiceError) -> bool {
        let code = error.error;
        code == ErrorCode::RebalanceInProgress
            || (code.is_retriable() && code != ErrorCode::UnknownTopicOrPartition)
    }
}

impl PauseControl for LocalCluster {
    type Error = ServiceError;

    async fn status(&self) -> Result<PauseStatus, ServiceError> {
        let pauses::PauseStatus { pauses: active, release } =
            pauses::status(&self.caller, &self.group).await?;

        let mut waiting_for = Vec::new();
        for holder in &release.waiting_for {
            waiting_for.push(format!(
                "{} at {}",
                holder.client_id,
                holder.client_host.trim_start_matches('/')
            ));
        }
        Ok(PauseStatus {
            pauses: active,
            is_released: release.is_complete,
            waiting_for,
            without_effect: release
                .unsupported
                .map(|protocol| pauses::cannot_be_paused(&self.group, &protocol).reason),
            now_ms: self.caller.broker.clock.now_ms(),
        })
    }

    async fn pause(&self, scopes: &[Scope], until_ms: Option<i64>) -> Result<(), ServiceError> {
        let uncommitted = self.uncommitted.map(|place| match place {
            Uncommitted::Start => pauses::Uncommitted::Start,
            Uncommitted::End => pauses::Uncommitted::End,
        });
        pauses::pause(&self.caller, &self.group, scopes.to_vec(), until_ms, uncommitted).await?;
        Ok(())
    }

    async fn end(&self, scopes: &[Scope], until_ms: Option<i64>) -> Result<(), ServiceError> {
        let entries =
            Pauses::new(scopes.iter().map(|scope| Pause { scope: scope.clone(), until_ms }).collect());
        pauses::end(&self.caller, &self.group, &entries).await
    }

    /// The client asks for the group's pauses while it waits.
    fn note_wait(&self, _: &str) {}
}
