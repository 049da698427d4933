//! The interface for a feature that stores the state of each record itself, as jobs do.
//!
//! The queue then only decides which record comes next. It learns of records in scans, which read a range of the log.

use std::{any::Any, collections::HashMap, convert::Infallible, ops::Range, sync::Arc};

use alluvium_formats::records::json::ConsumedRecord;
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{broker::Broker, error::ServiceError};
use bytes::Bytes;
use consumer_groups::share::queue::{RecordMeta, receipts::Settlement};
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::{AckRanges, AcquiredBatches, hosted::HostedQueue};

/// What a worker sends with its acknowledgement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// For `Accept`.
    pub result: Option<Bytes>,
    pub progress: Option<String>,
}

/// Why an acknowledgement did not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rejection {
    LockLost,
    Cancelled,
}

impl From<Rejection> for ServiceError {
    fn from(rejection: Rejection) -> Self {
        let reason = match rejection {
            Rejection::LockLost => {
                "the lock for a receipt has expired, or its record was already acknowledged"
            }
            Rejection::Cancelled => "the job was cancelled",
        };
        Self::new(ErrorCode::InvalidRecordState, reason)
    }
}

pub type Driven<'a, T> = BoxFuture<'a, Result<T, ServiceError>>;

/// Takes over the deliveries and acknowledgements of one loaded queue.
pub trait Driver: Any + Send + Sync {
    /// Runs for as long as the queue is loaded.
    fn run<'a>(&'a self, broker: &'a Arc<Broker>, queue: &'a Arc<HostedQueue>) -> Driven<'a, Infallible>;

    /// Called first, with the end of what earlier leaders have written.
    fn begin(&self, log_end: i64);

    /// Returns the offset below which `check_scanned` needs the hashes of keys. `end_scan` must follow.
    fn begin_scan(&self) -> i64;

    /// Removes the finished records from a scan, and marks those that have been started.
    fn check_scanned<'a>(
        &'a self,
        broker: &'a Arc<Broker>,
        queue: &'a Arc<HostedQueue>,
        records: &'a mut Vec<RecordMeta>,
        key_hashes: &'a [u128],
    ) -> Driven<'a, ()>;

    fn end_scan(&self, broker: &Broker, queue: &Arc<HostedQueue>);

    /// Stores the locks of records that were just acquired, and returns those to deliver. The write also proves that
    /// this node still leads.
    fn deliver<'a>(
        &'a self,
        broker: &'a Arc<Broker>,
        queue: &'a Arc<HostedQueue>,
        records: Vec<(RecordMeta, i16)>,
        member: &'a str,
        lock_ms: Option<i64>,
    ) -> Driven<'a, AcquiredBatches>;

    /// Returns the offsets for which the acknowledgement did not count.
    fn settle(
        &self,
        broker: &Arc<Broker>,
        queue: &Arc<HostedQueue>,
        member: &str,
        reports: Vec<(i64, Report)>,
        settlement: Settlement,
    ) -> Driven<'static, Vec<(i64, Rejection)>>;

    /// Applies the acknowledgements of a share session, even if the future is dropped.
    fn acknowledge(
        &self,
        broker: &Arc<Broker>,
        queue: &Arc<HostedQueue>,
        member: &str,
        acks: &AckRanges,
    ) -> Driven<'static, ()>;

    /// Ends the locks of a member whose share session has ended.
    fn abandon(&self, queue: &Arc<HostedQueue>, member: &str);

    /// Purges the start of `offsets`, and removes that part from it. Returns the number of records.
    fn purge<'a>(
        &'a self,
        broker: &'a Arc<Broker>,
        queue: &'a Arc<HostedQueue>,
        offsets: &'a mut Range<i64>,
    ) -> Driven<'a, u64>;

    /// The `alluvium-reuse` header for each failed record's dead letter, by offset. It lets a redrive use the record's
    /// key again.
    fn reuse_headers<'a>(
        &'a self,
        broker: &'a Arc<Broker>,
        queue: &'a Arc<HostedQueue>,
        records: &'a [ConsumedRecord],
    ) -> Driven<'a, HashMap<i64, String>>;
}
