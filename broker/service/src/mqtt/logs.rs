//! Creates, reads and appends to MQTT's three topics, on the broker's own behalf.

use std::sync::Arc;

use alluvium_formats::{
    mqtt::{self, Message},
    records::json::ProducedRecord,
};
use alluvium_protocol::ErrorCode;
use futures_util::FutureExt;
use replication::metadata::features::MQTT;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{
    append::api::{append, wait_for_quota},
    broker::Broker,
    caller::Caller,
    configs::{
        api::{TOPIC, alter},
        topic_settings,
    },
    error::ServiceError,
    feature_levels,
    keys::checks::ID,
    partitions::Topic,
    rpc::{
        leader_log::{self, LeaderLog, LogRead, ReadFrom, ScanLimits},
        record::WireRecord,
        routing::RetryBackoff,
    },
    topics,
};

/// How much of the log one query looks at.
const MAX_SCANNED_BYTES: usize = 8 << 20;

#[derive(Clone, Copy)]
pub(crate) enum Log {
    Messages,
    Retained,
    Sessions,
}

const INDEXED: (&str, &str) = ("key.index.enable", "true");
/// A packet of 1 MiB, and the headers that the broker adds.
const LARGE: (&str, &str) = ("max.message.bytes", "1114112");
const DEDUPLICATED: (&str, &str) = ("dedupe.window.ms", "3600000");
const COMPACTED: (&str, &str) = ("cleanup.policy", "compact");
/// Compaction, if it is the brokers' default, would keep only the last message of each subject.
const UNCOMPACTED: (&str, &str) = ("cleanup.policy", "delete");
const SMALL_SEGMENTS: (&str, &str) = ("segment.bytes", "16777216");

impl Log {
    pub(crate) fn name(self, broker: &Broker) -> &str {
        match self {
            Self::Messages => &broker.config.mqtt.topic,
            Self::Retained => &broker.config.mqtt.retained_topic,
            Self::Sessions => alluvium_config::topic_names::MQTT_SESSIONS,
        }
    }

    /// Creates the topic if it is missing.
    pub(crate) async fn open(self, broker: &Arc<Broker>) -> Result<Arc<Topic>, ServiceError> {
        let (name, retries) = (self.name(broker), RetryBackoff::new());
        let topic = loop {
            if let Some(topic) = broker.partitions.topic(name) {
                break topic;
            }
            if let Err(error) = self.create(broker, name).boxed().await {
                retries.back_off(error).await?;
            }
        };
        let needs_compaction = !matches!(self, Self::Messages)
            && (!topic.config.cleanup_policy.compact || topic.config.cleanup_policy.delete);
        if !topic.config.has_key_index
            || topic.config.has_jobs
            || topic.partition_count() != 1
            || needs_compaction
        {
            let compact = if matches!(self, Self::Messages) { "" } else { ", cleanup.policy=compact" };
            let reason = format!(
                "MQTT cannot use the topic '{name}' (mqtt.topic): it needs one partition{compact} and key.index.enable=true"
            );
            return Err(ServiceError::new(ErrorCode::InvalidConfig, reason));
        }
        // A user or an earlier version may have created the topic without a policy of its own.
        if matches!(self, Self::Messages)
            && topic.config.cleanup_policy.compact
            && !topic.info.configs.contains_key(UNCOMPACTED.0)
        {
            let values = vec![(UNCOMPACTED.0.into(), Some(UNCOMPACTED.1.into()))];
            alter(&Caller::of(broker), TOPIC, name, values).boxed().await?;
        }
        Ok(topic)
    }

    async fn create(self, broker: &Broker, name: &str) -> Result<(), ServiceError> {
        feature_levels::raise(broker, (MQTT, 1)).await?;
        let configs: &[_] = match self {
            Self::Messages => &[
                INDEXED,
                LARGE,
                UNCOMPACTED,
                ("retention.ms", "86400000"),
                ("segment.ms", "3600000"),
                DEDUPLICATED,
            ],
            Self::Retained => &[INDEXED, LARGE, COMPACTED, SMALL_SEGMENTS, DEDUPLICATED],
            Self::Sessions => &[INDEXED, LARGE, COMPACTED, SMALL_SEGMENTS],
        };
        let factor = topic_settings::default_factor(broker).max(topic_settings::internal_factor(broker));
        topics::create_for_broker(broker, name, 1, factor, configs).await?;
        Ok(())
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Query {
    pub(crate) topic: Uuid,
    pub(crate) from: i64,
    /// The last record may exceed this. With 0, the query asks only for the end offset.
    pub(crate) max_bytes: usize,
    /// If set, only records whose keys match one of these are returned.
    pub(crate) filters: Option<Vec<String>>,
    /// Whether to wait a moment if there is nothing to read.
    pub(crate) waits: bool,
    /// Whether `Chunk::end` must include every append that has been acknowledged.
    pub(crate) confirms: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub(crate) records: Vec<WireRecord>,
    /// Where to continue. It is below `Query::from` if the log has lost records in an unclean election.
    pub(crate) next: i64,
    pub(crate) start: i64,
    pub(crate) end: i64,
}

impl LogRead for Query {
    fn position(&self) -> ReadFrom {
        ReadFrom {
            topic: self.topic,
            offset: self.from,
            epoch: None,
            confirms: self.confirms,
            waits: self.waits,
        }
    }
}

impl Query {
    /// Asks the leader, and retries during a failover. Fails with RESOURCE_NOT_FOUND if the topic has been deleted.
    pub(crate) async fn read(self, broker: &Arc<Broker>) -> Result<Chunk, ServiceError> {
        RetryBackoff::new().retry(|| leader_log::read(broker, self.clone())).await?.ok_or_else(deleted)
    }

    /// Runs on the leader.
    pub(super) async fn run(self, broker: &Broker) -> Result<Chunk, ServiceError> {
        let log = LeaderLog::open(broker, self.position()).await?;
        let Self { filters, max_bytes, .. } = self;
        // Each filter takes time for each record.
        let scanned_bytes = MAX_SCANNED_BYTES / filters.as_ref().map_or(1, |it| it.len() / 8 + 1);
        let is_wanted = move |key: Option<&[u8]>| {
            let key = || str::from_utf8(key?).ok();
            filters.as_ref().is_none_or(|all| {
                key().is_some_and(|key| all.iter().any(|filter| mqtt::matches(filter, key)))
            })
        };
        let (records, next) =
            log.records(ScanLimits { returned_bytes: max_bytes, scanned_bytes }, is_wanted).await?;
        Ok(Chunk { records, next, start: log.offsets.log_start, end: log.offsets.high_watermark })
    }
}

pub(crate) fn deleted() -> ServiceError {
    ServiceError::new(ErrorCode::ResourceNotFound, "a topic of MQTT was deleted")
}

/// The offset after every message that has been acknowledged.
pub(crate) async fn end(broker: &Arc<Broker>, topic: Uuid) -> Result<i64, ServiceError> {
    Ok(Query { topic, confirms: true, ..Query::default() }.read(broker).await?.end)
}

/// A message in one of the logs.
#[derive(Debug, PartialEq)]
pub struct Entry {
    pub message: Message,
    pub(crate) offset: i64,
    pub(crate) timestamp: i64,
}

impl Entry {
    pub(crate) fn of(WireRecord { offset, timestamp, key, value, headers }: WireRecord) -> Option<Arc<Self>> {
        let message = Message::of_record(key.as_deref(), value, &headers)?;
        Some(Arc::new(Self { message, offset, timestamp: timestamp.unwrap_or_default() }))
    }

    /// The seconds until the message expires, rounded up. `Some(0)` means that it has.
    pub(crate) fn expiry_at(&self, now_ms: i64) -> Option<u32> {
        let age = u32::try_from(now_ms.saturating_sub(self.timestamp).max(0) / 1000).unwrap_or(u32::MAX);
        Some(self.message.expiry?.max(1).saturating_sub(age))
    }
}

/// The record for the retained messages. An empty payload removes the subject there.
pub(crate) fn retained_copy(record: &ProducedRecord) -> ProducedRecord {
    ProducedRecord { value: record.value.clone().filter(|it| !it.is_empty()), ..record.clone() }
}

/// Appends a message, unless it has been stored with this ID within `dedupe.window.ms`. Returns its offset.
pub(crate) async fn publish_once(
    broker: &Arc<Broker>,
    mut record: ProducedRecord,
    retain: bool,
    id: u64,
) -> Result<i64, ServiceError> {
    let (caller, mut offset) = (Caller::of(broker), -1);
    record.headers.push((ID.into(), Some(format!("mqtt-{id:x}").into())));
    let retained = retain.then(|| (Log::Retained, retained_copy(&record)));
    for (log, record) in retained.into_iter().chain([(Log::Messages, record)]) {
        let appended =
            append(&caller, wait_for_quota(&caller).await, &*log.open(broker).await?, &[record], None)
                .await?;
        offset = crate::caller::only(appended.results)?.1?;
    }
    Ok(offset)
}
