//! Validates records up front, so that an invalid one fails the request before any partition is written.

use alluvium_formats::{records::json::ProducedRecord, time::Rfc3339};
use alluvium_protocol::ErrorCode;
use log_store::batch::{ProduceRules, RejectionReason};

use crate::{error::ServiceError, partitions::Topic, queues::reading::parse_delivery_header};

/// Checks whether `append` would accept a record.
pub fn validate_record(topic: &Topic, record: &ProducedRecord, now_ms: i64) -> Result<(), ServiceError> {
    record.partition.map(|index| topic.check_partition(index)).transpose()?;
    let max_bytes = topic.config.max_message_bytes;
    if record.batch_bytes() > max_bytes as usize {
        let message = format!("the record is larger than max.message.bytes={max_bytes}");
        return Err(ServiceError::new(ErrorCode::MessageTooLarge, message));
    }
    ProduceRules::new(&topic.config, false)
        .check_record(record.timestamp.unwrap_or(now_ms), record.key.is_none(), now_ms)
        .map_err(error_for)?;
    record.headers.iter().try_for_each(|(name, value)| {
        parse_delivery_header(name, value.as_deref().unwrap_or_default())
            .map(drop)
            .map_err(ServiceError::invalid)
    })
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
        RejectionReason::LogAppendTime => ServiceError::new(ErrorCode::InvalidTimestamp, reason.to_string()),
    }
}
