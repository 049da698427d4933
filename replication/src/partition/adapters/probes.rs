//! Keeps records out of a leader's search for the end of a follower's log.
//!
//! openraft searches by sending entries, although the follower has most of them. The log reader returns placeholders
//! instead (see `raft::merged`), so the request only asks whether the follower has one entry of the range. By Raft's
//! log matching property, it then has all earlier ones too.
//!
//! The reader does not see the responses, but openraft's next read shows them: it begins after that entry only if the
//! follower has it. A wrong conclusion costs time, and nothing else, because openraft acts on the real response.

use std::ops::Range;

/// What the log reader for one follower knows of that follower's log.
#[derive(Clone, Default)]
pub(super) struct Probes {
    /// The end of the leader's log when replication to this follower began (exclusive).
    initial_end: u64,
    /// The follower seems to lack the entries from this index on.
    missing_from: u64,
    /// The index that the last read has asked about, if it was a probe.
    asked: Option<u64>,
}

impl Probes {
    pub(super) fn new(log_end: u64) -> Self {
        Self { initial_end: log_end, missing_from: log_end, asked: None }
    }

    /// The index in `range` to ask the follower about, or `None` if the entries must be sent.
    pub(super) fn next(&mut self, range: &Range<u64>) -> Option<u64> {
        if let Some(asked) = self.asked.take() {
            if range.start <= asked {
                self.missing_from = asked;
            } else if range.start > self.missing_from {
                // openraft searches further on, so an earlier probe was lost, and not rejected.
                self.missing_from = self.initial_end;
            }
        }

        // Entry 0 has no records, and asking about it would delay every new partition by a round trip.
        let unknown = range.start..range.end.min(self.missing_from);
        if unknown.is_empty() || unknown.end == 1 {
            return None;
        }

        // Most followers have everything. Once one has not, each probe halves the range.
        let may_have_all = self.missing_from == self.initial_end;
        self.asked = Some(if may_have_all { unknown.end - 1 } else { unknown.start.midpoint(unknown.end) });
        self.asked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Search {
        round_trips: u32,
        /// The first index whose entry was sent.
        first_sent: u64,
    }

    /// Follows openraft's `ProgressEntry::next_send` for a new leader, up to the first request with entries. The
    /// request with the number `lost` gets no response.
    fn search(leader_end: u64, follower_end: u64, lost: Option<u32>) -> Search {
        let mut probes = Probes::new(leader_end);
        let mut unknown = 0..leader_end;
        let end_with_blank = leader_end + 1;

        for round_trips in 0..100 {
            let start = unknown.start + (unknown.end - unknown.start) / 16 * 8;
            let end = if unknown.is_empty() { end_with_blank } else { end_with_blank.min(start + 8) };
            let Some(asked) = probes.next(&(start..end)) else {
                return Search { round_trips, first_sent: start };
            };
            assert!((start..end).contains(&asked));

            if lost == Some(round_trips) {
                continue;
            }
            if asked < follower_end {
                unknown.start = asked + 1;
            } else {
                unknown.end = unknown.end.min(asked);
            }
        }
        panic!("the search for {follower_end} of {leader_end} entries does not end");
    }

    #[test]
    fn the_search_sends_only_missing_entries_and_takes_few_round_trips() {
        for leader_end in [2_u64, 9, 17, 127, 5000] {
            for follower_end in (0..=leader_end).filter(|end| *end != 1) {
                let Search { round_trips, first_sent } = search(leader_end, follower_end, None);
                assert_eq!(first_sent, follower_end, "of {leader_end} entries");
                assert!(round_trips <= leader_end.ilog2() + 6, "{round_trips} for {follower_end}");
            }
        }
    }

    #[test]
    fn a_lost_probe_does_not_make_the_rest_of_the_search_send_entries() {
        for lost in 0..12 {
            let first_sent = search(5000, 5000, Some(lost)).first_sent;
            assert!(first_sent >= 5000 - 16, "entry {first_sent} was sent after probe {lost} was lost");
        }
    }
}
