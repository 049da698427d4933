//! How fast each reader of a partition's released records reads, which decides how much is downloaded ahead of it.
//!
//! Reads do not say who sends them. A reader is recognized by its position: it continues at the block after the one that it
//! has finished.

use std::{ops::Range, time::Duration};

use tokio::time::Instant;

/// The horizon is the time over which a reader's pace is measured.
const MIN_HORIZON: Duration = Duration::from_millis(500);
/// A reader's window is this multiple of what it has read within the horizon.
const WINDOW_FACTOR: usize = 2;
/// The horizon lasts at least this many downloads. Otherwise, a slow bucket would make a fast reader look slow.
const DOWNLOADS_PER_HORIZON: u32 = 3;
/// Beyond this many, the reader that has been idle for longest is forgotten.
const MAX_READERS: usize = 32;

#[derive(Default)]
pub(super) struct Paces {
    /// The most recent last.
    readers: Vec<Reader>,
    last_download: Duration,
}

struct Reader {
    /// The first offset of the block that it reads next.
    next: i64,
    /// The size of the blocks that it has finished, as of `updated`. It decays exponentially over the horizon.
    bytes: usize,
    updated: Instant,
}

impl Reader {
    fn recent_bytes(&self, horizon: Duration) -> usize {
        let horizons = self.updated.elapsed().div_duration_f64(horizon);
        (self.bytes as f64 * (-horizons).exp()) as usize
    }
}

impl Paces {
    /// Notes how long a successful download of blocks took.
    pub(super) fn note_download(&mut self, duration: Duration) {
        self.last_download = duration;
    }

    /// How many bytes may be downloaded ahead of a reader of the block that begins at this offset. It triples with each
    /// round of downloads for which the reader waits.
    pub(super) fn window(&self, block_start: i64) -> usize {
        let Some(position) = self.fastest_at(block_start) else { return 0 };
        WINDOW_FACTOR * self.readers[position].recent_bytes(self.horizon())
    }

    /// Moves a reader past the block with these offsets, and returns its window. That block does not count yet, because
    /// one block shows no pace.
    pub(super) fn finish_block(&mut self, offsets: Range<i64>, bytes: usize) -> usize {
        let mut recent_bytes = 0;
        if let Some(position) = self.fastest_at(offsets.start) {
            recent_bytes = self.readers.remove(position).recent_bytes(self.horizon());
        } else if self.readers.len() == MAX_READERS {
            self.readers.remove(0);
        }

        self.readers.push(Reader { next: offsets.end, bytes: recent_bytes + bytes, updated: Instant::now() });
        WINDOW_FACTOR * recent_bytes
    }

    fn fastest_at(&self, block_start: i64) -> Option<usize> {
        let horizon = self.horizon();
        let candidates = self.readers.iter().enumerate().filter(|(_, reader)| reader.next == block_start);
        let (position, _) = candidates.max_by_key(|(_, reader)| reader.recent_bytes(horizon))?;
        Some(position)
    }

    fn horizon(&self) -> Duration {
        MIN_HORIZON.max(DOWNLOADS_PER_HORIZON * self.last_download)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const BLOCK: usize = 1000;

    #[tokio::test(start_paused = true)]
    async fn each_reader_has_its_own_pace_and_loses_it_in_a_pause() {
        let mut paces = Paces::default();
        for slow in 0..5 {
            assert!(paces.finish_block(slow..slow + 1, BLOCK) < BLOCK);
            for fast in 100 * (slow + 1)..100 * (slow + 2) {
                paces.finish_block(fast..fast + 1, BLOCK);
                sleep(Duration::from_millis(10)).await;
            }
        }
        assert!(paces.window(600) > 90 * BLOCK);

        sleep(Duration::from_secs(60)).await;
        assert_eq!(paces.window(600), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_waits_for_a_slow_bucket_is_not_slow() {
        let download = Duration::from_secs(3);
        let mut paces = Paces::default();
        for offset in 0..3 {
            sleep(download).await;
            paces.note_download(download);
            paces.finish_block(offset..offset + 1, BLOCK);
        }
        assert!(paces.window(3) > 2 * BLOCK);
    }
}
