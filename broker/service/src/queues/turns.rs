//! Limits how many waiting consumers are sent to acquire records, so that one record does not make all of them try.

use std::time::Duration;

use tokio::time::Instant;

/// If a consumer does not come for its record within this time, the next one gets its turn.
pub(super) const TURN: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Turns {
    /// The number of consumers that are on their way, and when the first of them was sent.
    promised: Option<(usize, Instant)>,
}

impl Turns {
    /// Whether another consumer should come for one of the `ready` records.
    pub(super) fn claim(&mut self, ready: usize) -> bool {
        let current = self.promised.filter(|(count, since)| *count > 0 && since.elapsed() < TURN);
        let (count, since) = current.unwrap_or((0, Instant::now()));
        self.promised = Some((count + usize::from(count < ready), since));
        count < ready
    }

    pub(super) fn arrive(&mut self) {
        self.promised.iter_mut().for_each(|(count, _)| *count = count.saturating_sub(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_record_wakes_one_consumer_until_that_one_is_late() {
        let mut turns = Turns::default();
        assert_eq!([2, 2, 2].map(|ready| turns.claim(ready)), [true, true, false]);
        turns.arrive();
        assert!(!turns.claim(1));
        tokio::time::advance(TURN).await;
        assert_eq!([1, 1].map(|ready| turns.claim(ready)), [true, false]);
    }
}
