//! Checks client histories for the anomalies defined by Jepsen's Kafka workload.
//!
//! A history records every value sent, with its outcome, and every poll. Each value encodes its producer and partition,
//! so that misrouted records can be detected. The outcome is `Outcome::Acked` only for success with acks=all, and
//! `Outcome::Rejected` for a definite rejection before the append. After anything else, such as a disconnect or timeout,
//! the write may or may not have happened.
//!
//! `History::check` detects lost, duplicated, moved, reordered and misrouted values, conflicting values at one offset,
//! reads of rejected values, and consumers that rewind or skip. See `Anomaly`.

use std::collections::{BTreeMap, BTreeSet, HashMap};

/// A unique record value, made of its producer, target partition and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Value {
    pub(crate) producer: u32,
    /// The partition it was sent to.
    pub(crate) partition: i32,
    /// Increases by one per value, for each producer and partition.
    pub(crate) number: u64,
}

impl Value {
    /// The text that goes into the record.
    pub(crate) fn to_text(self) -> String {
        format!("{}:{}:{}", self.producer, self.partition, self.number)
    }

    /// Parses the output of [`Value::to_text`]; whatever follows a space is padding.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        let mut parts = text.split(' ').next()?.split(':');
        let value = Self {
            producer: parts.next()?.parse().ok()?,
            partition: parts.next()?.parse().ok()?,
            number: parts.next()?.parse().ok()?,
        };
        parts.next().is_none().then_some(value)
    }
}

/// The result of producing a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Acknowledged with acks=all, at this offset.
    Acked(i64),
    /// The value was sent only once, and the broker rejected it before appending it.
    Rejected,
    /// There was no response, or an indeterminate error.
    Unknown,
}

/// The records that one poll returned for a partition, in order.
#[derive(Clone, Debug)]
pub(crate) struct Poll {
    /// The consumer's ID. Its successive polls must be contiguous.
    pub(crate) reader: u32,
    pub(crate) partition: i32,
    /// (offset, value).
    pub(crate) records: Vec<(i64, Value)>,
    /// Whether the consumer did a seek just before this poll.
    pub(crate) seeked: bool,
}

/// A correctness violation found in a history.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Anomaly {
    /// The value was acknowledged but never read, although a later offset was read.
    Lost(Value),
    /// The value was acknowledged but never read, even when the whole log was read at the end of the test.
    Unseen(Value),
    /// The same value appears at two offsets.
    Duplicate(Value, i64, i64),
    /// Two values at one offset of a partition.
    InconsistentOffset(i32, i64),
    /// The value was read at a different offset than acknowledged: (value, acknowledged offset, read offset).
    Moved(Value, i64, i64),
    /// A producer sent the second value after the first, but it appears earlier in the log.
    Reordered(Value, Value),
    /// The value was rejected, but a consumer read it.
    RejectedRead(Value),
    /// The value was read from a partition that it was never sent to: (value, partition read from).
    Misrouted(Value, i32),
    /// A consumer's offsets repeated or went backwards: (consumer, partition, offset).
    NonMonotonicPoll(u32, i32, i64),
    /// A consumer skipped an existing record: (consumer, partition, offset).
    PollSkip(u32, i32, i64),
}

/// All sends and polls of a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    sends: Vec<(Value, Outcome)>,
    polls: Vec<Poll>,
}

impl History {
    /// Records the outcome of a send. Must be called only once per value.
    pub(crate) fn sent(&mut self, value: Value, outcome: Outcome) {
        self.sends.push((value, outcome));
    }

    pub(crate) fn polled(&mut self, poll: Poll) {
        self.polls.push(poll);
    }

    /// The number of acknowledged values.
    pub(crate) fn acked(&self) -> usize {
        self.sends.iter().filter(|(_, outcome)| matches!(outcome, Outcome::Acked(_))).count()
    }

    /// Returns all anomalies, sorted and deduplicated. The history must end with a complete read of every partition.
    pub(crate) fn check(&self) -> Vec<Anomaly> {
        let mut found = BTreeSet::new();
        let outcomes: HashMap<Value, Outcome> = self.sends.iter().copied().collect();
        assert_eq!(
            outcomes.len(),
            self.sends.len(),
            "a value was recorded twice: the history itself is wrong"
        );

        let mut logs: BTreeMap<i32, BTreeMap<i64, BTreeSet<Value>>> = BTreeMap::new();
        let mut read: BTreeMap<i32, BTreeMap<Value, BTreeSet<i64>>> = BTreeMap::new();
        for (value, outcome) in &self.sends {
            if let Outcome::Acked(offset) = outcome {
                logs.entry(value.partition).or_default().entry(*offset).or_default().insert(*value);
            }
        }
        for poll in &self.polls {
            for (offset, value) in &poll.records {
                logs.entry(poll.partition).or_default().entry(*offset).or_default().insert(*value);
                read.entry(poll.partition).or_default().entry(*value).or_default().insert(*offset);
                match outcomes.get(value) {
                    Some(Outcome::Rejected) => drop(found.insert(Anomaly::RejectedRead(*value))),
                    Some(_) if value.partition == poll.partition => {}
                    _ => drop(found.insert(Anomaly::Misrouted(*value, poll.partition))),
                }
            }
        }

        for (partition, log) in &logs {
            for (offset, values) in log {
                if values.len() > 1 {
                    found.insert(Anomaly::InconsistentOffset(*partition, *offset));
                }
            }
            let read = read.get(partition);
            let highest_read = read.iter().flat_map(|values| values.values().flatten()).max().copied();
            for (value, outcome) in self.sends.iter().filter(|(value, _)| value.partition == *partition) {
                let offsets = read.and_then(|values| values.get(value));
                match (outcome, offsets) {
                    (Outcome::Acked(offset), None)
                        if highest_read.is_some_and(|highest| *offset <= highest) =>
                    {
                        found.insert(Anomaly::Lost(*value));
                    }
                    (Outcome::Acked(_), None) => drop(found.insert(Anomaly::Unseen(*value))),
                    (Outcome::Acked(offset), Some(offsets)) if !offsets.contains(offset) => {
                        found.insert(Anomaly::Moved(
                            *value,
                            *offset,
                            offsets.iter().copied().next().unwrap_or(-1),
                        ));
                    }
                    _ => {}
                }
            }
            for (value, offsets) in read.into_iter().flatten() {
                let mut offsets = offsets.iter();
                if let (Some(first), Some(second)) = (offsets.next(), offsets.next()) {
                    found.insert(Anomaly::Duplicate(*value, *first, *second));
                }
            }
            let mut last: HashMap<u32, Value> = HashMap::new();
            for value in log.values().flatten() {
                if let Some(before) = last.insert(value.producer, *value)
                    && before.number > value.number
                {
                    found.insert(Anomaly::Reordered(*value, before));
                }
            }
        }
        self.check_consumers(&logs, &mut found);
        found.into_iter().collect()
    }

    fn check_consumers(
        &self,
        logs: &BTreeMap<i32, BTreeMap<i64, BTreeSet<Value>>>,
        found: &mut BTreeSet<Anomaly>,
    ) {
        let mut positions: HashMap<(u32, i32), i64> = HashMap::new();
        for poll in &self.polls {
            let key = (poll.reader, poll.partition);
            if poll.seeked {
                positions.remove(&key);
            }
            for (offset, _) in &poll.records {
                if let Some(before) = positions.insert(key, *offset) {
                    if *offset <= before {
                        found.insert(Anomaly::NonMonotonicPoll(poll.reader, poll.partition, *offset));
                    } else if let Some(skipped) =
                        logs.get(&poll.partition).and_then(|log| log.range(before + 1..*offset).next())
                    {
                        found.insert(Anomaly::PollSkip(poll.reader, poll.partition, *skipped.0));
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(producer: u32, number: u64) -> Value {
        Value { producer, partition: 0, number }
    }

    /// Three acknowledged values of one producer, read once from the start.
    fn clean() -> History {
        let mut history = History::default();
        for number in 0..3 {
            history.sent(value(1, number), Outcome::Acked(number as i64));
        }
        history.polled(Poll {
            reader: 9,
            partition: 0,
            records: (0..3).map(|number| (number as i64, value(1, number))).collect(),
            seeked: true,
        });
        history
    }

    fn poll(reader: u32, records: &[(i64, Value)]) -> Poll {
        Poll { reader, partition: 0, records: records.to_vec(), seeked: false }
    }

    #[test]
    fn a_clean_history_passes() {
        assert_eq!(clean().check(), []);
        let mut unknown = clean();
        unknown.sent(value(2, 0), Outcome::Unknown);
        unknown.sent(value(2, 1), Outcome::Unknown);
        unknown.polled(Poll { seeked: true, ..poll(9, &[(3, value(2, 1))]) });
        assert_eq!(unknown.check(), [], "an unknown outcome may be in the log or not");
    }

    /// Injects each anomaly separately and checks that it is reported.
    #[test]
    fn every_planted_anomaly_is_found() {
        let mut lost = clean();
        lost.sent(value(2, 0), Outcome::Acked(3));
        lost.sent(value(2, 1), Outcome::Acked(4));
        lost.polled(Poll { seeked: true, ..poll(9, &[(4, value(2, 1))]) });
        assert_eq!(lost.check(), [Anomaly::Lost(value(2, 0))]);

        let mut unseen = clean();
        unseen.sent(value(2, 0), Outcome::Acked(3));
        assert_eq!(unseen.check(), [Anomaly::Unseen(value(2, 0))]);

        let mut twice = clean();
        twice.polled(poll(9, &[(3, value(1, 2))]));
        assert_eq!(twice.check(), [Anomaly::Duplicate(value(1, 2), 2, 3)]);

        let mut overwritten = clean();
        overwritten.sent(value(2, 0), Outcome::Unknown);
        overwritten.polled(Poll { seeked: true, ..poll(8, &[(1, value(2, 0))]) });
        assert_eq!(overwritten.check(), [Anomaly::InconsistentOffset(0, 1)]);

        let mut moved = clean();
        moved.sent(value(2, 0), Outcome::Acked(7));
        moved.polled(poll(9, &[(3, value(2, 0))]));
        assert_eq!(moved.check(), [Anomaly::Moved(value(2, 0), 7, 3)]);

        let mut reordered = clean();
        reordered.sent(value(2, 0), Outcome::Acked(4));
        reordered.sent(value(2, 1), Outcome::Acked(3));
        reordered.polled(poll(9, &[(3, value(2, 1)), (4, value(2, 0))]));
        assert_eq!(reordered.check(), [Anomaly::Reordered(value(2, 0), value(2, 1))]);

        let mut rejected = clean();
        rejected.sent(value(2, 0), Outcome::Rejected);
        rejected.polled(poll(9, &[(3, value(2, 0))]));
        assert_eq!(rejected.check(), [Anomaly::RejectedRead(value(2, 0))]);

        let mut stray = clean();
        stray.polled(poll(9, &[(3, value(7, 0))]));
        assert_eq!(stray.check(), [Anomaly::Misrouted(value(7, 0), 0)]);

        let mut back = clean();
        back.polled(poll(9, &[(1, value(1, 1))]));
        assert_eq!(back.check(), [Anomaly::NonMonotonicPoll(9, 0, 1)]);

        let mut skip = clean();
        skip.polled(Poll { seeked: true, ..poll(8, &[(0, value(1, 0)), (2, value(1, 2))]) });
        assert_eq!(skip.check(), [Anomaly::PollSkip(8, 0, 1)]);
    }

    /// The examples from the README of Jepsen's Redpanda tests. The values a to e were acknowledged at offsets 0 to 4.
    #[test]
    fn jepsen_examples_give_the_same_results() {
        let [a, b, c, d] = [0, 1, 2, 3].map(|number| value(1, number));
        let read = |polls: &[&[(i64, Value)]]| {
            let mut history = History::default();
            for number in 0..5 {
                history.sent(value(1, number), Outcome::Acked(number as i64));
            }
            for records in polls.iter() {
                history.polled(poll(9, records));
            }
            history
        };
        let finds = |history: &History, anomaly| {
            let found = history.check();
            assert!(found.contains(&anomaly), "{anomaly:?} is not among {found:?}");
        };
        finds(&read(&[&[(2, c)]]), Anomaly::Lost(a));
        finds(&read(&[&[(0, a), (1, b)], &[(3, d)]]), Anomaly::PollSkip(9, 0, 2));
        finds(&read(&[&[(0, a), (3, d)]]), Anomaly::PollSkip(9, 0, 1));
        finds(
            &read(&[&[(0, a), (1, b), (2, c)], &[(1, b), (2, c), (3, d)]]),
            Anomaly::NonMonotonicPoll(9, 0, 1),
        );
        finds(&read(&[&[(2, c), (0, a)]]), Anomaly::NonMonotonicPoll(9, 0, 0));
        let mut failed = read(&[]);
        failed.sent(value(2, 0), Outcome::Rejected);
        failed.polled(poll(9, &[(5, value(2, 0))]));
        finds(&failed, Anomaly::RejectedRead(value(2, 0)));
        let mut two = read(&[&[(0, a)]]);
        two.sent(value(2, 0), Outcome::Acked(0));
        finds(&two, Anomaly::InconsistentOffset(0, 0));
    }

    #[test]
    fn values_survive_their_text() {
        let written = Value { producer: 3, partition: 7, number: 1 << 40 };
        assert_eq!(Value::parse(written.to_text().as_bytes()), Some(written));
        assert_eq!(Value::parse(format!("{} padding", written.to_text()).as_bytes()), Some(written));
        assert_eq!(Value::parse(b"3:7"), None);
        assert_eq!(Value::parse(b"3:7:1:2"), None);
    }
}
