//! For the simulation: rebuilds a replica's producer state, as a restart or a new replica would.

use log_store::producer_state::ProducerState;

use super::{Partition, recover::replayed};

/// A producer snapshot from which a replay can start.
#[derive(Default)]
struct StartingPoint {
    offset: i64,
    /// The first entry to replay.
    index: u64,
    state: ProducerState,
}

impl Partition {
    /// The applied producer state, rebuilt from several starting points: the snapshot that a new replica would get,
    /// and those of a few later segments. Each state comes with the offset that it was rebuilt from.
    pub(crate) fn rebuild_producers(&self) -> Vec<(i64, ProducerState)> {
        let Some(applied) = self.applied().last else { return Vec::new() };
        let log = self.log();
        let decode = |bytes: &[u8]| ProducerState::from_snapshot(bytes, 0).ok();

        let first = match self.snapshot_to_send().unwrap() {
            Some(sent) => StartingPoint {
                offset: sent.next_offset,
                index: sent.log_id.unwrap().index + 1,
                state: decode(&sent.producers).unwrap(),
            },
            None => StartingPoint::default(),
        };

        // At most four segments, evenly spaced, starting with the newest.
        let first_offset = first.offset;
        let segments = log.segments();
        let sampled = segments.iter().rev().step_by(1 + segments.len() / 4);
        let later = sampled.filter(|segment| segment.base_offset > first_offset).filter_map(|segment| {
            let index = segment.first_index.filter(|index| *index <= applied.index)?;
            let bytes = self.host.files.producer_snapshot(&self.directory(), segment.base_offset)?;
            Some(StartingPoint { offset: segment.base_offset, index, state: decode(&bytes)? })
        });

        let mut rebuilt = Vec::new();
        for StartingPoint { offset, index, state } in [first].into_iter().chain(later) {
            rebuilt.push((offset, replayed(state, &log, index, applied, 0).unwrap()));
        }
        rebuilt
    }
}
