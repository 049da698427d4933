//! Reads and commits a group's offsets for `mirror return`, in this cluster or at the mirror's source.
//!
//! The source may be as old as Kafka 2.8, so each request is limited to a range of versions that it has too.

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc};

use alluvium_client::{
    BACKOFF, Client, TopicPartition,
    connection::{ConnectionError, kafka_failure},
    failure::Failure,
};
use alluvium_protocol::{
    ErrorCode, Request, Str,
    messages::{
        alter_share_group_offsets::{AlterShareGroupOffsetsRequest, RequestPartition, RequestTopic},
        describe_groups::DescribeGroupsRequest,
        find_coordinator::FindCoordinatorRequest,
        metadata::OPERATIONS_NOT_ASKED,
        offset_commit::{OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch::{OffsetFetchRequest, OffsetFetchResponse},
    },
};
use tokio::time::{Instant, sleep};

use super::{RETRY_TIME, is_transient, topics::READ};

#[derive(Clone)]
pub(super) struct Offset {
    pub(super) offset: i64,
    pub(super) metadata: Str,
}

pub(super) type Offsets = BTreeMap<TopicPartition, Offset>;
/// For each topic, the partitions' indexes and offsets.
type OffsetsByTopic<'a> = BTreeMap<&'a str, Vec<(i32, &'a Offset)>>;

/// A group in one of the clusters.
#[derive(Clone, Copy)]
pub(super) struct Group<'a> {
    pub(super) client: &'a Client,
    /// "here" or "at the source".
    pub(super) place: &'static str,
    pub(super) id: &'a str,
    pub(super) is_share: bool,
}

impl Group<'_> {
    /// Fetches the committed offsets, or the start offsets of a share group.
    pub(super) async fn offsets(self) -> Result<Offsets, Failure> {
        let mut offsets = Offsets::new();
        if self.is_share {
            let with_counts = false;
            let found = match self.client.share_group_offsets(self.id, with_counts).await {
                Err(failure) if failure.error_code() == Some(ErrorCode::GroupIdNotFound) => BTreeMap::new(),
                found => found?,
            };
            for (partition, found) in found {
                offsets.insert(partition, Offset { offset: found.start_offset, metadata: Str::default() });
            }
        } else {
            let request =
                OffsetFetchRequest { group_id: Str::from(self.id), topics: None, ..Default::default() };
            let response = self.send(&request, 7..=7, OffsetFetchResponse::first_error).await?;
            for topic in response.topics {
                let name: Arc<str> = Arc::from(&*topic.name);
                for found in topic.partitions {
                    let partition =
                        TopicPartition { topic: Arc::clone(&name), partition: found.partition_index };
                    let metadata = found.metadata.unwrap_or_default();
                    offsets.insert(partition, Offset { offset: found.committed_offset, metadata });
                }
            }
        }

        offsets.retain(|_, found| found.offset >= 0);
        Ok(offsets)
    }

    /// Fails unless the user has READ on the group, which need not exist.
    pub(super) async fn check_permission(self) -> Result<(), Failure> {
        let request =
            DescribeGroupsRequest { groups: vec![Str::from(self.id)], include_authorized_operations: true };
        let response = self
            .send(&request, 3..=5, |response| {
                first_error(response.groups.iter().map(|group| group.error_code))
            })
            .await?;

        let operations =
            response.groups.first().map_or(OPERATIONS_NOT_ASKED, |group| group.authorized_operations);
        if operations != OPERATIONS_NOT_ASKED && operations & READ == 0 {
            return Err(self.failure(ErrorCode::GroupAuthorizationFailed.number()));
        }
        Ok(())
    }

    pub(super) async fn commit(self, offsets: &Offsets) -> Result<(), Failure> {
        let mut by_topic = OffsetsByTopic::new();
        for (partition, offset) in offsets {
            by_topic.entry(&partition.topic).or_default().push((partition.partition, offset));
        }

        if self.is_share {
            self.alter_start_offsets(by_topic).await
        } else {
            self.commit_offsets(by_topic).await
        }
    }

    async fn alter_start_offsets(self, by_topic: OffsetsByTopic<'_>) -> Result<(), Failure> {
        let mut request = AlterShareGroupOffsetsRequest { group_id: Str::from(self.id), topics: Vec::new() };
        for (name, offsets) in by_topic {
            let partitions = offsets.into_iter().map(|(partition_index, start)| RequestPartition {
                partition_index,
                start_offset: start.offset,
            });
            request
                .topics
                .push(RequestTopic { topic_name: Str::from(name), partitions: partitions.collect() });
        }

        let sent = self.send(&request, 0..=0, |response| {
            let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
            first_error(
                [response.error_code].into_iter().chain(partitions.map(|partition| partition.error_code)),
            )
        });
        sent.await.map(drop)
    }

    async fn commit_offsets(self, by_topic: OffsetsByTopic<'_>) -> Result<(), Failure> {
        let mut request = OffsetCommitRequest { group_id: Str::from(self.id), ..Default::default() };
        for (name, offsets) in by_topic {
            // This cluster's leader epochs mean nothing at the source.
            let partitions =
                offsets.into_iter().map(|(partition_index, committed)| OffsetCommitRequestPartition {
                    partition_index,
                    committed_offset: committed.offset,
                    committed_leader_epoch: -1,
                    committed_metadata: Some(committed.metadata.clone()),
                });
            let name = Str::from(name);
            request.topics.push(OffsetCommitRequestTopic {
                name,
                partitions: partitions.collect(),
                ..Default::default()
            });
        }

        let sent = self.send(&request, 2..=8, |response| {
            let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            first_error(partitions.map(|partition| partition.error_code))
        });
        sent.await.map(drop)
    }

    /// Sends a request to the coordinator, and retries transient errors. `code` finds the error code in a response.
    async fn send<R: Request>(
        self,
        request: &R,
        versions: RangeInclusive<i16>,
        code: impl Fn(&R::Response) -> i16,
    ) -> Result<R::Response, Failure> {
        let deadline = Instant::now() + RETRY_TIME;
        loop {
            let failure = match self.send_once(request, versions.clone()).await {
                Ok(response) if code(&response) == 0 => return Ok(response),
                Ok(response) => self.failure(code(&response)),
                Err(failure) => failure,
            };
            if !is_transient(&failure) || Instant::now() >= deadline {
                return Err(failure);
            }

            sleep(BACKOFF).await;
            // Refresh the list of brokers, because the coordinator may be one that has just come back. An error shows in
            // the next attempt.
            let _ = self.client.metadata(Some(&[])).await;
        }
    }

    async fn send_once<R: Request>(
        self,
        request: &R,
        versions: RangeInclusive<i16>,
    ) -> Result<R::Response, Failure> {
        let timeout = self.client.timeout();
        let find = FindCoordinatorRequest { key: Str::from(self.id), ..Default::default() };
        let any = self.client.any_broker().await?;
        let pending = any.submit_in(&find, 1..=3).map_err(ConnectionError::into_failure)?;
        let found = pending.within(timeout).await.map_err(ConnectionError::into_failure)?;
        if found.error_code != 0 {
            return Err(self.failure(found.error_code));
        }

        let coordinator = self.client.node(found.node_id).await?;
        let pending = coordinator.submit_in(request, versions).map_err(ConnectionError::into_failure)?;
        pending.within(timeout).await.map_err(ConnectionError::into_failure)
    }

    fn failure(self, code: i16) -> Failure {
        let failure = kafka_failure(code, self.id, &format!("group '{}' {}", self.id, self.place), None);
        if code == ErrorCode::GroupAuthorizationFailed.number() {
            return failure.hint("grant READ on the group, or add it to the mirror's groups.exclude");
        }
        failure
    }
}

fn first_error(mut codes: impl Iterator<Item = i16>) -> i16 {
    codes.find(|code| *code != 0).unwrap_or(0)
}
