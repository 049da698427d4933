//! Tracks one partition during `mirror return`: which of the records of this cluster (*here*) the mirror's source has already,
//! and which offset there corresponds to one here.
//!
//! Both logs have the same offsets up to the *copy's end*, where the mirror stopped. After it, a return appends only the
//! committed records, without markers, so the offsets drift apart. It always uses the same producer ID, and numbers the
//! records from the copy's end, so a later run can tell its batches at the source from those of other producers.

use alluvium_client::{TopicPartition, failure::Failure};
use alluvium_formats::records::json::ConsumedRecord;
use alluvium_protocol::ErrorCode;
use log_store::RecordBatch;

use super::{
    Job,
    log::{self, Read, Records},
    state::{Producer, Topic},
};
use crate::commands::mirror::unhealthy;

/// How often a comparison saves its cursor as a *waypoint*. To translate an offset, only the records since the last
/// waypoint are read.
const RECORDS_PER_WAYPOINT: i64 = 2048;

/// Corresponding positions in both logs.
#[derive(Clone, Copy, Default)]
pub(super) struct Cursor {
    pub(super) here: i64,
    pub(super) source: i64,
    /// The committed records between the copy's end and `here`, and their size.
    pub(super) records: i64,
    pub(super) bytes: i64,
}

impl Cursor {
    /// Moves past a record of this cluster, which takes one offset at the source.
    pub(super) fn pass(&mut self, record: &ConsumedRecord) {
        self.here = record.offset + 1;
        self.source += 1;
        self.records += 1;
        self.bytes += log::size_of(record) as i64;
    }
}

/// The sequence number of the record that has this many before it. Sequence numbers wrap to 0 after `i32::MAX`.
pub(super) fn sequence(records: i64) -> i32 {
    (records & i64::from(i32::MAX)) as i32
}

pub(super) struct Transfer<'a> {
    pub(super) job: &'a Job<'a>,
    pub(super) topic: &'a Topic,
    pub(super) partition: TopicPartition,
    /// The producer that appends at the source. `None` until a run has blocked writes here.
    pub(super) producer: Option<Producer>,
    /// Below this offset, both logs have the same offsets.
    pub(super) copy_end: i64,
    /// Where the records end here. It is final once the topic is blocked.
    pub(super) end: i64,
    /// The source has the records before it.
    pub(super) cursor: Cursor,
    /// The cursor before this run appended anything.
    pub(super) found: Cursor,
    /// Where the preview expects the cursor to end.
    pub(super) planned: Cursor,
    /// The offset at the source up to which it has acknowledged this run's batches.
    pub(super) acknowledged: i64,
    /// Earlier cursors, in order. Between two of them, the source has only records, and no markers.
    waypoints: Vec<Cursor>,
}

impl<'a> Transfer<'a> {
    /// The comparison with the source will begin at `first_marker`, where the abort markers at the copy's end begin. A
    /// failover may have written those, and the source may have records at their offsets.
    pub(super) fn new(
        job: &'a Job<'a>,
        topic: &'a Topic,
        partition: TopicPartition,
        first_marker: i64,
        end: i64,
    ) -> Self {
        let copy_end = topic.copy_end(partition.partition);
        let start = Cursor { here: copy_end, source: copy_end, records: 0, bytes: 0 };
        Self {
            job,
            topic,
            partition,
            producer: topic.producer,
            copy_end,
            end,
            cursor: Cursor { source: first_marker, ..start },
            found: start,
            planned: start,
            acknowledged: copy_end,
            waypoints: vec![start],
        }
    }

    pub(super) fn new_records(&self) -> i64 {
        self.planned.records - self.found.records
    }

    pub(super) fn new_bytes(&self) -> i64 {
        self.planned.bytes - self.found.bytes
    }

    /// The records that follow the cursor.
    pub(super) fn remaining(&self) -> Records<'a> {
        Records::new(&self.job.here, &self.partition, self.cursor.here..self.end)
    }

    /// Moves the cursor in either direction, and makes it the last waypoint.
    pub(super) fn move_to(&mut self, cursor: Cursor) {
        while self.waypoints.last().is_some_and(|last| last.source >= cursor.source) {
            self.waypoints.pop();
        }
        self.waypoints.push(cursor);
        self.cursor = cursor;
    }

    /// The offset at the source of the first committed record at or after `offset`. All records must be there.
    pub(super) async fn translate(&self, offset: i64) -> Result<i64, Failure> {
        if offset <= self.copy_end {
            return Ok(offset);
        }
        if offset >= self.cursor.here {
            return Ok(self.cursor.source);
        }

        let mut cursor = self.waypoints[self.waypoints.partition_point(|point| point.here <= offset) - 1];
        let mut records = Records::new(&self.job.here, &self.partition, cursor.here..offset);
        while let Some(record) = records.next().await? {
            cursor.pass(&record);
        }
        Ok(cursor.source)
    }

    /// Moves the cursor to the source's end. Fails if it finds anything there but abort markers and the records that a
    /// return has appended.
    pub(super) async fn compare(&mut self) -> Result<(), Failure> {
        let job = self.job;
        let mut own = self.remaining();
        let mut offset = self.cursor.source;
        loop {
            let page = match log::fetch(&job.source, &self.partition, offset, Read::All).await {
                Err(failure) if failure.error_code() == Some(ErrorCode::OffsetOutOfRange) => {
                    // The source has either deleted this offset, or ends before it.
                    let held = job.source.watermarks(std::slice::from_ref(&self.partition)).await?;
                    let (start, end) = held[&self.partition];
                    if start <= offset {
                        return Err(self.source_is_shorter(end));
                    }
                    offset = start;
                    continue;
                }
                page => page?,
            };

            for (batch, _) in &page.batches {
                self.compare_batch(batch, &mut own).await?;
                offset = batch.next_offset();
            }
            let has_open_transaction = (0..page.end).contains(&page.last_stable);
            if has_open_transaction {
                let reason = format!("a transaction is open at the source, at offset {}", page.last_stable);
                return Err(self.refusal("OPEN_TRANSACTION", &reason).hint("wait until it has been aborted"));
            }
            if page.batches.is_empty() || offset >= page.end {
                self.skip_known(page.end, &mut own).await?;
                return if page.end < self.copy_end { Err(self.source_is_shorter(page.end)) } else { Ok(()) };
            }
        }
    }

    /// Moves the cursor past a batch of the source. `own` has this cluster's records from the cursor on.
    async fn compare_batch(&mut self, batch: &RecordBatch, own: &mut Records<'_>) -> Result<(), Failure> {
        let header = batch.header();
        // Alluvium's compaction leaves such a batch in place of those that it has emptied.
        if header.record_count == 0 && !header.has_producer() {
            return Ok(());
        }

        if log::is_abort_marker(batch) {
            self.skip_known(header.base_offset, own).await?;
            self.cursor.source = header.next_offset();
            if self.cursor.source > self.copy_end {
                self.move_to(self.cursor);
            }
            return Ok(());
        }

        let is_from_return = self.producer.is_some_and(|producer| producer.id == header.producer_id);
        if !is_from_return || header.base_offset < self.copy_end {
            return Err(self.written_by_others(header.base_offset.max(self.cursor.source)));
        }

        // The source may have compacted or deleted offsets before this batch. If the sequence number counts exactly those,
        // they were a return's too.
        self.cursor.source = self.cursor.source.max(self.copy_end);
        let missing_offsets = header.base_offset - self.cursor.source;
        if header.base_sequence != sequence(self.cursor.records + missing_offsets) {
            return Err(self.written_by_others(self.cursor.source));
        }

        for theirs in log::decode(&self.partition, batch)? {
            if theirs.offset < self.cursor.source {
                continue;
            }
            self.skip_to(theirs.offset, own).await?;

            let ours = self.take(own).await?;
            let has_same_time = header.is_log_append_time() || ours.timestamp == theirs.timestamp;
            if !has_same_time
                || ours.key != theirs.key
                || ours.value != theirs.value
                || ours.headers != theirs.headers
            {
                return Err(self.source_differs(theirs.offset));
            }
        }
        self.skip_to(header.next_offset(), own).await
    }

    /// Moves the cursor over offsets that the source no longer has, where no later sequence number shows who wrote them.
    /// Fails unless this run wrote them itself.
    async fn skip_known(&mut self, offset: i64, own: &mut Records<'_>) -> Result<(), Failure> {
        if offset > self.cursor.source.max(self.acknowledged) {
            let first = self.cursor.source;
            let last = offset - 1;
            let reason = format!(
                "the source has had offsets {first} to {last} since the promotion, and has deleted them, so they cannot \
                 be compared"
            );
            return Err(self.refusal("SOURCE_WAS_WRITTEN", &reason));
        }

        self.cursor.source = self.cursor.source.max(offset.min(self.copy_end));
        self.skip_to(offset, own).await
    }

    async fn skip_to(&mut self, offset: i64, own: &mut Records<'_>) -> Result<(), Failure> {
        while self.cursor.source < offset {
            self.take(own).await?;
        }
        Ok(())
    }

    /// Returns this cluster's next record, which belongs at the source's offset `cursor.source`, and moves past it.
    async fn take(&mut self, own: &mut Records<'_>) -> Result<ConsumedRecord, Failure> {
        let record = own.next().await?.ok_or_else(|| self.source_differs(self.cursor.source))?;
        self.cursor.pass(&record);
        if self.cursor.records % RECORDS_PER_WAYPOINT == 0 {
            self.move_to(self.cursor);
        }
        Ok(record)
    }

    pub(super) fn refusal(&self, name: &str, reason: &str) -> Failure {
        refusal(&self.partition, name, reason)
    }

    fn written_by_others(&self, offset: i64) -> Failure {
        foreign(&self.partition, offset)
    }

    fn source_differs(&self, offset: i64) -> Failure {
        let reason = format!(
            "an earlier return has appended the source's record at offset {offset}, which is no longer here; compaction \
             removes records after --cancel"
        );
        self.refusal("SOURCE_DIFFERS", &reason)
    }

    fn source_is_shorter(&self, end: i64) -> Failure {
        let expected = self.cursor.source.max(self.copy_end);
        let reason = format!("the source has lost records: it ends at offset {end} instead of {expected}");
        self.refusal("SOURCE_IS_SHORTER", &reason)
    }
}

pub(super) fn refusal(partition: &TopicPartition, name: &str, reason: &str) -> Failure {
    unhealthy(name, &partition.topic, format!("{partition} cannot return: {reason}"))
}

pub(super) fn foreign(partition: &TopicPartition, offset: i64) -> Failure {
    let reason = format!("others have written to it at the source, from offset {offset} on");
    refusal(partition, "SOURCE_WAS_WRITTEN", &reason)
        .hint("the two logs have diverged: copy the missing records with alluvium consume and produce")
}
