//! `share.max.records`, the length limit of a named queue. It applies to each partition.

use alluvium_protocol::ErrorCode;

use crate::{broker::Broker, configs::group_settings::GroupSettings, error::ServiceError};

pub(crate) fn limit(broker: &Broker, group: &str) -> Option<u64> {
    let image = broker.node.metadata();
    GroupSettings::of(&broker.config, &image, group).text("share.max.records").parse().ok()
}

/// Fails if `added` records do not fit. A batch that is larger than the limit fits into an empty queue, because it could
/// never be appended otherwise.
pub(crate) fn check(queue: &str, limit: Option<u64>, length: u64, added: u64) -> Result<(), ServiceError> {
    match limit.filter(|limit| length > 0 && length + added > *limit) {
        Some(limit) => Err(ServiceError::new(
            ErrorCode::ThrottlingQuotaExceeded,
            format!(
                "queue '{queue}' is full: the partition has {length} unfinished records (share.max.records={limit})"
            ),
        )),
        None => Ok(()),
    }
}
