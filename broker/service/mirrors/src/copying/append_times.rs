//! Gives each copied batch the time from which the source counts its retention.
//!
//! That time is stored as the batch's append time. So it reaches the followers and the bucket as any append time does,
//! and retention needs no rule for copies.
//!
//! For Kafka, it is a segment's largest timestamp. For Alluvium, it is the last append there, if that is later. If an
//! Alluvium does not report that time, retention counts from the copy.

use alluvium_client::connection::{Connection, ConnectionError, versions_request};
use alluvium_protocol::messages::fetch::AppendTime;
use log_store::RecordBatch;
use replication::{CopiedBatch, metadata::features::JOBS};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SourceKind {
    /// It counts from a segment's largest timestamp.
    Kafka,
    /// It counts from a segment's last append, if that is later.
    Alluvium,
}

pub(crate) async fn source_kind(connection: &Connection) -> Result<SourceKind, ConnectionError> {
    // Every version of Alluvium lists this feature, and Kafka has none of that name.
    let features = connection.request(&versions_request()).await?.supported_features;
    let is_alluvium = features.iter().any(|feature| &*feature.name == JOBS);
    Ok(if is_alluvium { SourceKind::Alluvium } else { SourceKind::Kafka })
}

/// The times of one partition. They never decrease, because the source deletes no batch before an earlier one.
#[derive(Default)]
pub(crate) struct AppendTimes {
    latest_ms: Option<i64>,
}

impl AppendTimes {
    /// Gives each batch its append time. `reported` has the last append time of each of the source's segments, from the
    /// Fetch response. Where the time is unknown it is now, so that no record expires early.
    pub(crate) fn date(
        &mut self,
        batches: Vec<RecordBatch>,
        source_kind: SourceKind,
        reported: &[AppendTime],
        now_ms: i64,
    ) -> Vec<CopiedBatch> {
        let mut copied = Vec::with_capacity(batches.len());
        for batch in batches {
            if batch.record_count() > 0 {
                let source_ms = match source_kind {
                    SourceKind::Kafka => Some(batch.max_timestamp()),
                    SourceKind::Alluvium => {
                        let segment = reported.iter().find(|time| time.end_offset >= batch.next_offset());
                        segment.map(|time| time.last_append_ms)
                    }
                };
                let known_ms = source_ms.filter(|time_ms| (0..now_ms).contains(time_ms));
                self.latest_ms = self.latest_ms.max(Some(known_ms.unwrap_or(now_ms)));
            }
            copied.push(CopiedBatch { batch, appended_ms: self.latest_ms.unwrap_or(now_ms) });
        }
        copied
    }
}
