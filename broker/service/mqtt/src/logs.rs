//! Creates, reads and appends to MQTT's three topics, on the broker's own behalf.

use std::sync::Arc;

use alluvium_formats::{mqtt::Message, records::json::ProducedRecord};
use alluvium_protocol::{ErrorCode, Str};
use alluvium_service_core::{
    append::api::{append, wait_for_quota},
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    configs::{
        api::{ConfigValues, TOPIC, alter},
        queue_policy::QueuePolicy,
        queue_topic,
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
    topics::{
        self, replicas,
        reserved::{self, COMPACTED, INDEXED, KEPT_FOR_A_DAY, Setting, UNCOMPACTED},
    },
};
use futures_util::FutureExt;
use log_store::config::WRITE_CACHING;
use replication::metadata::features::MQTT;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::selection::{self, Selection};

#[derive(Clone, Copy)]
pub(crate) enum Log {
    Messages,
    Retained,
    Sessions,
}

impl Log {
    pub(crate) fn name(self, broker: &Broker) -> &str {
        match self {
            Self::Messages => &broker.config_at_start().mqtt.topic,
            Self::Retained => &broker.config_at_start().mqtt.retained_topic,
            Self::Sessions => alluvium_config::topic_names::MQTT_SESSIONS,
        }
    }

    fn settings(self) -> &'static [Setting] {
        match self {
            Self::Messages => reserved::MQTT_MESSAGES_SETTINGS,
            Self::Retained => reserved::MQTT_RETAINED_SETTINGS,
            Self::Sessions => reserved::MQTT_SESSIONS_SETTINGS,
        }
    }

    fn is_compacted(self) -> bool {
        !matches!(self, Self::Messages)
    }

    /// Creates the topic if it is missing, and completes its settings if nobody has written to it.
    pub(crate) async fn open(self, broker: &Arc<Broker>) -> Result<Arc<Topic>, ServiceError> {
        let retries = RetryBackoff::new();
        let topic = loop {
            let is_enabled = broker.node().metadata().features.level(MQTT) > 0;
            if let Some(topic) = broker.partitions().topic(self.name(broker))
                && is_enabled
                && self.can_use(&topic)
            {
                break topic;
            }
            match self.prepare(broker).boxed().await {
                Ok(topic) => break topic,
                Err(error) => retries.back_off(error).await?,
            }
        };

        // A user or an earlier version may have created the topic without a policy of its own.
        if !self.is_compacted()
            && topic.config.cleanup_policy.compact
            && !topic.info.configs.contains_key(UNCOMPACTED.0)
        {
            alter(&Caller::of(broker), TOPIC, topic.name(), vec![value_of(UNCOMPACTED)]).boxed().await?;
        }
        Ok(topic)
    }

    fn can_use(self, topic: &Topic) -> bool {
        let policy = &topic.config.cleanup_policy;
        let has_right_policy = !self.is_compacted() || (policy.compact && !policy.delete);
        topic.config.has_key_index
            && !topic.config.has_jobs
            && topic.partition_count() == 1
            && has_right_policy
    }

    async fn prepare(self, broker: &Arc<Broker>) -> Result<Arc<Topic>, ServiceError> {
        let name = self.name(broker);
        let find = || broker.partitions().topic(name).ok_or(ErrorCode::UnknownTopicOrPartition);

        feature_levels::raise(broker, (MQTT, 1)).await?;
        if find().is_err() {
            topics::create_for_broker(broker, name, 1, reserved::replication_factor(broker), self.settings())
                .await?;
        }

        let topic = find()?;
        if !self.can_use(&topic) && is_unused(broker, &topic).await? {
            replicas::replicate(broker, &topic.info).await?;
            alter(&Caller::of(broker), TOPIC, name, self.missing_settings(broker, &topic)).await?;
        }

        let topic = find()?;
        if !self.can_use(&topic) {
            let compact = if self.is_compacted() { ", cleanup.policy=compact" } else { "" };
            let reason = format!(
                "MQTT cannot use the topic '{name}': it needs one partition{compact} and key.index.enable=true. \
                 Change mqtt.topic, or delete the topic, which is then created again with those settings"
            );
            return Err(ServiceError::new(ErrorCode::InvalidConfig, reason));
        }
        Ok(topic)
    }

    /// What a user has set stays, unless MQTT cannot work with it.
    fn missing_settings(self, broker: &Broker, topic: &Topic) -> ConfigValues {
        // A queue keeps finished records only briefly, but offline clients still need them.
        let image = broker.node().metadata();
        let has_queue_retention =
            queue_topic::is_owned(&QueuePolicy::of(broker, &image, topic.name()), &topic.info);

        let mut values = ConfigValues::new();
        for setting in self.settings() {
            let is_required =
                [INDEXED, COMPACTED].contains(setting) || has_queue_retention && *setting == KEPT_FOR_A_DAY;
            if is_required || !topic.info.configs.contains_key(setting.0) {
                values.push(value_of(*setting));
            }
        }
        if has_queue_retention {
            values.push(("retention.bytes".into(), None));
        }
        if topic.config.write_caching {
            values.push((WRITE_CACHING.into(), None));
        }
        values
    }
}

fn value_of((name, value): Setting) -> (Str, Option<Str>) {
    (name.into(), Some(value.into()))
}

/// Whether the topic can still get a key index, because it has never had a record.
async fn is_unused(broker: &Arc<Broker>, topic: &Topic) -> Result<bool, ServiceError> {
    if topic.partition_count() != 1 || topic.config.has_jobs || topic.require_unmirrored().is_err() {
        return Ok(false);
    }
    Ok(end(broker, topic.id()).await? == 0)
}

/// A read of one of the topics, which runs on its leader.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Query {
    pub(crate) topic: Uuid,
    pub(crate) from: i64,
    /// The last record may exceed this. With 0, the query asks only for the end offset.
    pub(crate) max_bytes: usize,
    /// If set, only records whose keys match one of these topic filters are returned.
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
    /// The log start offset.
    pub(crate) start: i64,
    /// The high watermark.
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
    pub(super) async fn run(self, broker: &Arc<Broker>) -> Result<Chunk, ServiceError> {
        let log = LeaderLog::open(broker, self.position()).await?;
        let filters = self.filters.as_deref();
        let limits =
            ScanLimits { returned_bytes: self.max_bytes, scanned_bytes: selection::scanned_bytes(filters) };
        let selected = Selection::of(filters);
        let (records, mut next) = log.records(limits, move |key| selected.contains(key)).await?;

        // Ask the key index only after a scan has found nothing. It finds messages one by one, which is slower if they
        // are frequent.
        let unread = next..log.offsets.high_watermark;
        if records.is_empty()
            && !unread.is_empty()
            && let Some(keys) = filters
            && selection::are_keys(keys)
        {
            next = selection::skip_by_index(broker, self.topic, keys, unread).await.unwrap_or(next);
        }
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
    pub offset: i64,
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
    ProducedRecord { value: record.value.clone().filter(|payload| !payload.is_empty()), ..record.clone() }
}

pub(crate) fn with_id(mut record: ProducedRecord, id: u64) -> ProducedRecord {
    record.headers.reserve_exact(1);
    record.headers.push((ID.into(), Some(format!("mqtt-{id:x}").into())));
    record
}

/// Appends the retained copies and then the messages, except those that have been stored with their IDs within `dedupe.window.ms`.
/// Returns the offsets of the messages. No record is stored before those that precede it, even if this fails.
pub(crate) async fn publish_once(
    broker: &Arc<Broker>,
    retained: &[ProducedRecord],
    messages: &[ProducedRecord],
) -> Result<Vec<i64>, ServiceError> {
    if !retained.is_empty() {
        append_all(broker, Log::Retained, retained).await?;
    }
    append_all(broker, Log::Messages, messages).await
}

async fn append_all(
    broker: &Arc<Broker>,
    log: Log,
    records: &[ProducedRecord],
) -> Result<Vec<i64>, ServiceError> {
    let caller = Caller::of(broker);
    let topic = log.open(broker).await?;
    let appended = append(&caller, wait_for_quota(&caller).await, &topic, records, None).await?;
    appended.results.into_iter().map(|(_, offset)| offset).collect()
}
