//! Detects corruption that consumers run into. Fetches are served without a CRC check, and Kafka's protocol cannot
//! report a bad CRC to the broker. However, a consumer stuck on a corrupt batch fetches it again, so repeated reads are
//! verified.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::Partition;
use crate::{lock, storage::background::Check};

/// A read is verified if it is repeated after at least this long. Quicker repeats are normal when several consumers
/// tail the log.
const REPEATED_AFTER: Duration = Duration::from_secs(1);
/// How long an offset stays tracked before a read at a higher offset replaces it.
const TRACKING_WINDOW: Duration = Duration::from_secs(3);

/// The lowest recently read offset, and when tracking it began.
#[derive(Default)]
pub(super) struct RepeatedReads(Option<(i64, Instant)>);

impl RepeatedReads {
    /// Records a fetch, and returns whether to verify its CRCs.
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
