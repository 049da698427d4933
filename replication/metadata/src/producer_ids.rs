//! Chooses blocks of producer IDs that have not been given out before, even if the metadata is from a backup.
//!
//! Producers outlive a restore, and a node cannot tell a restore from a restart. So the IDs follow the clock, one block
//! per millisecond. That keeps them below 2^53, which JSON readers handle exactly, until the year 2255.

use std::sync::Arc;

use log_store::producer_state::FIRST_SINGLE_USE;

use super::PRODUCER_ID_BLOCK;

/// A burst of allocations can put the IDs ahead of the clock by this many blocks. No restore is as fast.
const MAX_BURST: i64 = 100;
/// The largest random gap, in blocks. The clock catches up with it within a day.
const MAX_GAP: u64 = 1 << 26;

pub type Entropy = Arc<dyn Fn() -> u64 + Send + Sync>;

pub struct ProducerIdAllocator {
    entropy: Entropy,
    has_allocated: bool,
}

impl ProducerIdAllocator {
    pub fn new(entropy: Entropy) -> Self {
        Self { entropy, has_allocated: false }
    }

    /// The first ID of the next block. `unallocated` is the first ID that is free according to the metadata.
    pub fn next_block(&self, unallocated: i64, now_ms: i64) -> i64 {
        let by_clock = now_ms.saturating_mul(PRODUCER_ID_BLOCK).min(FIRST_SINGLE_USE / 2);
        let is_ahead_of_clock = unallocated > by_clock + MAX_BURST * PRODUCER_ID_BLOCK;

        // If a wrong clock has left the IDs ahead of the time, only chance can keep two starts from one backup apart.
        if is_ahead_of_clock && !self.has_allocated {
            let skipped_blocks = ((self.entropy)() % MAX_GAP).cast_signed();
            return unallocated + skipped_blocks * PRODUCER_ID_BLOCK;
        }
        unallocated.max(by_clock)
    }

    /// Notes that the block from [`Self::next_block`] is in the metadata log.
    pub fn committed(&mut self) {
        self.has_allocated = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_repeats_no_block_even_if_a_clock_was_ahead() {
        let now_ms = 1_800_000_000_000;
        for in_backup in [0, 2 * now_ms * PRODUCER_ID_BLOCK] {
            let mut original = ProducerIdAllocator::new(Arc::new(|| 1));
            original.committed();
            let lost = original.next_block(in_backup, now_ms);
            let restored = ProducerIdAllocator::new(Arc::new(|| 7)).next_block(in_backup, now_ms + 1000);
            assert!(lost >= in_backup && restored >= lost + PRODUCER_ID_BLOCK && restored < 1 << 53);
        }
    }
}
