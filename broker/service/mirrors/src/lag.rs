//! When the lag of a copy is known. The status, the readiness checks and the metrics share this rule.
//!
//! A copy learns the source's end offset only by fetching. While it does not fetch, the source may take any number of
//! writes, so the lag at the last contact is only a lower bound.

use super::{
    progress::PartitionProgress,
    report::{MirrorStatus, TopicState, TopicStatus},
};

/// The source answers a fetch twice a second, even if it has no records. A broken link shows as this much silence long
/// before a request times out.
const MAX_SILENCE_MS: i64 = 5000;

impl PartitionProgress {
    /// The offsets that the source had at the last contact, and that are missing here.
    pub(super) fn last_lag(&self) -> Option<i64> {
        Some((self.source_end? - self.high_watermark).max(0))
    }

    /// The present lag, or `None` if it is unknown.
    pub fn lag(&self, is_paused: bool) -> Option<i64> {
        if is_paused || self.problem.is_some() {
            return None;
        }
        unless_silent(self.last_lag()?, self.behind_ms)
    }
}

impl MirrorStatus {
    /// The present lag of one of the mirror's topics, or `None` if it is unknown.
    pub fn lag_of(&self, topic: &TopicStatus) -> Option<i64> {
        let last_lag = topic.last_lag?;
        let is_cut_off = self.is_paused || self.source_error.is_some();

        match topic.state {
            TopicState::Mirroring | TopicState::Promoting if !is_cut_off && topic.problems.is_empty() => {
                unless_silent(last_lag, topic.behind_ms)
            }
            // Late writes that were found must keep failing the health check.
            TopicState::Stopped if last_lag > 0 || !self.is_paused => Some(last_lag),
            _ => None,
        }
    }
}

/// A lag of 0 holds only while the source keeps confirming it.
fn unless_silent(last_lag: i64, behind_ms: Option<i64>) -> Option<i64> {
    let is_confirmed = behind_ms.is_some_and(|behind_ms| behind_ms <= MAX_SILENCE_MS);
    (last_lag > 0 || is_confirmed).then_some(last_lag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_source_does_not_confirm_a_lag_of_0() {
        assert_eq!(unless_silent(0, Some(500)), Some(0));
        assert_eq!(unless_silent(0, Some(MAX_SILENCE_MS + 1)), None);
        assert_eq!(unless_silent(0, None), None);
        assert_eq!(unless_silent(7, None), Some(7));
    }
}
