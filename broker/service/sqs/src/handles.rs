//! The leader epoch in the receipt handles of a queue with `write.caching`.
//!
//! A handle deletes its message even after its lock has ended. If that message was lost, the epoch keeps the handle from
//! deleting the new one at the same offset.

use alluvium_service_core::{broker::BrokerInternals, caller::Caller, partitions::losses};
use alluvium_service_queues::queues::api::Receipt;

const SEPARATOR: char = '~';

/// The text of a receipt handle, which `Receipt::parse` accepts.
pub fn receipt_handle(caller: &Caller, receipt: &Receipt) -> String {
    match losses::leader_epoch(caller.broker.node(), receipt.partition) {
        Some(epoch) => format!("{epoch}{SEPARATOR}{receipt}"),
        None => receipt.to_string(),
    }
}

/// The member ID in a parsed handle, and the leader epoch that may precede it.
pub(super) struct Holder<'a> {
    pub(super) member: &'a str,
    pub(super) leader_epoch: Option<i32>,
}

impl<'a> Holder<'a> {
    pub(super) fn parse(text: &'a str) -> Self {
        match text.split_once(SEPARATOR) {
            Some((epoch, member)) => Self { member, leader_epoch: epoch.parse().ok() },
            None => Self { member: text, leader_epoch: None },
        }
    }
}
