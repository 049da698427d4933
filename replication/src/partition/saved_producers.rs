//! Saves the producer state along with checkpoints. Otherwise startup would have to read every batch header in the
//! active segment, which takes tens of thousands of disk reads with a cold page cache.
//!
//! ```text
//!  producers.raft   u64 replica | u64 term | u64 index | i64 next offset | a `.snapshot` | u32 CRC-32C of the preceding bytes
//! ```
//! The file is a cache: startup ignores it if it is corrupt or does not match the log. Older versions do not read it, but its
//! extension lets them delete it with the partition.

use std::sync::Arc;

use bytes::{Buf, BufMut};
use log_store::{
    GroupState, Log, LogId, batch::crc32c, data_directory::SAVED_PRODUCERS, producer_state::ProducerState,
};

use super::{
    Partition,
    marks::{Boundary, Role},
    recover::boundary_at,
};
#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{
    Tuning, lock,
    storage::background::{Files, Job},
};

/// The contents of the file.
pub(super) struct Saved {
    /// The last entry that `producers` reflects.
    pub(super) at: Boundary,
    pub(super) producers: ProducerState,
}

impl Partition {
    /// Returns a job that saves the current producer state, or `None` if no save is due. `end` is the log end recorded
    /// in the checkpoint that is being written. The caller must run the job after that checkpoint is complete.
    pub(crate) fn save_producers(self: &Arc<Self>, end: Option<LogId>, tuning: &Tuning) -> Option<Job> {
        test_hook! {
            if planted::has(Bug::ProducersNotKept) {
                return None;
            }
        }

        let mut marks = lock(&self.marks);
        let applied = marks.applied.filter(|applied| Some(*applied) <= end)?;

        // After a failure, some entries may be marked as applied without being reflected in the producer state. Do not
        // save such a state.
        let is_whole =
            matches!(marks.role, Role::Serving | Role::Waiting | Role::Stopping) && !self.is_broken();
        if !is_whole {
            return None;
        }

        let last_saved = marks.producers_saved;
        let is_due = applied.index >= last_saved + tuning.producer_snapshot_entries
            && self.log().bytes_after(last_saved) >= tuning.producer_snapshot_bytes;
        if !is_due {
            return None;
        }
        marks.producers_saved = applied.index;

        let mut bytes = Vec::new();
        bytes.put_u64(self.id.replica.0);
        bytes.put_u64(applied.term);
        bytes.put_u64(applied.index);
        bytes.put_i64(marks.high_watermark);
        bytes.extend(lock(&self.producers).to_snapshot());

        let this = Arc::clone(self);
        Some(Job::Run(Box::new(move |_| {
            bytes.put_u32(crc32c(&bytes));
            let written =
                this.in_directory(|_| this.host.files.replace(&this.directory(), SAVED_PRODUCERS, &bytes));
            if let Some(Err(error)) = written {
                tracing::debug!(%error, partition = ?this, "failed to save the producer state; it will be rebuilt from batch headers");
            }
        })))
    }
}

/// Reads the saved producer state and the log entry at which it was saved. That entry must still be in the log, later
/// than `purged`, and no later than `applied`. Otherwise returns `None`.
pub(super) fn read(
    state: &GroupState,
    log: &Log,
    files: &Files,
    purged: Option<LogId>,
    applied: LogId,
    now_ms: i64,
) -> Option<Saved> {
    let bytes = files.read(&state.directory(), SAVED_PRODUCERS)?;
    let (mut bytes, crc) = bytes.split_last_chunk()?;
    if crc32c(bytes) != u32::from_be_bytes(*crc) {
        return None;
    }

    let replica = bytes.try_get_u64().ok()?;
    let term = bytes.try_get_u64().ok()?;
    let index = bytes.try_get_u64().ok()?;
    let next_offset = bytes.try_get_i64().ok()?;
    let at = Boundary { log_id: LogId { term, index }, next_offset };

    let is_in_range = purged.is_none_or(|purged| purged.index < index) && index <= applied.index;
    if replica != state.replica.0 || !is_in_range || boundary_at(log, index).ok()? != at {
        return None;
    }

    let producers = ProducerState::from_snapshot(bytes, now_ms).ok()?;
    Some(Saved { at, producers })
}

#[cfg(test)]
mod tests {
    use log_store::disk::RealDisk;

    use super::*;
    use crate::{
        Node,
        tests::{Clock, options_on, partition, sequenced},
    };

    /// Startup loads the saved producer state if its file is intact. Whether or not the file is intact, the full
    /// producer state is recovered, including batches appended after the save.
    #[tokio::test]
    async fn startup_resumes_from_saved_producer_state() {
        let dir = tempfile::tempdir().unwrap();
        let start =
            async || Node::start(options_on(Arc::new(RealDisk), dir.path(), &Clock::new())).await.unwrap();
        let send = async |to: &Arc<Partition>, producer, sequence| {
            to.append_committed(sequenced(producer, 0, sequence, &["value"])).await.unwrap().base_offset
        };
        let node = start().await;
        let first = partition(&node, "orders").await;
        for sequence in 0..20 {
            send(&first, 1, sequence).await;
        }
        let (topic, saved) = (first.topic_id(), first.applied().last.unwrap().index);
        node.shutdown().await;
        drop((first, node));
        let path = dir.path().join("orders-0").join(SAVED_PRODUCERS);
        let whole = std::fs::read(&path).unwrap();
        let mut corrupt = whole.clone();
        corrupt[23] ^= 1;
        for (bytes, taken) in
            [(&whole[..], saved), (&whole, saved), (&corrupt, 0), (&whole[..9], 0), (&[], 0)]
        {
            std::fs::write(&path, bytes).unwrap();
            let node = start().await;
            let again = node.partition(topic, 0).unwrap();
            assert_eq!(lock(&again.marks).producers_saved, taken);
            assert_eq!((send(&again, 1, 17).await, send(&again, 2, 0).await), (17, 20));
            node.shutdown().await;
        }
    }
}
