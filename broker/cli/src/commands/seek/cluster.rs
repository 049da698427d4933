//! Gives a seek its view of the cluster, through Kafka's protocol.

use std::{cell::RefCell, collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use alluvium_cli_terminal::notice::note;
use alluvium_client::{
    Client, TopicPartition,
    connection::{ConnectionError, is_retriable, kafka_failure},
    consumer::{self, FetchOptions, Fetcher},
    failure::{Exit, Failure},
    group_member::commit_topics,
};
use alluvium_formats::offset_spec::timestamp_hint;
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        alter_share_group_offsets::{AlterShareGroupOffsetsRequest, RequestPartition, RequestTopic},
        list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic},
        offset_commit::{OffsetCommitRequest, OffsetCommitResponse},
        relay_http::RelayHttpRequest,
    },
};
use alluvium_seek::{Cluster, Offsets, Passed, Refusal};
use consumer_groups::{SEEK_GENERATION, assigned::Kind};
use tokio::time::timeout;

/// Kafka's generation ID for a commit from outside the group.
const NO_GENERATION: i32 = -1;
/// The timestamp with which ListOffsets asks for the end of a partition.
const LATEST: i64 = -1;
const READ_COMMITTED: i8 = 1;

/// The error code of each partition in a commit. Kafka may store some offsets, and reject others.
pub(crate) type Codes = BTreeMap<TopicPartition, i16>;

#[derive(Clone)]
pub(crate) struct KafkaCluster {
    pub(crate) client: Arc<Client>,
    group: String,
    kind: Kind,
    /// The last failure that the user was told is being retried.
    noted: RefCell<String>,
}

impl KafkaCluster {
    /// Learns of all brokers, so that the seek outlasts the one that `client` has begun with.
    pub(crate) async fn discover(
        client: Arc<Client>,
        group: &str,
        kind: Kind,
        max_wait: Duration,
    ) -> Result<Self, Failure> {
        client.retry_for(max_wait);
        client.metadata(Some(&[])).await?;

        // The seek repeats a step that fails, and says why. A step has several requests, so each gets a part of the wait.
        client.retry_for(client.timeout().min(max_wait / 10));
        Ok(Self { client, group: group.to_owned(), kind, noted: RefCell::default() })
    }

    async fn last_stable_offset(&self, partition: &TopicPartition) -> Result<i64, Failure> {
        let wanted = ListOffsetsPartition {
            partition_index: partition.partition,
            timestamp: LATEST,
            ..Default::default()
        };
        let request = ListOffsetsRequest {
            isolation_level: READ_COMMITTED,
            topics: vec![ListOffsetsTopic { name: Str::from(&*partition.topic), partitions: vec![wanted] }],
            ..Default::default()
        };

        let leader = self.client.leaders(std::slice::from_ref(partition)).await?[partition];
        let connection = self.client.node(leader).await?;
        let response = connection.request(&request).await.map_err(ConnectionError::into_failure)?;

        let code = match response.topics.iter().flat_map(|topic| &topic.partitions).next() {
            Some(listed) if listed.error_code == 0 => return Ok(listed.offset),
            Some(listed) => listed.error_code,
            None => ErrorCode::UnknownTopicOrPartition.number(),
        };
        Err(kafka_failure(code, &partition.to_string(), &format!("offsets of {partition}"), None))
    }

    /// The group must be empty, or have these partitions paused.
    async fn commit_for_group(&self, offsets: &Offsets) -> Result<Codes, Failure> {
        // A special generation tells Alluvium that the commit is a seek. It would otherwise take it for a consumer's if a
        // failover has replaced the connection. Only Alluvium has the RelayHttp API.
        let is_alluvium = self.client.any_broker().await?.supports::<RelayHttpRequest>();
        let request = OffsetCommitRequest {
            group_id: Str::from(self.group.as_str()),
            generation_id_or_member_epoch: if is_alluvium { SEEK_GENERATION } else { NO_GENERATION },
            topics: commit_topics(offsets),
            ..Default::default()
        };
        let response = self.client.request_coordinator(&self.group, &request, code_to_retry).await;
        let response = response.map_err(|failure| {
            let group = &self.group;
            failure
                .hint(format!("either all offsets were moved or none: see 'alluvium group describe {group}'"))
        })?;

        let mut codes = Codes::new();
        for topic in response.topics {
            let name: Arc<str> = (&*topic.name).into();
            for partition in topic.partitions {
                let key = TopicPartition { topic: Arc::clone(&name), partition: partition.partition_index };
                codes.insert(key, partition.error_code);
            }
        }
        Ok(codes)
    }

    /// The queue must have no members.
    async fn commit_for_queue(&self, starts: &Offsets) -> Result<(), Failure> {
        let mut topics: BTreeMap<&str, Vec<RequestPartition>> = BTreeMap::new();
        for (partition, &start_offset) in starts {
            let moved = RequestPartition { partition_index: partition.partition, start_offset };
            topics.entry(&partition.topic).or_default().push(moved);
        }
        let topics =
            topics.into_iter().map(|(name, partitions)| RequestTopic { topic_name: name.into(), partitions });
        let request =
            AlterShareGroupOffsetsRequest { group_id: self.group.as_str().into(), topics: topics.collect() };

        let moved = self.client.request_coordinator(&self.group, &request, |response| {
            let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
            let mut codes = partitions.map(|partition| partition.error_code);
            codes.find(|code| *code != 0).unwrap_or(response.error_code)
        });
        moved.await?;
        Ok(())
    }
}

impl Cluster for KafkaCluster {
    type Error = Failure;
    type Receipt = Codes;

    async fn committed(&self) -> Result<Offsets, Failure> {
        if self.kind != Kind::Share {
            return self.client.committed(&self.group).await;
        }

        let mut starts = Offsets::new();
        for (partition, state) in self.client.share_group_offsets(&self.group, false).await? {
            if state.start_offset >= 0 {
                starts.insert(partition, state.start_offset);
            }
        }
        Ok(starts)
    }

    async fn logs(
        &self,
        partitions: &[TopicPartition],
    ) -> Result<BTreeMap<TopicPartition, Range<i64>>, Failure> {
        let watermarks = self.client.watermarks(partitions).await?;
        Ok(watermarks.into_iter().map(|(partition, (start, end))| (partition, start..end)).collect())
    }

    async fn offsets_at(&self, partitions: &[TopicPartition], time_ms: i64) -> Result<Offsets, Failure> {
        let wanted: Vec<_> = partitions.iter().map(|partition| (partition.clone(), time_ms)).collect();
        self.client.list_offsets(&wanted).await
    }

    async fn read(&self, partition: &TopicPartition, from: i64, passed: &mut Passed) -> Result<i64, Failure> {
        let end = self.last_stable_offset(partition).await?;
        let options = FetchOptions { read_committed: true, ..FetchOptions::default() };
        let mut fetcher =
            Fetcher::start(Arc::clone(&self.client), Offsets::from([(partition.clone(), from)]), options);

        let mut position = from;
        while position < end && passed.wants_more(position) {
            let Ok(Some(fetched)) = timeout(consumer::TIMEOUT, fetcher.next()).await else {
                let message = format!("{partition} returns no records at offset {position}");
                return Err(Failure::local(Exit::Unreachable, "UNREACHABLE", partition.to_string(), message));
            };

            let fetched = fetched?;
            passed.extend(&fetched.records);
            position = fetched.next_offset;
        }
        Ok(position)
    }

    async fn partition_count(&self, topic: &str) -> Result<usize, Failure> {
        Ok(self.client.partitions(&[topic.into()]).await?.len())
    }

    async fn commit(&self, offsets: &Offsets) -> Result<Codes, Failure> {
        if self.kind == Kind::Share {
            return self.commit_for_queue(offsets).await.map(|()| Codes::new());
        }
        self.commit_for_group(offsets).await
    }

    fn error(&self, refusal: Refusal) -> Failure {
        failure_of(&self.group, &refusal)
    }

    fn will_retry(&self, failure: &Failure) -> bool {
        let is_transient = failure.exit() == Exit::Unreachable || failure.code.is_some_and(is_transient);
        if is_transient && self.noted.replace(failure.message.clone()) != failure.message {
            note(format!("retrying: {}", failure.message));
        }
        is_transient
    }
}

/// A missing partition is final. A member that joins or leaves delays a commit by a rebalance.
fn is_transient(code: i16) -> bool {
    let is_missing = code == ErrorCode::UnknownTopicOrPartition.number();
    code == ErrorCode::RebalanceInProgress.number() || (is_retriable(code) && !is_missing)
}

/// The first error code for which the commit is retried, or 0.
fn code_to_retry(response: &OffsetCommitResponse) -> i16 {
    let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    partitions.map(|partition| partition.error_code).find(|code| is_transient(*code)).unwrap_or(0)
}

/// Gives a refusal its exit code, and a hint in terms of the flags.
pub(crate) fn failure_of(group: &str, refusal: &Refusal) -> Failure {
    let message = refusal.message(group);
    let has_members = ErrorCode::NonEmptyGroup.number();
    match refusal {
        Refusal::NothingCommitted => Failure::local(Exit::NotFound, "NOTHING_COMMITTED", group, message)
            .hint("specify topics: --topics TOPIC,.."),
        Refusal::NoSuchOffset { partition, offset, log } => {
            let hint = match timestamp_hint(*offset) {
                _ if *offset < log.start => "--to start goes to the oldest record".to_owned(),
                Some(time) => format!("--to {time}"),
                None => {
                    "--partitions selects the partitions that have the offset, and --to end goes to the end"
                        .to_owned()
                }
            };
            Failure::usage(partition.to_string(), message).hint(hint)
        }
        Refusal::FutureTime { .. } => {
            Failure::usage("--to", message).hint("check the time zone; --to end skips all records")
        }
        Refusal::NothingToCountFrom { .. } => {
            Failure::usage("--to", message).hint("name the offset, as in --to 42")
        }
        Refusal::OpenTransaction { .. } => Failure::local(Exit::Failed, "OPEN_TRANSACTION", group, message)
            .hint("repeat the seek when the transaction has ended, or name the offset, as in --to 42"),
        Refusal::OtherRecord { .. } => Failure::local(Exit::Failed, "GROUP_MOVED", group, message)
            .hint(format!("hold the group with 'alluvium group pause {group}', and repeat the seek")),
        Refusal::HasMembers { members } => Failure::kafka(has_members, group, message)
            .hint(format!("add --live to seek while they run, or {}", Refusal::members_to_stop(members))),
        Refusal::CannotBePaused { .. } => Failure::kafka(has_members, group, message),
        Refusal::PauseEnded { .. } => Failure::local(Exit::Failed, "NOT_RELEASED", group, message),
        Refusal::NotReleased { .. } => Failure::local(Exit::Failed, "NOT_RELEASED", group, message).hint(
            "a member gives up a partition when it has finished its records; restart it, or raise --max-wait",
        ),
        Refusal::PausedLonger { .. } => Failure::usage("--for", message),
    }
}
