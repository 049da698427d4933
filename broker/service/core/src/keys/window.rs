//! Tracks which offsets are still within `dedupe.window.ms`.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

/// Upper bounds on the times at which records were appended. Timestamps would not do, because producers set them.
#[derive(Default)]
pub(super) struct Window {
    /// Offsets below this one have left `dedupe.window.ms`.
    pub(super) start: i64,
    /// Each end offset with a time at which the log had reached it.
    marks: VecDeque<(i64, Instant)>,
}

impl Window {
    /// Notes that the log has reached `end`, and advances `start`. Marks are at least 1/64 of the window's `length` apart.
    pub(super) fn note(&mut self, end: i64, length: Duration) {
        let now = Instant::now();
        match self.marks.back_mut() {
            Some((last, _)) if *last == end => {}
            Some((last, time)) if *time >= now => *last = end,
            // A mark's time lies ahead, so that later appends can share it. The cap keeps the sum from overflowing.
            _ => self.marks.push_back((end, now + length.min(Duration::from_secs(1 << 30)) / 64)),
        }
        while let Some((end, _)) = self.marks.pop_front_if(|(_, time)| time.elapsed() > length) {
            self.start = end;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn offsets_stay_in_the_window_for_its_whole_length() {
        let (mut window, length) = (Window::default(), Duration::from_secs(640));
        for second in 0..2000 {
            window.note(second.min(1000) + 1, length);
            assert!(window.start <= (second - 640).max(0) && window.start >= (second - 652).min(1001));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
    }
}
