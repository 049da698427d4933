//! What a recovery knows of a surviving replica before the node is opened.

use std::ops::Range;

use log_store::{BatchHeader, LogId, Waiting, config::LogConfig, recovery::RecoveredGroup};

use crate::{
    archive::manifest::{Manifest, comparable_crc},
    doctor::released_start,
    metadata::slice_bytes,
};

/// The default stands for a replica that this node does not have.
#[derive(Default)]
pub(super) struct Survivor {
    pub(super) last: Option<LogId>,
    pub(super) log_start: i64,
    pub(super) local_offsets: Range<i64>,
    has_released: bool,
    /// Read only if `has_released`.
    last_batch: Option<BatchHeader>,
}

impl Survivor {
    pub(super) fn of(group: &RecoveredGroup) -> Self {
        let state = &group.state;
        let released_start = released_start(state);
        Self {
            last: state.end.last,
            log_start: released_start.unwrap_or(state.log_start),
            local_offsets: state.local_start()..state.end.next_offset,
            has_released: released_start.is_some(),
            last_batch: if released_start.is_some() { last_batch(group) } else { None },
        }
    }

    /// Whether this replica has lost its first segments, and the bucket has the same log as a whole.
    pub(super) fn is_completed_by(&self, manifest: &Manifest, config: &LogConfig) -> bool {
        let is_uploaded = |last: &BatchHeader| {
            manifest.last_epoch().is_none_or(|epoch| epoch == last.leader_epoch())
                && comparable_crc(last).is_none_or(|crc| manifest.last_crc == Some(crc))
        };

        self.has_released
            && manifest.has_lost_start(config, self.local_offsets.start)
            && self.log_start <= manifest.log_start
            && self.local_offsets.end == manifest.end
            && (self.local_offsets.is_empty() || self.last_batch.as_ref().is_some_and(is_uploaded))
    }
}

fn last_batch(group: &RecoveredGroup) -> Option<BatchHeader> {
    let end = group.state.end.next_offset;
    let read = group.log.as_ref().ok()?.read(end - 1, 1, true, end, Waiting::ForDisk).ok()?;
    let parts = read.slices.into_iter().map(slice_bytes).collect::<Result<Vec<_>, _>>().ok()?;
    BatchHeader::parse(&parts.concat()).ok()
}
