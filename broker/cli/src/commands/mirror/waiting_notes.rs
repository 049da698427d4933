//! Tells the user what a polling command waits for, without a line for every poll.

use std::time::Duration;

use alluvium_cli_terminal::notice::note;
use tokio::time::Instant;

/// Prints a note if it differs from the last one, and at most one in each interval, because a note may hold a figure
/// that changes at every poll.
pub(super) struct WaitingNotes {
    interval: Duration,
    last: String,
    next_due: Instant,
}

impl WaitingNotes {
    pub(super) fn new(first_due: Instant, interval: Duration) -> Self {
        Self { interval, last: String::new(), next_due: first_due }
    }

    pub(super) fn offer(&mut self, text: String) {
        if text != self.last && Instant::now() >= self.next_due {
            note(&text);
            self.last = text;
            self.next_due = Instant::now() + self.interval;
        }
    }
}
