//! A consumer group member that uses the classic protocol and the range assignor. It joins and syncs the group, sends
//! heartbeats, commits offsets, and leaves.
//!
//! The consumer protocol's payloads, which are opaque to the group protocol:
//!
//! ```text
//! subscription  version, [topic], user data (nullable)        assignment  version, [topic, [partition]], user data
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        heartbeat::HeartbeatRequest,
        join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse},
        leave_group::{LeaveGroupRequest, MemberIdentity},
        offset_commit::{OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        sync_group::{SyncGroupRequest, SyncGroupRequestAssignment},
    },
};
use bytes::Bytes;
use consumer_groups::consumer_protocol::{self, encode_subscription};
use tokio::{sync::watch, task::JoinHandle, time::Instant};

use super::{
    connection::{ConnectionError, is_retriable, kafka_failure},
    failure::Failure,
    position::Position,
};
use crate::{BACKOFF, Client, TopicPartition, millis};

const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(60);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// The membership status reported by the heartbeat task.
#[derive(Clone, Debug, Default)]
enum HeartbeatStatus {
    #[default]
    Steady,
    Rejoin,
    Lost(Failure),
}

pub struct GroupMember {
    client: Arc<Client>,
    group: String,
    topics: Vec<Arc<str>>,
    member: Str,
    instance: Option<Str>,
    generation: i32,
    status: watch::Receiver<HeartbeatStatus>,
    heartbeat_task: Option<JoinHandle<()>>,
}

impl Drop for GroupMember {
    fn drop(&mut self) {
        if let Some(heartbeat_task) = &self.heartbeat_task {
            heartbeat_task.abort();
        }
    }
}

impl GroupMember {
    /// Creates a member that has not joined the group yet.
    pub fn new(client: Arc<Client>, group: &str, topics: Vec<Arc<str>>) -> Self {
        Self {
            client,
            group: group.to_owned(),
            topics,
            member: Str::default(),
            instance: None,
            generation: -1,
            status: watch::channel(HeartbeatStatus::Steady).1,
            heartbeat_task: None,
        }
    }

    /// Enables static membership (KIP-345): after a restart the member replaces its previous instance without waiting
    /// for a session timeout.
    pub fn with_instance_id(mut self, instance: &'static str) -> Self {
        self.instance = Some(Str::from_static(instance));
        self
    }

    /// Joins or rejoins the group and returns the assigned partitions.
    pub async fn join(&mut self) -> Result<Vec<TopicPartition>, Failure> {
        if let Some(heartbeat_task) = self.heartbeat_task.take() {
            heartbeat_task.abort();
        }
        let mut deadline = Instant::now() + Duration::from_secs(30);
        loop {
            match self.try_join().await {
                Ok(assignment) => return Ok(assignment),
                Err(failure) => match failure.error_code() {
                    Some(ErrorCode::UnknownMemberId | ErrorCode::IllegalGeneration) => {
                        self.member = Str::default()
                    }
                    Some(ErrorCode::MemberIdRequired) => continue,
                    Some(ErrorCode::RebalanceInProgress) => {
                        deadline = Instant::now() + Duration::from_secs(30)
                    }
                    _ if failure.code.is_some_and(|code| !is_retriable(code)) => return Err(failure),
                    _ if Instant::now() >= deadline => return Err(failure),
                    _ => tokio::time::sleep(BACKOFF).await,
                },
            }
        }
    }

    async fn try_join(&mut self) -> Result<Vec<TopicPartition>, Failure> {
        let coordinator = self.client.coordinator(&self.group).await?;
        // JoinGroup can block for a whole rebalance, so use a dedicated connection.
        let connection = self.client.open_dedicated(coordinator.address()).await?;
        let request = JoinGroupRequest {
            group_id: Str::from(self.group.as_str()),
            session_timeout_ms: millis(SESSION_TIMEOUT),
            rebalance_timeout_ms: millis(REBALANCE_TIMEOUT),
            member_id: self.member.clone(),
            group_instance_id: self.instance.clone(),
            protocol_type: Str::from_static("consumer"),
            protocols: vec![JoinGroupRequestProtocol {
                name: Str::from_static("range"),
                metadata: encode_subscription(&self.topics),
            }],
            ..Default::default()
        };
        let joined = connection
            .request_with_wait(&request, REBALANCE_TIMEOUT)
            .await
            .map_err(ConnectionError::into_failure)?;
        if joined.error_code == ErrorCode::MemberIdRequired.number() {
            self.member = joined.member_id.clone();
        }
        self.check(joined.error_code)?;
        self.member = joined.member_id.clone();
        self.generation = joined.generation_id;
        let assignments =
            if joined.leader == joined.member_id { self.assign(&joined).await? } else { Vec::new() };
        let request = SyncGroupRequest {
            group_id: Str::from(self.group.as_str()),
            generation_id: self.generation,
            member_id: self.member.clone(),
            protocol_type: Some(Str::from_static("consumer")),
            protocol_name: Some(Str::from_static("range")),
            assignments,
            ..Default::default()
        };
        let synced = connection
            .request_with_wait(&request, REBALANCE_TIMEOUT)
            .await
            .map_err(ConnectionError::into_failure)?;
        self.check(synced.error_code)?;
        self.start_heartbeats();
        Ok(decode_assignment(&synced.assignment))
    }

    fn check(&self, code: i16) -> Result<(), Failure> {
        match code {
            0 => Ok(()),
            code => Err(kafka_failure(code, &self.group, &format!("group '{}'", self.group), None)),
        }
    }

    /// Computes every member's assignment. Called only on the group leader.
    async fn assign(&self, joined: &JoinGroupResponse) -> Result<Vec<SyncGroupRequestAssignment>, Failure> {
        let members: BTreeMap<String, Vec<Arc<str>>> = joined
            .members
            .iter()
            .map(|member| (member.member_id.to_string(), decode_subscription(&member.metadata)))
            .collect();
        let wanted: BTreeSet<Arc<str>> = members.values().flatten().cloned().collect();
        let names: Vec<Arc<str>> = wanted.into_iter().collect();
        let mut partitions: BTreeMap<Arc<str>, Vec<i32>> = BTreeMap::new();
        for topic in self.client.metadata(Some(&names)).await?.topics {
            let mut numbers: Vec<i32> =
                topic.partitions.iter().map(|partition| partition.partition_index).collect();
            numbers.sort_unstable();
            partitions.insert(topic.name.as_deref().unwrap_or_default().into(), numbers);
        }
        Ok(assign_ranges(&members, &partitions)
            .into_iter()
            .map(|(member, owned)| SyncGroupRequestAssignment {
                member_id: Str::from(member),
                assignment: encode_assignment(&owned),
            })
            .collect())
    }

    fn start_heartbeats(&mut self) {
        let (sender, status) = watch::channel(HeartbeatStatus::Steady);
        self.status = status;
        let client = Arc::clone(&self.client);
        let group = self.group.clone();
        let request = HeartbeatRequest {
            group_id: Str::from(self.group.as_str()),
            generation_id: self.generation,
            member_id: self.member.clone(),
            ..Default::default()
        };
        self.heartbeat_task = Some(tokio::spawn(async move {
            loop {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
                let code = match client.coordinator(&group).await {
                    Ok(connection) => match connection.request(&request).await {
                        Ok(response) => response.error_code,
                        // the broker may be restarting
                        Err(_) => continue,
                    },
                    Err(_) => continue,
                };
                let status = match ErrorCode::from_number(code) {
                    Some(ErrorCode::None) => continue,
                    Some(
                        ErrorCode::RebalanceInProgress
                        | ErrorCode::IllegalGeneration
                        | ErrorCode::UnknownMemberId,
                    ) => HeartbeatStatus::Rejoin,
                    _ if is_retriable(code) => continue,
                    _ => {
                        HeartbeatStatus::Lost(kafka_failure(code, &group, &format!("group '{group}'"), None))
                    }
                };
                // the member may have been dropped
                let _ = sender.send(status);
                return;
            }
        }));
    }

    /// Waits until the member has to join again. Cancel-safe.
    ///
    /// Fails if a heartbeat gets a non-retriable error.
    pub async fn rejoin_needed(&self) -> Result<(), Failure> {
        let mut status = self.status.clone();
        loop {
            match &*status.borrow_and_update() {
                HeartbeatStatus::Steady => {}
                HeartbeatStatus::Rejoin => return Ok(()),
                HeartbeatStatus::Lost(failure) => return Err(failure.clone()),
            }
            if status.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Commits offsets. Returns `false` if the group is rebalancing; that is not an error, since the next owner rereads
    /// the uncommitted records.
    pub async fn commit(&self, offsets: &BTreeMap<TopicPartition, i64>) -> Result<bool, Failure> {
        self.commit_positions(&Position::all_at(offsets)).await
    }

    /// Like `commit`, with the leader epochs.
    pub async fn commit_positions(
        &self,
        positions: &BTreeMap<TopicPartition, Position>,
    ) -> Result<bool, Failure> {
        if positions.is_empty() {
            return Ok(true);
        }
        let request = OffsetCommitRequest {
            group_id: Str::from(self.group.as_str()),
            generation_id_or_member_epoch: self.generation,
            member_id: self.member.clone(),
            topics: position_topics(positions),
            ..Default::default()
        };
        let code = |code: i16| match ErrorCode::from_number(code) {
            Some(ErrorCode::IllegalGeneration | ErrorCode::UnknownMemberId) => 0,
            _ => code,
        };
        let response = self
            .client
            .request_coordinator(&self.group, &request, |response| {
                let mut codes = response
                    .topics
                    .iter()
                    .flat_map(|topic| &topic.partitions)
                    .map(|partition| code(partition.error_code));
                codes.find(|code| *code != 0 && *code != ErrorCode::RebalanceInProgress.number()).unwrap_or(0)
            })
            .await?;
        Ok(response
            .topics
            .iter()
            .flat_map(|topic| &topic.partitions)
            .all(|partition| partition.error_code == 0))
    }

    /// Leaves the group, if joined, so that the partitions are reassigned immediately.
    pub async fn leave(mut self) {
        if let Some(heartbeat_task) = self.heartbeat_task.take() {
            heartbeat_task.abort();
        }
        if self.member.is_empty() {
            return;
        }
        let request = LeaveGroupRequest {
            group_id: Str::from(self.group.as_str()),
            members: vec![MemberIdentity { member_id: self.member.clone(), ..Default::default() }],
            ..Default::default()
        };
        if let Ok(connection) = self.client.coordinator(&self.group).await {
            // If LeaveGroup fails, the session timeout removes the member anyway.
            let _ = connection.request(&request).await;
        }
    }
}

/// Groups offsets by topic for an OffsetCommit request.
pub fn commit_topics(offsets: &BTreeMap<TopicPartition, i64>) -> Vec<OffsetCommitRequestTopic> {
    position_topics(&Position::all_at(offsets))
}

fn position_topics(positions: &BTreeMap<TopicPartition, Position>) -> Vec<OffsetCommitRequestTopic> {
    let mut topics: BTreeMap<&Arc<str>, Vec<OffsetCommitRequestPartition>> = BTreeMap::new();
    for (partition, position) in positions {
        topics.entry(&partition.topic).or_default().push(OffsetCommitRequestPartition {
            partition_index: partition.partition,
            committed_offset: position.offset,
            committed_leader_epoch: position.leader_epoch.unwrap_or(-1),
            committed_metadata: Some(Str::default()),
        });
    }
    topics
        .into_iter()
        .map(|(name, partitions)| OffsetCommitRequestTopic {
            name: Str::from(&**name),
            partitions,
            ..Default::default()
        })
        .collect()
}

/// The range assignor: gives each of a topic's subscribers a consecutive range of partitions, in member ID order. If
/// the partitions do not divide evenly, the first members get one extra.
fn assign_ranges(
    members: &BTreeMap<String, Vec<Arc<str>>>,
    partitions: &BTreeMap<Arc<str>, Vec<i32>>,
) -> BTreeMap<String, Vec<TopicPartition>> {
    let mut owned: BTreeMap<String, Vec<TopicPartition>> =
        members.keys().map(|member| (member.clone(), Vec::new())).collect();
    for (topic, numbers) in partitions {
        let subscribers: Vec<&String> =
            members.iter().filter(|(_, topics)| topics.contains(topic)).map(|(member, _)| member).collect();
        if subscribers.is_empty() {
            continue;
        }
        let (share, more) = (numbers.len() / subscribers.len(), numbers.len() % subscribers.len());
        let mut rest = numbers.iter();
        for (index, member) in subscribers.into_iter().enumerate() {
            let count = share + usize::from(index < more);
            let own = rest
                .by_ref()
                .take(count)
                .map(|partition| TopicPartition { topic: Arc::clone(topic), partition: *partition });
            owned.entry(member.clone()).or_default().extend(own);
        }
    }
    owned
}

/// Decodes a subscription's topics; empty if it is malformed.
pub fn decode_subscription(bytes: &Bytes) -> Vec<Arc<str>> {
    consumer_protocol::subscribed_topics(bytes).unwrap_or_default()
}

pub fn encode_assignment(owned: &[TopicPartition]) -> Bytes {
    let mut topics: BTreeMap<&Arc<str>, Vec<i32>> = BTreeMap::new();
    for partition in owned {
        topics.entry(&partition.topic).or_default().push(partition.partition);
    }
    let topics = topics.into_iter().map(|(topic, partitions)| (Arc::clone(topic), partitions));
    consumer_protocol::encode_assignment(&topics.collect(), None)
}

/// Decodes an assignment's partitions; empty if it is malformed.
pub fn decode_assignment(bytes: &Bytes) -> Vec<TopicPartition> {
    let (topics, _) = consumer_protocol::decode_assignment(bytes).unwrap_or_default();
    topics
        .into_iter()
        .flat_map(|(topic, partitions)| {
            partitions
                .into_iter()
                .map(move |partition| TopicPartition { topic: Arc::clone(&topic), partition })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn partition(topic: &str, partition: i32) -> TopicPartition {
        TopicPartition { topic: topic.into(), partition }
    }

    #[test]
    fn ranges_are_consecutive_and_complete() {
        let members = BTreeMap::from([
            ("a".to_owned(), vec!["t".into(), "u".into()]),
            ("b".to_owned(), vec!["t".into()]),
        ]);
        let partitions = BTreeMap::from([("t".into(), vec![0, 1, 2, 3, 4]), ("u".into(), vec![0])]);
        let owned = assign_ranges(&members, &partitions);
        assert_eq!(owned["a"], [partition("t", 0), partition("t", 1), partition("t", 2), partition("u", 0)]);
        assert_eq!(owned["b"], [partition("t", 3), partition("t", 4)]);
    }

    #[test]
    fn consumer_protocol_round_trips_and_survives_garbage() {
        let topics: Vec<Arc<str>> = vec!["orders".into(), "payments".into()];
        assert_eq!(decode_subscription(&encode_subscription(&topics)), topics);
        let owned = vec![partition("orders", 0), partition("orders", 5), partition("payments", 1)];
        let bytes = encode_assignment(&owned);
        assert_eq!(decode_assignment(&bytes), owned);
        for cut in 0..bytes.len() - 4 {
            assert!(decode_assignment(&bytes.slice(..cut)).is_empty());
        }
        assert!(decode_assignment(&Bytes::from_static(&[0, 0, 0x7f, 0xff, 0xff, 0xff])).is_empty());
    }
}
