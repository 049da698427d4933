//! Validates records up front, so that an invalid one fails the request before any partition is written.

use alluvium_formats::{records::json::ProducedRecord, time::Rfc3339};
use alluvium_protocol::ErrorCode;
use log_store::batch::{ProduceRules, RejectionReason};

use crate::{
    append::delivery_headers::parse_delivery_header,
    broker::Broker,
    error::ServiceError,
    keys::{
        checks::{CONDITIONS, Check},
        lifecycle::lifecycle_of,
    },
    partitions::Topic,
};

/// Checks whether `append` would accept a record.
pub fn validate_record(
    broker: &Broker,
    topic: &Topic,
    record: &ProducedRecord,
    now_ms: i64,
) -> Result<(), ServiceError> {
    if let Some(index) = record.partition {
        topic.check_partition(index)?;
    }
    validate_size(record, topic.config.max_message_bytes)?;
    let allows_zstd = false;
    ProduceRules::new(&topic.config, allows_zstd)
        .check_record(record.timestamp.unwrap_or(now_ms), record.key.is_none(), now_ms)
        .map_err(error_for)?;

    if topic.config.has_key_index {
        // A job without a key gets an ID, which decides its partition.
        let partition = if record.key.is_some() { record.partition } else { None };
        let headers = record.headers.iter().map(|(name, value)| (&name[..], value.as_deref()));
        Check::of(lifecycle_of(broker, topic), topic, partition, record.key.as_deref(), headers)
            .map_err(ServiceError::invalid)?;
    }

    let check_header = header_check(topic);
    for (name, value) in &record.headers {
        check_header(name, value.as_deref().unwrap_or_default()).map_err(ServiceError::invalid)?;
    }
    Ok(())
}

/// Rejects the headers that a topic cannot honour, in every protocol.
pub(super) fn header_check(topic: &Topic) -> fn(&[u8], &[u8]) -> Result<(), &'static str> {
    if topic.config.has_key_index {
        return |name, value| parse_delivery_header(name, value).map(drop);
    }
    |name, value| {
        if CONDITIONS.contains(&name) {
            return Err(
                "the topic has no key index (key.index.enable), so it cannot check alluvium-expect or alluvium-expect-end",
            );
        }
        parse_delivery_header(name, value).map(drop)
    }
}

pub fn validate_size(record: &ProducedRecord, max_bytes: u32) -> Result<(), ServiceError> {
    if record.batch_bytes() > max_bytes as usize {
        let message = format!("the record is larger than max.message.bytes={max_bytes}");
        return Err(ServiceError::new(ErrorCode::MessageTooLarge, message));
    }
    Ok(())
}

pub fn validate_delivery_headers(record: &ProducedRecord) -> Result<(), ServiceError> {
    for (name, value) in &record.headers {
        parse_delivery_header(name, value.as_deref().unwrap_or_default()).map_err(ServiceError::invalid)?;
    }
    Ok(())
}

fn error_for(reason: RejectionReason) -> ServiceError {
    match reason {
        RejectionReason::NullKey => {
            ServiceError::new(ErrorCode::InvalidRecord, "a compacted topic needs a key")
        }
        RejectionReason::Timestamp { timestamp, latest, .. } => {
            let (side, setting) = if timestamp > latest { ("ahead", "after") } else { ("back", "before") };
            let message = format!(
                "timestamp {} is further {side} than message.timestamp.{setting}.max.ms allows",
                Rfc3339(timestamp)
            );
            ServiceError::new(ErrorCode::InvalidTimestamp, message)
        }
        RejectionReason::Header(reason) => ServiceError::new(ErrorCode::InvalidRecord, reason),
        RejectionReason::LogAppendTime => ServiceError::new(ErrorCode::InvalidTimestamp, reason.to_string()),
    }
}
