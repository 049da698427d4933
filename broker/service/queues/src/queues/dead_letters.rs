//! Writes the records that a share group failed to process to the group's dead-letter topic, adding the KIP-1191
//! headers. Also converts dead-letter records back for a redrive, which resends them to their source topic.

use std::{collections::HashMap, sync::Arc};

use alluvium_formats::records::{
    self, bounded,
    json::{ConsumedRecord, ProducedRecord},
};
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    append::{
        Durability,
        api::produce,
        delivery_headers::{self, DELAY, DELIVER_AT, ONLY_GROUP, TIME_TO_LIVE},
    },
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    configs::{
        api::{TOPIC, alter},
        group_settings::takes_dead_letters,
    },
    error::ServiceError,
    groups::eviction::REDRIVE_SUFFIX,
    keys::checks::{INDEX_HEADERS, REUSE},
    partitions::{
        Topic,
        downloads::DOWNLOAD_TIMEOUT,
        local_log::{self, READ_BYTES, corrupt},
    },
};
use bytes::Bytes;
use consumer_groups::share::Cause;
use futures_util::future::BoxFuture;
use replication::Isolation;

use super::{drops::DropReason, hosted::HostedQueue, settings::Settings};

/// The name prefix of the headers added to a dead-letter record.
const PREFIX: &str = "__dlq.errors.";
/// The header that marks a dead-letter record written without the original contents.
const OMITTED: &str = "record.omitted";

const MAX_MESSAGE_BYTES: &str = "max.message.bytes";
/// More than the headers that a dead letter adds.
const HEADER_BYTES: usize = 64 << 10;

/// Approximate memory limit for the dead-letter records in one write.
const MAX_WRITE_BYTES: usize = 4 << 20;

/// A record that has permanently failed.
pub struct Dead {
    pub offset: i64,
    /// The delivery count.
    pub(super) count: i16,
    pub cause: Cause,
    /// The failure reason given by the consumer.
    pub(super) reason: Option<Arc<str>>,
}

/// What has become of a failed record.
#[derive(Clone, Copy, PartialEq)]
pub enum Fate {
    /// Its dead letter is committed.
    Moved,
    Dropped(DropReason),
    /// Its dead letter is written later.
    Waiting(DropReason),
    /// It stays in its queue, and is delivered again.
    Kept,
}

/// A destination for failed records other than a dead-letter topic, such as an AMQP exchange.
pub trait Destination: Send + Sync {
    /// Handles the first records of `dead`, which is sorted and not empty.
    fn write<'a>(
        &'a self,
        broker: &'a Arc<Broker>,
        queue: &'a HostedQueue,
        dead: &'a [Dead],
    ) -> BoxFuture<'a, Result<Vec<Fate>, ServiceError>>;
}

/// Like `Destination::write`, for any queue. Fails while the route is suspended, so that the records wait.
pub(super) async fn write(
    broker: &Arc<Broker>,
    queue: &Arc<HostedQueue>,
    settings: &Settings,
    dead: &[Dead],
) -> Result<Vec<Fate>, ServiceError> {
    let drop_all = || -> Vec<Fate> { dead.iter().map(|record| Fate::Dropped(record.cause.into())).collect() };
    if settings.drops(dead[0].cause) {
        return Ok(drop_all());
    }
    if let Some(reason) = settings.suspension.as_deref() {
        return Err(ServiceError::new(ErrorCode::TopicAuthorizationFailed, reason));
    }
    if let Some(destination) = &settings.destination {
        return destination.write(broker, queue, dead).await;
    }

    match write_to_topic(broker, queue, settings, dead).await? {
        Some(count) => Ok(vec![Fate::Moved; count]),
        None => Ok(drop_all()),
    }
}

/// Returns the number of records handled, or `None` if the group has no dead-letter topic for them.
async fn write_to_topic(
    broker: &Arc<Broker>,
    queue: &Arc<HostedQueue>,
    settings: &Settings,
    dead: &[Dead],
) -> Result<Option<usize>, ServiceError> {
    if settings.dead_letters.is_empty() {
        return Ok(None);
    }

    let topic = broker.partitions().topic(&settings.dead_letters).filter(|topic| {
        !topic.config.cleanup_policy.compact
            && takes_dead_letters(&broker.node().metadata(), &topic.info.name)
    });
    let topic = topic.ok_or(ServiceError::new(
        ErrorCode::InvalidConfig,
        "the topic is missing, is compacted, or lacks errors.deadletterqueue.group.enable=true",
    ))?;
    // Write no dead-letter records if the group is consuming its own dead-letter topic. The records would loop forever.
    if topic.info.id == queue.id().topic_id {
        return Ok(None);
    }

    let (found, next) = read(queue, dead).await?;
    // The letter of a job gets a header that lets a redrive submit it again under its ID.
    let reuse = match &queue.driver {
        Some(driver) => driver.reuse_headers(broker, queue, &found).await?,
        None => HashMap::new(),
    };

    let mut found = found.into_iter().peekable();
    let mut dead_letters = Vec::new();
    for dead in dead.iter().take_while(|dead| dead.offset < next) {
        let original = found.next_if(|record| record.offset == dead.offset);
        let record = if settings.copies_records { original } else { None };
        let mut letter = dead_letter(queue, dead, record, reuse.get(&dead.offset));
        if letter.batch_bytes() > topic.config.max_message_bytes as usize {
            make_room(broker, &topic).await?;
            letter = dead_letter(queue, dead, None, None);
        }
        dead_letters.push(letter);
    }

    let max_bytes = topic.config.max_message_bytes as usize;
    let index = queue.id().index % topic.info.partitions.len() as i32;
    let mut written = 0;
    for batch in records::pack(dead_letters.iter(), max_bytes, None, broker.clock.now_ms()) {
        match produce(&Caller::of(broker), &topic.info, index, &batch, Durability::Synced).await {
            Ok(_) => written += batch.record_count() as usize,
            Err(error) if written == 0 => return Err(error),
            Err(_) => break,
        }
    }
    broker.metrics.dead_letters.inc_by(written as u64);
    Ok(Some(written))
}

/// A record can fit into its queue and not into a dead letter, which has more headers and no compression. Unless somebody has
/// set the dead-letter topic's limit, this raises it, and fails so that the write is repeated.
async fn make_room(broker: &Arc<Broker>, topic: &Topic) -> Result<(), ServiceError> {
    let max_bytes = bounded::MAX_RECORD_BYTES + HEADER_BYTES;
    if topic.info.configs.contains_key(MAX_MESSAGE_BYTES)
        || topic.config.max_message_bytes as usize >= max_bytes
    {
        return Ok(());
    }

    let setting = (MAX_MESSAGE_BYTES.into(), Some(max_bytes.to_string().into()));
    alter(&Caller::of(broker), TOPIC, topic.name(), vec![setting]).await?;
    Err(ServiceError::new(
        ErrorCode::MessageTooLarge,
        "raised the topic's max.message.bytes for a large record",
    ))
}

/// Reads the first records of `dead`. Also returns the offset below which all that still exist were found.
pub async fn read(queue: &HostedQueue, dead: &[Dead]) -> Result<(Vec<ConsumedRecord>, i64), ServiceError> {
    let offsets: Vec<_> = dead.iter().map(|record| record.offset).collect();
    local_log::run_downloading(&queue.partition, DOWNLOAD_TIMEOUT, move |partition| {
        let (batches, next) = local_log::read(partition, offsets[0], READ_BYTES, Isolation::ReadUncommitted)?;
        let bytes = batches.iter().map(|batch| batch.to_bytes()).collect::<Vec<_>>().concat().into();

        let position = (partition.topic(), partition.index());
        let mut limit = MAX_WRITE_BYTES;
        let picked =
            bounded::pick(bytes, position, &mut limit, |offset| offsets.binary_search(&offset).is_ok())
                .map_err(corrupt)?;
        Ok((picked.records, picked.rest.unwrap_or(next)))
    })
    .await
}

/// Builds the dead-letter record for a failed record. Without `record`, it is marked as having no contents.
pub fn dead_letter(
    queue: &HostedQueue,
    Dead { offset, count, cause, reason }: &Dead,
    record: Option<ConsumedRecord>,
    reuse: Option<&String>,
) -> ProducedRecord {
    let message = match cause {
        Cause::Rejected => "rejected by its reader",
        Cause::Released => "delivery limit reached: released by its reader",
        Cause::Expired => "delivery limit reached: its lock ran out",
        Cause::Abandoned => "delivery limit reached: its reader left",
        Cause::TimeToLive => "its time to live ended",
        Cause::Overflow => "its queue was too long",
    };
    let facts = [
        ("topic", queue.partition.topic().to_string()),
        ("partition", queue.id().index.to_string()),
        ("offset", offset.to_string()),
        ("group", queue.group.clone()),
        ("delivery.count", count.to_string()),
        ("message", reason.as_ref().map_or(message.to_owned(), |reason| format!("{message}: {reason}"))),
    ];
    let facts = facts.into_iter().chain(record.is_none().then(|| (OMITTED, "true".to_owned())));

    let mut dead_letter = record.map(copy).unwrap_or_default();
    if let Some(reuse) = reuse {
        dead_letter.headers.retain(|(name, _)| name != REUSE);
        dead_letter.headers.push((REUSE.into(), Some(reuse.clone().into())));
    }
    dead_letter
        .headers
        .extend(facts.map(|(name, value)| (format!("{PREFIX}{name}").into(), Some(value.into()))));
    dead_letter
}

/// Copies a record. Drops the dead-letter headers, the headers that delay delivery or restrict it to one group, the
/// time to live, the conditions and the ID of its append, and any malformed delivery headers.
fn copy(ConsumedRecord { key, value, mut headers, .. }: ConsumedRecord) -> ProducedRecord {
    headers.retain(|(name, value)| {
        !name.starts_with(PREFIX.as_bytes())
            && delivery_headers::parse_delivery_header(name, value.as_deref().unwrap_or_default()).is_ok()
            && ![DELAY, DELIVER_AT, ONLY_GROUP, TIME_TO_LIVE].contains(&&name[..])
            && !INDEX_HEADERS.contains(&&name[..])
    });
    ProducedRecord { key, value, headers, ..ProducedRecord::default() }
}

/// The name of the consumer group that tracks redrives for a share group. To redrive a dead-letter record is to resend
/// it to its source topic. The consumer group's committed offsets show which records have been redriven.
pub fn redrive_group(group: &str) -> String {
    format!("{group}{REDRIVE_SUFFIX}")
}

/// What a redrive does with one dead-letter record.
pub(crate) enum RedriveAction {
    /// Produce the record to the given topic. The record carries a mark that makes other share groups skip it.
    To(String, ProducedRecord),
    /// Skip the dead-letter record, because it holds no copy of the original record's contents.
    Omitted,
    /// Skip it: the source topic is compacted, not consumed by the group, or not visible to the user.
    Rejected,
    /// Skip the dead-letter record, because it does not belong to this group.
    Foreign,
}

/// Decides how to redrive a dead-letter record (resend it to its source topic). The predicate `takes` selects the
/// allowed topics. It must reject topics that the group does not consume, or a user could write to them by forging
/// dead-letter records. It must also reject compacted topics, where an old record could replace newer values for its
/// key.
pub(crate) fn redrive_action(
    group: &str,
    dead_letter: ConsumedRecord,
    takes: impl Fn(&str) -> bool,
) -> RedriveAction {
    let fact = |fact: &str| {
        let (_, value) = dead_letter
            .headers
            .iter()
            .rfind(|(name, _)| name.strip_prefix(PREFIX.as_bytes()) == Some(fact.as_bytes()))?;
        str::from_utf8(value.as_deref()?).ok()
    };

    if fact("group") != Some(group) {
        return RedriveAction::Foreign;
    }
    let Some(topic) = fact("topic").map(str::to_owned) else {
        return RedriveAction::Foreign;
    };
    if fact(OMITTED).is_some() {
        return RedriveAction::Omitted;
    }
    if !takes(&topic) {
        return RedriveAction::Rejected;
    }

    let partition = fact("partition").and_then(|index| index.parse().ok());
    let mut record = ProducedRecord { partition, ..copy(dead_letter) };
    record.headers.extend(
        [(ONLY_GROUP, group), (DELAY, "0")]
            .map(|(name, value)| (Bytes::from_static(name), Some(value.to_owned().into()))),
    );
    RedriveAction::To(topic, record)
}
