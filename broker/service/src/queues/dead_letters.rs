//! Dead letters: copies of the records that a share group gave up on, with the headers of KIP-1191, and their way back.

use std::sync::Arc;

use alluvium_formats::{
    records,
    records::{
        bounded,
        json::{ConsumedRecord, ProducedRecord},
    },
};
use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use consumer_groups::share::Cause;
use replication::Isolation;

use super::{
    hosted::{Hosted, Settings},
    reading::{self, DELAY, DELIVER_AT, ONLY_GROUP, READ_BYTES, damaged},
};
use crate::{broker::Broker, caller::Caller, error::Refused, groups::settings::takes_dead_letters};

/// Begins the names of the headers that a dead letter has besides those of its record.
const PREFIX: &str = "__dlq.errors.";
/// The header of a letter without its record.
const OMITTED: &str = "record.omitted";

/// About how much memory the letters take that are written at a time.
const LETTERS_BYTES: usize = 4 << 20;

/// A record that has failed for good.
pub(super) struct Dead {
    pub(super) offset: i64,
    /// Its deliveries.
    pub(super) count: i16,
    pub(super) cause: Cause,
    /// What its consumer said.
    pub(super) reason: Option<Arc<str>>,
}

/// Writes the letters of the first few of these records. Returns of how many; `None` if the group has no topic for them.
pub(super) async fn write(
    broker: &Arc<Broker>,
    queue: &Hosted,
    settings: &Settings,
    dead: &[Dead],
) -> Result<Option<usize>, Refused> {
    if settings.dead_letters.is_empty() {
        return Ok(None);
    }
    let topic = broker.partitions.topic(&settings.dead_letters).filter(|it| {
        !it.config.cleanup_policy.compact && takes_dead_letters(&broker.node.metadata(), &it.info.name)
    });
    let topic = topic.ok_or(Refused::new(
        ErrorCode::InvalidConfig,
        "the topic is missing, is compacted, or lacks errors.deadletterqueue.group.enable=true",
    ))?;
    // A group that reads its own dead letters would make new ones for ever.
    if topic.info.id == queue.id().0 {
        return Ok(None);
    }
    let offsets: Vec<_> = dead.iter().map(|it| it.offset).collect();
    let (found, next) = reading::aside(&queue.partition, move |partition| {
        let (batches, next) = reading::read(partition, offsets[0], READ_BYTES, Isolation::ReadUncommitted)?;
        let bytes = batches.iter().map(|batch| batch.to_bytes()).collect::<Vec<_>>().concat().into();
        let (place, mut room) = ((partition.topic(), partition.index()), LETTERS_BYTES);
        let picked = bounded::pick(bytes, place, &mut room, |it| offsets.binary_search(&it).is_ok())
            .map_err(damaged)?;
        Ok((picked.records, picked.rest.unwrap_or(next)))
    })
    .await?;
    let (mut found, max_bytes) = (found.into_iter().peekable(), topic.config.max_message_bytes as usize);
    let letters = dead.iter().take_while(|it| it.offset < next).map(|dead| {
        let record = found.next_if(|record| record.offset == dead.offset).filter(|_| settings.copies_records);
        Some(letter(queue, dead, record))
            .filter(|letter| letter.batch_bytes() <= max_bytes)
            .unwrap_or_else(|| letter(queue, dead, None))
    });
    let letters: Vec<_> = letters.collect();
    let index = queue.id().1 % topic.info.partitions.len() as i32;
    let mut written = 0;
    for batch in records::pack(letters.iter(), max_bytes, None, broker.clock.now_ms()) {
        match Caller::of(broker).produce(&topic.info, index, &batch).await {
            Ok(_) => written += batch.record_count() as usize,
            Err(refused) if written == 0 => return Err(refused),
            Err(_) => break,
        }
    }
    broker.metrics.dead_letters.inc_by(written as u64);
    Ok(Some(written))
}

fn letter(
    queue: &Hosted,
    Dead { offset, count, cause, reason }: &Dead,
    record: Option<ConsumedRecord>,
) -> ProducedRecord {
    let message = match cause {
        Cause::Rejected => "rejected by its reader",
        Cause::Released => "delivery limit reached: released by its reader",
        Cause::Expired => "delivery limit reached: its lock ran out",
        Cause::Abandoned => "delivery limit reached: its reader left",
    };
    let facts = [
        ("topic", queue.partition.topic().to_string()),
        ("partition", queue.id().1.to_string()),
        ("offset", offset.to_string()),
        ("group", queue.group.clone()),
        ("delivery.count", count.to_string()),
        ("message", reason.as_ref().map_or(message.to_owned(), |reason| format!("{message}: {reason}"))),
    ];
    let facts = facts.into_iter().chain(record.is_none().then(|| (OMITTED, "true".to_owned())));
    let mut letter = record.map(copy).unwrap_or_default();
    letter.headers.extend(facts.map(|(name, value)| (format!("{PREFIX}{name}").into(), Some(value.into()))));
    letter
}

/// A record without the headers that were meant for its last way.
fn copy(ConsumedRecord { key, value, mut headers, .. }: ConsumedRecord) -> ProducedRecord {
    headers.retain(|(name, value)| {
        !name.starts_with(PREFIX.as_bytes())
            && reading::wish(name, value.as_deref().unwrap_or_default()).is_ok()
            && ![DELAY, DELIVER_AT, ONLY_GROUP].contains(&&name[..])
    });
    ProducedRecord { key, value, headers, ..ProducedRecord::default() }
}

/// The group whose offsets say how far the dead letters of a share group were sent back.
pub fn redrive_group(group: &str) -> String {
    format!("{group}.redrive")
}

/// What becomes of a dead letter when those of a group are sent back.
pub enum Return {
    /// This record goes to this topic. No other share group gets it.
    To(String, ProducedRecord),
    /// It does not have its record.
    Omitted,
    /// It names a topic that is compacted, that the group does not read, or that the user may not see.
    Refused,
    /// It is not of this group.
    Foreign,
}

/// `takes`: whether the group has a queue over a topic, and that is not compacted. A user who may write letters must not reach other
/// topics by them, and in a compacted topic an old record would replace the newer ones of its key.
pub fn way_back(group: &str, letter: ConsumedRecord, takes: impl Fn(&str) -> bool) -> Return {
    let fact = |fact: &str| {
        let (_, value) = letter
            .headers
            .iter()
            .rfind(|(name, _)| name.strip_prefix(PREFIX.as_bytes()) == Some(fact.as_bytes()))?;
        str::from_utf8(value.as_deref()?).ok()
    };
    let Some(topic) = fact("topic").filter(|_| fact("group") == Some(group)).map(str::to_owned) else {
        return Return::Foreign;
    };
    if fact(OMITTED).is_some() {
        return Return::Omitted;
    }
    if !takes(&topic) {
        return Return::Refused;
    }
    let partition = fact("partition").and_then(|index| index.parse().ok());
    let mut record = ProducedRecord { partition, ..copy(letter) };
    record.headers.extend(
        [(ONLY_GROUP, group), (DELAY, "0")]
            .map(|(name, value)| (Bytes::from_static(name), Some(value.to_owned().into()))),
    );
    Return::To(topic, record)
}
