//! Limits how many waiting consumers are sent to acquire records, so that one record does not make all of them try.

use std::time::Duration;

use tokio::time::Instant;

/// If a consumer does not come for its record within this time, the next one gets its turn.
pub(super) const TURN: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Turns {
    /// The number of consumers that are on their way, and when the first of them was sent.
    promised: Option<(usize, Instant)>,
    /// How many consumers were sent but did not come, since the last one that did. That many extra ones are sent: a
    /// node that is frozen or cut off leaves its long polls here for a few seconds, and each would delay a record by a
    /// turn.
    missing: usize,
    /// Whether one has come in this turn. The others may then have found the records taken, and are not missing.
    is_answered: bool,
}

impl Turns {
    /// Whether another consumer should come for one of the `ready` records.
    pub(super) fn claim(&mut self, ready: usize) -> bool {
        // End the turn if all its consumers have come, or its time is up. If not one has come, they count as missing.
        // Ending a turn also clears `is_answered` for the next.
        if let Some((not_arrived, _)) =
            self.promised.take_if(|(on_their_way, since)| *on_their_way == 0 || since.elapsed() >= TURN)
            && !std::mem::take(&mut self.is_answered)
        {
            self.missing += not_arrived;
        }

        let (on_their_way, _) = self.promised.get_or_insert((0, Instant::now()));
        let is_needed = ready > 0 && *on_their_way < ready + self.missing;
        if is_needed {
            *on_their_way += 1;
        }
        is_needed
    }

    /// Notes that a consumer has come to acquire records.
    pub(super) fn arrive(&mut self) {
        self.missing = 0;
        self.is_answered = true;
        if let Some((on_their_way, _)) = &mut self.promised {
            *on_their_way = on_their_way.saturating_sub(1);
        }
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

    #[tokio::test(start_paused = true)]
    async fn twice_as_many_are_woken_after_each_turn_in_which_none_came() {
        let mut turns = Turns::default();
        let woken = |turns: &mut Turns| {
            let mut woken = 0;
            for _ in 0..100 {
                if turns.claim(1) {
                    woken += 1;
                }
            }
            woken
        };
        for expected in [1, 2, 4, 8] {
            assert_eq!(woken(&mut turns), expected);
            tokio::time::advance(TURN).await;
        }
        turns.arrive();
        assert_eq!(woken(&mut turns), 1);
    }
}
