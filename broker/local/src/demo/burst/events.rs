//! The events that the demo writes and replays at its start (the burst): sample orders with distinct numbers. An event's
//! partition and offset determine its contents, so a consumer can check each one without a copy of what was written.

use crate::demo::{PARTITIONS, traffic::order};

pub(super) const EVENTS: i64 = 1_000_000;
/// The batches are dealt to the partitions in turn.
pub(super) const BATCH_EVENTS: i64 = 2000;
const _: () = assert!(EVENTS % BATCH_EVENTS == 0, "all batches are full");

/// All order numbers have as many digits as this one, so they can be replaced in place.
const FIRST_NUMBER: i64 = 1_000_000;
const DIGITS: usize = 7;
/// The number of random orders that the events are made from.
const SAMPLES: usize = 997;

#[derive(Clone)]
pub(super) struct Events {
    samples: Vec<Sample>,
}

#[derive(Clone)]
struct Sample {
    json: Vec<u8>,
    /// Where the order's number begins in `json`.
    number_position: usize,
}

/// The number of events in a partition.
pub(super) fn end_offset(partition: i32) -> i64 {
    // The partition gets the batch with its own number, and every `PARTITIONS`th of the later ones.
    let later_batches = EVENTS / BATCH_EVENTS - 1 - i64::from(partition);
    (later_batches / i64::from(PARTITIONS) + 1) * BATCH_EVENTS
}

impl Events {
    pub(super) fn new() -> Self {
        let digits = FIRST_NUMBER.to_string();
        let sample = |_| {
            let json = order(FIRST_NUMBER.unsigned_abs(), 0).value.unwrap_or_default().to_vec();
            let position = json.windows(DIGITS).position(|window| window == digits.as_bytes());
            Sample { json, number_position: position.expect("an order contains its number") }
        };
        Self { samples: (0..SAMPLES).map(sample).collect() }
    }

    pub(super) fn mean_bytes(&self) -> usize {
        self.samples.iter().map(|sample| sample.json.len()).sum::<usize>() / SAMPLES
    }

    /// The value of the record at `offset`: a sample, with the event's number written over the sample's own.
    ///
    /// This runs three million times, also in a debug build, so it avoids iterators and formatting.
    pub(super) fn at(&mut self, partition: i32, offset: i64) -> &[u8] {
        let batch = offset / BATCH_EVENTS * PARTITIONS as i64 + partition as i64;
        let mut number = (FIRST_NUMBER + batch * BATCH_EVENTS + offset % BATCH_EVENTS) as usize;
        let sample = &mut self.samples.as_mut_slice()[number % SAMPLES];
        let json = sample.json.as_mut_slice();
        let mut position = sample.number_position + DIGITS;
        while position > sample.number_position {
            position -= 1;
            json[position] = b'0' + (number % 10) as u8;
            number /= 10;
        }
        json
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_partitions_share_the_order_numbers_without_gap_or_overlap() {
        let mut events = Events::new();
        let mut number = |partition, offset| {
            let order: serde_json::Value = serde_json::from_slice(events.at(partition, offset)).unwrap();
            order["order"].as_i64().unwrap() - FIRST_NUMBER
        };
        let mut firsts = Vec::new();
        for partition in 0..PARTITIONS {
            for offset in (0..end_offset(partition)).step_by(BATCH_EVENTS as usize) {
                let first = number(partition, offset);
                assert_eq!(number(partition, offset + BATCH_EVENTS - 1), first + BATCH_EVENTS - 1);
                firsts.push(first);
            }
        }
        firsts.sort_unstable();
        assert!(firsts.into_iter().eq((0..EVENTS).step_by(BATCH_EVENTS as usize)));
    }
}
