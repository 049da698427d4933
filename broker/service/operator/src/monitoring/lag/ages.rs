//! Estimates the age of a record from the times at which its partition's end offsets were seen.

use std::collections::HashMap;

use consumer_groups::assigned::PartitionId;

#[derive(Default)]
pub(super) struct Ages(HashMap<PartitionId, Samples>);

impl Ages {
    pub(super) fn note_end(&mut self, partition: PartitionId, end_offset: i64, now_ms: i64) {
        let samples = self.0.entry(partition).or_default();
        // The samples must stay sorted, although a log can lose its last records.
        samples.truncate(samples.partition_point(|sample| sample.end_offset <= end_offset));
        add_sample(samples, now_ms, end_offset);
    }

    /// The time at which the record at `offset` was first known to exist.
    pub(super) fn since(&self, partition: PartitionId, offset: i64) -> Option<i64> {
        since(self.0.get(&partition)?, offset)
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&PartitionId) -> bool) {
        self.0.retain(|partition, _| is_kept(partition));
    }
}

/// A partition's end offset, and when it was first seen.
#[derive(Debug)]
struct Sample {
    time_ms: i64,
    end_offset: i64,
}

/// Oldest first.
type Samples = Vec<Sample>;

/// Maximum number of samples kept per partition.
const MAX_SAMPLES: usize = 64;
/// Scales the ratio of gap to age, so that integer division keeps its precision.
const RATIO_SCALE: i64 = 1_000_000;

/// Adds an end offset sample, and drops one if there are more than `MAX_SAMPLES`. Dropping a sample leaves a time gap
/// between its neighbours. The sample with the smallest ratio of gap to age is dropped. Older samples thus become
/// sparser, and the error in a record's estimated age is proportional to that age.
fn add_sample(samples: &mut Samples, now_ms: i64, end_offset: i64) {
    if samples.last().is_none_or(|last| last.end_offset != end_offset) {
        samples.push(Sample { time_ms: now_ms, end_offset });
    }

    if samples.len() > MAX_SAMPLES {
        let gap_to_age = |index: &usize| {
            let previous_ms = samples[index - 1].time_ms;
            let gap_ms = samples[index + 1].time_ms - previous_ms;
            let age_ms = (now_ms - previous_ms).max(1);
            gap_ms.saturating_mul(RATIO_SCALE) / age_ms
        };
        if let Some(index) = (1..samples.len() - 1).min_by_key(gap_to_age) {
            samples.remove(index);
        }
    }
}

/// Returns the time at which the record at `offset` was first known to exist. This is the time of the first sample
/// whose end offset is past `offset`.
fn since(samples: &[Sample], offset: i64) -> Option<i64> {
    let first_past = samples.partition_point(|sample| sample.end_offset <= offset);
    samples.get(first_past).map(|sample| sample.time_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_age_is_estimated_from_end_offset_samples() {
        let mut samples = Vec::new();
        for minute in 0..1000 {
            add_sample(&mut samples, minute * 60_000, minute * 10);
        }
        assert!(samples.len() <= MAX_SAMPLES);
        assert_eq!(since(&samples, 9990), None, "there is no such message yet");
        assert_eq!(since(&samples, 9985), Some(999 * 60_000));
        for offset in 0..9900 {
            let (age, truth) = (999 - since(&samples, offset).unwrap() / 60_000, 999 - (offset / 10 + 1));
            assert!((truth * 3 / 4..=truth).contains(&age), "{offset}: {age} minutes, in truth {truth}");
        }
        add_sample(&mut samples, 60_000_000, 9990);
        assert_eq!(since(&samples, 9989), Some(999 * 60_000), "an idle partition keeps its times");
    }
}
