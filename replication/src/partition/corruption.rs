//! Detects corruption that consumers run into. The broker serves fetches without checking CRCs, and Kafka's protocol
//! gives consumers no way to report a bad CRC. However, a consumer that is stuck on a corrupt batch fetches that batch
//! again. The broker therefore checks the CRCs when a read is repeated.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{Partition, storage::background::Check};
use crate::lock;

/// If an offset is read again after at least this long, the CRCs of the second read are checked. Quicker repeats are
/// normal when several consumers tail the log.
const REPEATED_AFTER: Duration = Duration::from_secs(1);
/// How long an offset stays tracked before a read at a higher offset replaces it.
const TRACKING_WINDOW: Duration = Duration::from_secs(3);

/// Detects repeated fetches of the same offset. Holds the lowest offset that was fetched recently, and the time since
/// which that offset has been tracked.
#[derive(Default)]
pub(super) struct RepeatedReads(Option<(i64, Instant)>);

impl RepeatedReads {
    /// Records a fetch at `offset`. Returns `true` if that offset keeps being fetched, in which case the CRCs of the
    /// fetched batches should be verified.
    fn note(&mut self, offset: i64, now: Instant) -> bool {
        match self.0 {
            Some((watched, since)) if offset == watched && now - since < REPEATED_AFTER => false,
            Some((watched, since)) if offset > watched && now - since < TRACKING_WINDOW => false,
            _ => self.0.replace((offset, now)).is_some_and(|(watched, _)| watched == offset),
        }
    }
}

impl Partition {
    /// Queues a background CRC check of a range that a consumer could not decode. If the range is corrupt, the replica
    /// gives up leadership and is replaced.
    pub fn check_read(self: &Arc<Self>, offset: i64, bytes: usize) {
        self.files.check(self, Check::Read { offset, bytes });
    }

    pub(super) fn check_if_repeated(self: &Arc<Self>, offset: i64, bytes: usize) {
        if bytes > 0 && lock(&self.repeated_reads).note(offset, Instant::now()) {
            self.check_read(offset, bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_reads_of_a_stuck_consumer_are_checked() {
        let (mut reads, begun, mut checked) = (RepeatedReads::default(), Instant::now(), Vec::new());
        for tenths in 0..60 {
            // two consumers follow the log, and a third is stuck at offset 5
            let now = begun + Duration::from_millis(100) * tenths;
            let offsets = [tenths, tenths, tenths.min(5)].map(i64::from);
            checked.extend(offsets.into_iter().filter(|offset| reads.note(*offset, now)));
        }
        assert_eq!(checked, [5, 5]);
    }
}
