//! `alluvium consume --share-group`: acquires records from a share group, prints them, and only then acknowledges them.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use alluvium_cli_terminal::{
    error::CommandError,
    notice::{note, warn},
    signals::interrupted,
};
use alluvium_client::{
    BACKOFF, Client,
    connection::{Connection, ConnectionError, is_retriable, succeeded, wait_for_throttle},
    consumer::TIMEOUT,
    failure::{Exit, Failure},
    millis,
};
use alluvium_config::group::{CATCH_UP_TIMEOUT, ISOLATION, RESET};
use alluvium_formats::records::pick;
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        consumer_group_heartbeat::TopicPartitions,
        incremental_alter_configs::AlterableConfig,
        share_acknowledge::ShareAcknowledgeRequest,
        share_fetch::{AcknowledgementBatch, FetchPartition, FetchTopic, PartitionData, ShareFetchRequest},
        share_group_heartbeat::ShareGroupHeartbeatRequest,
    },
};
use tokio::time::Instant;
use uuid::Uuid;

use super::{ConsumeArgs, ConsumeState};
use crate::commands::group::{config::alter, settings_of};

/// The total time that the fetches of one poll may wait. The brokers are polled one after another, so this time is
/// divided among them.
const POLL_WAIT: Duration = Duration::from_millis(300);
const MAX_RECORDS: u64 = 500;
/// In DescribeConfigs, the source of a value that is set on the group.
const GROUP_SOURCE: i8 = 8;
/// In IncrementalAlterConfigs, the operation that sets a value.
const SET: i8 = 0;

/// The wait that is allowed for the response to a fetch, or to the last heartbeat.
const RESPONSE_WAIT: Duration = POLL_WAIT.saturating_mul(10);
/// The member epoch with which a heartbeat leaves the group.
const LEAVE_EPOCH: i32 = -1;
/// The acquire mode in which a fetch acquires at most `max_records`.
const RECORD_LIMIT_MODE: i8 = 1;

// Kafka's acknowledge types. A gap is an offset with no record.
const GAP: i8 = 0;
const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;

/// A share session with one broker. Closing the connection ends the session and releases its acquired records.
struct Session {
    connection: Arc<Connection>,
    epoch: i32,
    /// The partitions to fetch. Only the first request names them, and the session remembers them.
    topics: Vec<FetchTopic>,
}

struct Member<'a> {
    client: &'a Client,
    topics: &'a [Arc<str>],
    /// The next heartbeat, which also holds the group's ID and this member's ID and epoch.
    heartbeat: ShareGroupHeartbeatRequest,
    next_heartbeat: Instant,
    assigned: BTreeSet<(Uuid, i32)>,
    topic_names: HashMap<Uuid, Arc<str>>,
    sessions: Vec<Session>,
    /// Acknowledge type sent for each record.
    ack_type: i8,
    /// Whether acknowledgements have been sent that the broker has not confirmed.
    has_unconfirmed_acks: bool,
    /// Whether a broker may have records that the last poll did not return, e.g. because of throttling.
    may_have_more: bool,
}

pub(super) async fn consume(
    client: &Client,
    group: &str,
    topics: &[Arc<str>],
    arguments: &ConsumeArgs,
    mut reading: ConsumeState<'_>,
) -> Result<Exit, CommandError> {
    reading.sink.flush()?;
    if client.share_group_offsets(group, false).await.is_ok_and(|offsets| offsets.is_empty()) {
        prepare_new_group(client, group, &topics[0]).await;
    }

    let heartbeat = ShareGroupHeartbeatRequest {
        group_id: group.into(),
        member_id: log_store::data_directory::kafka_uuid(Uuid::new_v4()).into(),
        subscribed_topic_names: Some(topics.iter().map(|name| Str::from(&**name)).collect()),
        ..Default::default()
    };
    let mut member = Member {
        client,
        topics,
        heartbeat,
        next_heartbeat: Instant::now(),
        assigned: BTreeSet::new(),
        topic_names: HashMap::new(),
        sessions: Vec::new(),
        ack_type: if arguments.reject {
            REJECT
        } else if arguments.release {
            RELEASE
        } else {
            ACCEPT
        },
        has_unconfirmed_acks: false,
        may_have_more: false,
    };

    let ended = tokio::select! {
        ended = member.read(&mut reading, arguments.exit) => ended,
        () = interrupted() => Ok(Exit::Interrupted),
    };

    member.heartbeat.member_epoch = LEAVE_EPOCH;
    // Leave the group. If this fails, the member's session times out instead.
    let _ = tokio::time::timeout(RESPONSE_WAIT, member.send_heartbeat()).await;

    match ended {
        Ok(exit) => reading.finish(exit),
        Err(CommandError::Failure(failure)) => reading.fail(failure),
        Err(error) => Err(error),
    }
}

/// A new share group has Kafka's defaults. Tells the user that it begins at the end of the topic, and switches it to
/// `read_committed` unless the group has its own isolation level.
async fn prepare_new_group(client: &Client, group: &str, topic: &str) {
    let settings = settings_of(client, group).await.unwrap_or_default();
    let find = |name: &str, value: &str| {
        settings.iter().find(|setting| *setting.name == *name && setting.value.as_deref() == Some(value))
    };
    if find(RESET, "latest").is_some() {
        note(format!(
            "a new queue begins at the end; for earlier records: alluvium queue seek {group} {topic} --to start"
        ));
    }

    if find(ISOLATION, "read_uncommitted").is_some_and(|setting| setting.config_source != GROUP_SOURCE) {
        let change = AlterableConfig {
            name: ISOLATION.into(),
            config_operation: SET,
            value: Some("read_committed".into()),
        };
        let validate_only = false;
        if let Err(failure) = alter(client, group, vec![change], validate_only).await {
            warn(format!(
                "the new queue delivers aborted records too, because {ISOLATION} cannot be set: {}",
                failure.message
            ));
        }
    }
}

impl Member<'_> {
    async fn read(
        &mut self,
        reading: &mut ConsumeState<'_>,
        ends_when_empty: bool,
    ) -> Result<Exit, CommandError> {
        let mut wait = Duration::ZERO;
        let mut last_response = Instant::now();
        while reading.left != Some(0) {
            match self.poll_brokers(reading, wait).await {
                // The group counts as empty only after a poll that has waited.
                Ok(0) if ends_when_empty && wait == POLL_WAIT && !self.may_have_more => break,
                Ok(count) => {
                    wait = if count == 0 { POLL_WAIT } else { Duration::ZERO };
                    last_response = Instant::now();
                }
                Err(CommandError::Failure(failure))
                    if is_recoverable(&failure) && last_response.elapsed() < TIMEOUT =>
                {
                    // With `--num` reached, no further poll would receive the unacknowledged records again.
                    if self.has_unconfirmed_acks && reading.left == Some(0) {
                        return Err(failure.into());
                    }
                    if std::mem::take(&mut self.has_unconfirmed_acks) {
                        warn(format!("{}; the last records may be redelivered", failure.message));
                    }
                    tokio::time::sleep(BACKOFF).await;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Exit::Success)
    }

    /// Fetches once from each broker and returns the number of records. An error closes all share sessions.
    async fn poll_brokers(
        &mut self,
        reading: &mut ConsumeState<'_>,
        wait: Duration,
    ) -> Result<usize, CommandError> {
        if Instant::now() >= self.next_heartbeat || self.assigned.is_empty() {
            self.send_heartbeat().await?;
        }
        if self.assigned.is_empty() {
            tokio::time::sleep(POLL_WAIT).await;
        }

        let mut sessions =
            if self.sessions.is_empty() { self.connect().await? } else { std::mem::take(&mut self.sessions) };
        let wait = wait / sessions.len().max(1) as u32;

        let mut count = 0;
        self.may_have_more = sessions.is_empty();
        for session in &mut sessions {
            count += self.consume_once(session, reading, wait).await?;
        }
        self.sessions = sessions;
        Ok(count)
    }

    async fn send_heartbeat(&mut self) -> Result<(), Failure> {
        let group = &*self.heartbeat.group_id;
        let response = self
            .client
            .request_coordinator(group, &self.heartbeat, |response| {
                if is_retriable(response.error_code) { response.error_code } else { 0 }
            })
            .await?;
        self.heartbeat.member_epoch = response.member_epoch;
        succeeded(response.error_code, &format!("group '{group}'"), response.error_message.as_deref())?;

        self.next_heartbeat =
            Instant::now() + Duration::from_millis(response.heartbeat_interval_ms.unsigned_abs().into());
        let assigned = response
            .assignment
            .map(|assignment| assignment.topic_partitions.iter().flat_map(TopicPartitions::each).collect());
        if let Some(assigned) = assigned.filter(|assigned| *assigned != self.assigned) {
            self.assigned = assigned;
            self.sessions.clear();
        }
        Ok(())
    }

    /// Opens a session with each leader of the assigned partitions.
    async fn connect(&mut self) -> Result<Vec<Session>, Failure> {
        let mut by_leader: BTreeMap<i32, Vec<_>> = BTreeMap::new();
        for topic in self.client.metadata(Some(self.topics)).await?.topics {
            for partition in &topic.partitions {
                let id = (topic.topic_id, partition.partition_index);
                if self.assigned.contains(&id) {
                    by_leader.entry(partition.leader_id).or_default().push(id);
                }
            }
            self.topic_names.insert(topic.topic_id, topic.name.as_deref().unwrap_or_default().into());
        }

        let mut sessions = Vec::new();
        for (leader, partitions) in by_leader {
            if leader < 0 {
                succeeded(ErrorCode::LeaderNotAvailable.number(), "a partition", None)?;
            }

            let wanted =
                |partition_index| FetchPartition { partition_index, acknowledgement_batches: Vec::new() };
            let topic = |assigned: TopicPartitions| FetchTopic {
                topic_id: assigned.topic_id,
                partitions: assigned.partitions.into_iter().map(wanted).collect(),
            };
            let connection = self.client.open_dedicated(self.client.node(leader).await?.address()).await?;
            sessions.push(Session {
                connection,
                epoch: 0,
                topics: TopicPartitions::group(partitions).into_iter().map(topic).collect(),
            });
        }
        Ok(sessions)
    }

    /// Fetches once, prints the records and acknowledges them. Returns the number of acquired offsets.
    async fn consume_once(
        &mut self,
        session: &mut Session,
        reading: &mut ConsumeState<'_>,
        wait: Duration,
    ) -> Result<usize, CommandError> {
        let max_records = reading.left.unwrap_or(MAX_RECORDS).min(MAX_RECORDS) as i32;
        let request = ShareFetchRequest {
            group_id: Some(self.heartbeat.group_id.clone()),
            member_id: Some(self.heartbeat.member_id.clone()),
            share_session_epoch: session.epoch,
            max_wait_ms: millis(wait),
            min_bytes: 1,
            max_records,
            batch_size: max_records,
            share_acquire_mode: RECORD_LIMIT_MODE,
            topics: std::mem::take(&mut session.topics),
            ..Default::default()
        };

        let sent_at = Instant::now();
        let response = session
            .connection
            .request_with_wait(&request, RESPONSE_WAIT)
            .await
            .map_err(ConnectionError::into_failure)?;
        // More records may follow if the response was throttled or slow. A response that takes `CATCH_UP_TIMEOUT` means
        // that the broker is still scanning past delayed records.
        self.may_have_more |= response.throttle_time_ms > 0 || sent_at.elapsed() >= CATCH_UP_TIMEOUT;

        let item = format!("group '{}'", self.heartbeat.group_id);
        succeeded(response.error_code, &item, response.error_message.as_deref())?;
        session.epoch += 1;

        // A partition's error is returned only after the records of the others are acknowledged.
        let mut outcome = Ok(());
        let mut acknowledgements = Vec::new();
        let mut count = 0;
        for topic in response.responses {
            let mut partitions = Vec::new();
            for partition in topic.partitions {
                outcome =
                    outcome.and(succeeded(partition.error_code, &item, partition.error_message.as_deref()));
                if partition.acquired_records.is_empty() {
                    continue;
                }

                for range in &partition.acquired_records {
                    count += (range.first_offset..=range.last_offset).count();
                }
                partitions.push(self.print(topic.topic_id, partition, reading).await?);
            }
            acknowledgements.push(FetchTopic { topic_id: topic.topic_id, partitions });
        }
        reading.sink.flush()?;

        wait_for_throttle(response.throttle_time_ms).await;
        if count > 0 {
            self.acknowledge(session, acknowledgements, &item).await?;
        }
        outcome?;
        Ok(count)
    }

    /// Sends the acknowledgements in `topics`. `item` names the group in a failure.
    async fn acknowledge(
        &mut self,
        session: &mut Session,
        topics: Vec<FetchTopic>,
        item: &str,
    ) -> Result<(), Failure> {
        let request = ShareAcknowledgeRequest {
            group_id: Some(self.heartbeat.group_id.clone()),
            member_id: Some(self.heartbeat.member_id.clone()),
            share_session_epoch: session.epoch,
            topics,
            is_renew_ack: false,
        };

        self.has_unconfirmed_acks = true;
        let response = session.connection.request(&request).await.map_err(ConnectionError::into_failure)?;
        succeeded(response.error_code, item, response.error_message.as_deref())?;
        for partition in response.responses.iter().flat_map(|topic| &topic.partitions) {
            succeeded(partition.error_code, item, partition.error_message.as_deref())?;
        }

        session.epoch += 1;
        self.has_unconfirmed_acks = false;
        Ok(())
    }

    /// Prints a partition's acquired records and returns the acknowledgements to send for them.
    async fn print(
        &self,
        topic: Uuid,
        response: PartitionData,
        reading: &mut ConsumeState<'_>,
    ) -> Result<FetchPartition, CommandError> {
        let PartitionData { partition_index, records, acquired_records: ranges, .. } = response;
        let name = self.topic_names.get(&topic).cloned().unwrap_or_default();
        let is_acquired =
            |offset| ranges.iter().any(|range| (range.first_offset..=range.last_offset).contains(&offset));
        let corrupt = |reason| {
            Failure::local(
                Exit::Failed,
                "DAMAGED_RECORDS",
                &*name,
                format!("records of {name}-{partition_index}: {reason}"),
            )
        };
        let records = pick(records.into_bytes(), &name, partition_index, is_acquired).map_err(corrupt)?;

        reading.prepare(&records).await?;
        for record in &records {
            reading.print(record)?;
        }
        reading.left = reading.left.map(|left| left.saturating_sub(records.len() as u64));

        let ack_type = |offset| {
            records.binary_search_by_key(&offset, |record| record.offset).map_or(GAP, |_| self.ack_type)
        };
        let batches = ranges.iter().map(|range| AcknowledgementBatch {
            first_offset: range.first_offset,
            last_offset: range.last_offset,
            acknowledge_types: (range.first_offset..=range.last_offset).map(ack_type).collect(),
        });
        Ok(FetchPartition { partition_index, acknowledgement_batches: batches.collect() })
    }
}

/// Whether opening new sessions or rejoining the group may resolve this error.
fn is_recoverable(failure: &Failure) -> bool {
    let stale_member_or_lock =
        [ErrorCode::UnknownMemberId, ErrorCode::FencedMemberEpoch, ErrorCode::InvalidRecordState]
            .map(ErrorCode::number);
    failure.exit() == Exit::Unreachable
        || failure.code.is_some_and(|code| is_retriable(code) || stale_member_or_lock.contains(&code))
}
