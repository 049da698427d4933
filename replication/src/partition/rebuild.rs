//! For the simulation: rebuilds a replica's producer state, as a restart or a new replica would.

use log_store::producer_state::ProducerState;

use super::{Partition, recover::replayed};

impl Partition {
    /// The applied producer state, rebuilt from several starting points: the snapshot that a new replica would get,
    /// and those of a few later segments. Each state comes with the offset that it was rebuilt from.
    pub(crate) fn rebuild_producers(&self) -> Vec<(i64, ProducerState)> {
        let Some(applied) = self.applied().0 else { return Vec::new() };
        let log = self.log();
        let decode = |bytes: &[u8]| ProducerState::from_snapshot(bytes, 0).ok();
        let first = match self.snapshot_to_send().unwrap() {
            Some(sent) => {
                (sent.next_offset, sent.log_id.unwrap().index + 1, decode(&sent.producers).unwrap())
            }
            None => (0, 0, ProducerState::default()),
        };
        let start = first.0;
        let segments = log.segments();
        let later = segments
            .iter()
            .rev()
            .step_by(1 + segments.len() / 4)
            .filter(|it| it.base_offset > start)
            .filter_map(|segment| {
                let index = segment.first_index.filter(|index| *index <= applied.index)?;
                let state =
                    decode(&self.host.files.producer_snapshot(&self.directory(), segment.base_offset)?)?;
                Some((segment.base_offset, index, state))
            });
        let replay = |(offset, index, state)| (offset, replayed(state, &log, index, applied, 0).unwrap());
        [first].into_iter().chain(later).map(replay).collect()
    }
}
