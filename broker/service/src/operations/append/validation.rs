//! Validates records up front, so that an invalid one fails the request before any partition is written.

use alluvium_formats::{records::json::ProducedRecord, time::Rfc3339};
use alluvium_protocol::ErrorCode;
use log_store::batch::{self, BatchBuilder, BatchError, ProduceRules, RefusalReason};

use crate::{error::ServiceError, partitions::Topic, queues::reading::parse_delivery_header};

/// Records per call of the log's validation, which reports at most this many.
const CHUNK_RECORDS: usize = 1000;

/// Checks whether `append` would accept a record.
pub fn validate_record(topic: &Topic, record: &ProducedRecord, now_ms: i64) -> Result<(), ServiceError> {
    validate(topic, std::slice::from_ref(record), now_ms).collect()
}

/// Yields one result per record.
pub(super) fn validate(
    topic: &Topic,
    records: &[ProducedRecord],
    now_ms: i64,
) -> impl Iterator<Item = Result<(), ServiceError>> {
    let rejections =
        records.chunks(CHUNK_RECORDS).flat_map(move |chunk| log_rejections(topic, chunk, now_ms));
    records.iter().zip(rejections).map(move |(record, rejection)| {
        record.partition.map(|index| topic.check_partition(index)).transpose()?;
        let max_bytes = topic.config.max_message_bytes;
        if record.batch_bytes() > max_bytes as usize {
            let message = format!("the record is larger than max.message.bytes={max_bytes}");
            return Err(ServiceError::new(ErrorCode::MessageTooLarge, message));
        }
        if let Some(reason) = rejection {
            return Err(error_for(reason));
        }
        record.headers.iter().try_for_each(|(name, value)| {
            parse_delivery_header(name, value.as_deref().unwrap_or_default())
                .map(drop)
                .map_err(ServiceError::invalid)
        })
    })
}

/// Runs the log's own record validation. Only timestamps and the presence of keys matter to it, so the batch that it
/// gets has no payload.
fn log_rejections(topic: &Topic, records: &[ProducedRecord], now_ms: i64) -> Vec<Option<RefusalReason>> {
    let mut builder = BatchBuilder::default();
    for record in records {
        builder.append(record.timestamp.unwrap_or(now_ms), record.key.as_ref().map(|_| &[][..]), None, &[]);
    }
    let rules = ProduceRules {
        max_message_bytes: u64::MAX,
        segment_bytes: u64::MAX,
        compression: None,
        ..ProduceRules::new(&topic.config, false)
    };
    let mut rejections = vec![None; records.len()];
    match batch::validate_short(builder.build().to_bytes(), &rules, now_ms) {
        Err(BatchError::Refused(rejected)) => {
            rejected.iter().for_each(|it| rejections[it.index as usize] = Some(it.reason));
        }
        // The timestamps are too far apart for one batch.
        Err(BatchError::TimestampOverflow { .. }) if records.len() > 1 => {
            return records.chunks(1).flat_map(|record| log_rejections(topic, record, now_ms)).collect();
        }
        _ => {}
    }
    rejections
}

fn error_for(reason: RefusalReason) -> ServiceError {
    match reason {
        RefusalReason::NullKey => {
            ServiceError::new(ErrorCode::InvalidRecord, "a compacted topic needs a key")
        }
        RefusalReason::Timestamp { timestamp, latest, .. } => {
            let (side, setting) = if timestamp > latest { ("ahead", "after") } else { ("back", "before") };
            let message = format!(
                "timestamp {} is further {side} than message.timestamp.{setting}.max.ms allows",
                Rfc3339(timestamp)
            );
            ServiceError::new(ErrorCode::InvalidTimestamp, message)
        }
        RefusalReason::LogAppendTime => ServiceError::new(ErrorCode::InvalidTimestamp, reason.to_string()),
    }
}
