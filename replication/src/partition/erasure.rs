//! A replica's part in an erasure: it hides the erased records from reads at once, and rewrites its segments.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use log_store::{
    BatchHeader, LogSlice, LogStoreError, coverage,
    erasure::Erasure,
    log::{Erased, Waiting},
};

use super::{Health, Partition, ReadOutcome};
use crate::{
    ReplicationError, lock,
    metadata::{MetadataImage, TopicInfo, slice_bytes},
    storage::pacer::PacedThread,
};

#[derive(Default)]
pub(super) struct ErasureState {
    /// Whether the topic ever had an erasure. It keeps `unfinished` off the read path of other topics.
    was_erased: AtomicBool,
    unfinished: ArcSwapOption<Hidden>,
    /// See [`Partition::erasures_begun`].
    begun: AtomicU64,
}

/// The records that reads must leave out.
pub(crate) struct Hidden {
    pub(crate) erasure: Arc<Erasure>,
    /// `Progress::begun`.
    pub(crate) begun: i64,
    /// Set once this replica's segments lack them. The bucket may still have them.
    is_rewritten: AtomicBool,
}

impl Hidden {
    pub(crate) fn is_rewritten(&self) -> bool {
        self.is_rewritten.load(Ordering::Acquire)
    }

    /// The batches of a read without the erased records, or `None` if they have none.
    pub(super) fn filter(&self, slices: &[LogSlice]) -> Result<Option<Bytes>, ReplicationError> {
        let parts = slices.iter().cloned().map(slice_bytes).collect::<Result<Vec<_>, _>>()?;
        let rest = self.erasure.apply_to_all(parts.concat().into());
        let rest =
            rest.map_err(|error| ReplicationError::Storage(format!("a batch with erased records: {error}")))?;
        coverage::mark_if("a read leaves erased records out", || rest.is_some());
        Ok(rest)
    }

    pub(super) fn hide_in(
        &self,
        outcome: &mut ReadOutcome,
        waiting: Waiting,
    ) -> Result<(), ReplicationError> {
        let is_in_files = outcome.slices.iter().any(|slice| matches!(slice, LogSlice::File { .. }));
        if is_in_files && waiting == Waiting::Never {
            outcome.slices.clear();
            outcome.bytes = 0;
            outcome.records = 0;
            outcome.would_wait = true;
            outcome.is_cut_short = true;
        } else if let Some(rest) = self.filter(&outcome.slices)? {
            outcome.bytes = rest.len();
            outcome.slices = vec![LogSlice::Bytes(rest)];
        }
        Ok(())
    }
}

impl Partition {
    /// Must be called before anything else can find the replica, and whenever the erasures change.
    pub(crate) fn follow_erasure(&self, image: &MetadataImage, topic: &TopicInfo) {
        let state = &self.erasure;
        if !image.erasures.topics.contains_key(&topic.directory()) {
            return;
        }

        let unfinished = image.erasures.unfinished.get(&topic.erasure_key(self.id.index));
        let known = state.unfinished.load().as_ref().map(|hidden| hidden.begun);
        let has_begun = unfinished.is_some_and(|unfinished| known != Some(unfinished.progress.begun));
        if has_begun || unfinished.is_none() {
            state.unfinished.store(unfinished.map(|unfinished| {
                Arc::new(Hidden {
                    erasure: Arc::clone(&unfinished.erasure),
                    begun: unfinished.progress.begun,
                    is_rewritten: AtomicBool::new(false),
                })
            }));
        }
        state.was_erased.store(true, Ordering::Release);
        if has_begun {
            state.begun.fetch_add(1, Ordering::Release);
        }
    }

    /// Whether the topic ever had an erasure, so that the log may have empty batches.
    pub fn was_erased(&self) -> bool {
        self.erasure.was_erased.load(Ordering::Acquire)
    }

    /// Changes when reads begin to leave further records out. What was derived from earlier reads is then out of date.
    pub fn erasures_begun(&self) -> u64 {
        self.erasure.begun.load(Ordering::Acquire)
    }

    /// The unfinished erasure. Call this before a read: the erasure may end during the read of an old file.
    pub(crate) fn hidden(&self) -> Option<Arc<Hidden>> {
        if self.was_erased() { self.erasure.unfinished.load_full() } else { None }
    }

    /// Identifies what reads of these offsets leave out, although the segments have it; 0 for nothing.
    pub(super) fn hidden_version(&self, offsets: &Range<i64>) -> u64 {
        let hidden = self.hidden().filter(|hidden| hidden.erasure.overlaps(offsets));
        hidden.map_or(0, |hidden| hidden.begun.unsigned_abs() + 1)
    }

    /// Whether this replica has applied all entries that can have one of the erased records, and the ends of their
    /// transactions. An emptied batch opens no transaction.
    pub(crate) fn has_applied(&self, erasure: &Erasure) -> bool {
        let marks = lock(&self.marks);
        // After an unclean election or a restore, the log may end before the offsets.
        let term = marks.applied.map_or(0, |applied| applied.term);
        erasure.parts.iter().all(|part| {
            let has_entries = marks.high_watermark >= part.end() || term > part.leader_epoch.term();
            has_entries && marks.last_stable() >= part.end().min(marks.high_watermark)
        })
    }

    /// Whether a batch from another file is one of this log's, or lies before its start.
    pub(crate) fn has_or_had(&self, header: &BatchHeader) -> bool {
        let log = self.log();
        let marks = lock(&self.marks);
        let terms = marks.all_terms(&log);
        let term = terms.iter().rfind(|term| term.start_offset < header.next_offset());
        let is_removed = header.next_offset() <= marks.deleted_to;
        is_removed
            || header.next_offset() <= marks.high_watermark
                && term.is_some_and(|term| term.term == header.leader_epoch().term())
    }

    /// Rewrites the segments that have erased records. Blocks.
    pub(crate) fn erase_segments(&self, hidden: &Hidden) -> Result<Erased, ReplicationError> {
        let space = &self.host.space;
        let mut thread = PacedThread::new(self.pacer());
        let mut lacks_space = None;
        let mut should_continue = |_| {
            thread.give_way();
            if !space.is_ample() {
                lacks_space = space.admit_from_reserve(0).err();
            }
            lacks_space.is_none() && self.health() != Health::Inactive
        };

        let erased = self.log().erase(
            &hidden.erasure,
            self.covered_upto(),
            self.directory_owner(),
            &mut should_continue,
        );
        let erased = erased.map_err(|error| match error {
            LogStoreError::Corrupt { .. } => self.read_failed(error),
            other => other.into(),
        })?;
        if let Some(error) = lacks_space {
            return Err(error);
        }
        if erased == Erased::Completely {
            hidden.is_rewritten.store(true, Ordering::Release);
        }
        Ok(erased)
    }
}
