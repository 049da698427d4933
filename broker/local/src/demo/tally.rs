//! Compares acknowledged records with consumed records, to show that the demo loses and duplicates nothing.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use alluvium_client::consumer::{FetchOptions, Fetcher};
use serde_json::Value;

use super::{Client, Counters, Failure, TopicPartition, lock};

/// Where a record is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) partition: i32,
    pub(super) offset: i64,
}

/// Tracks acknowledged and consumed events by their sequence numbers.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Acknowledged events that were not read yet.
    awaited: HashMap<u64, Location>,
    /// Partition and offset of each consumed event.
    read: HashMap<u64, Location>,
    /// Next offset to read in each partition.
    positions: HashMap<i32, i64>,
    confirmed: u64,
    lost: u64,
    duplicated: u64,
}

impl Tally {
    pub(super) fn acknowledged(&mut self, event: u64, location: Location) {
        let position = self.positions.get(&location.partition);

        if self.read.contains_key(&event) {
            self.confirmed += 1;
        } else if position.is_some_and(|position| *position > location.offset) {
            // The consumer has passed the event's offset without seeing it.
            self.lost += 1;
        } else {
            self.awaited.insert(event, location);
        }
    }

    fn read(&mut self, event: u64, location: Location) {
        let earlier = self.read.insert(event, location);

        if earlier.is_some_and(|earlier| earlier != location) {
            self.duplicated += 1;
        } else if self.awaited.remove(&event).is_some() {
            self.confirmed += 1;
        }
    }

    /// Records that `partition` has been consumed up to `position`. Acknowledged events below it that were never seen
    /// count as lost.
    fn read_up_to(&mut self, partition: i32, position: i64) {
        self.positions.insert(partition, position);

        let before = self.awaited.len();
        self.awaited.retain(|_, location| location.partition != partition || location.offset >= position);
        self.lost += (before - self.awaited.len()) as u64;
    }

    pub(super) fn summary(&self) -> String {
        format!("{} lost, {} duplicated of {}", self.lost, self.duplicated, self.confirmed + self.lost)
    }
}

/// Reads all events from `positions` on, and compares them with those that were acknowledged.
pub(super) async fn compare(
    client: Arc<Client>,
    positions: BTreeMap<TopicPartition, i64>,
    counters: Arc<Counters>,
) -> Result<(), Failure> {
    let mut fetcher = Fetcher::start(client, positions, FetchOptions::default());
    while let Some(fetched) = fetcher.next().await {
        let fetched = fetched?;

        let mut tally = lock(&counters.tally);
        for record in &fetched.records {
            let value = record.value.as_deref().and_then(|value| serde_json::from_slice::<Value>(value).ok());
            // Ignore records without the demo's `order` field: users may also produce to this topic.
            if let Some(event) = value.and_then(|value| value["order"].as_u64()) {
                tally.read(event, Location { partition: record.partition, offset: record.offset });
            }
        }
        tally.read_up_to(fetched.partition.partition, fetched.next_offset);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(partition: i32, offset: i64) -> Location {
        Location { partition, offset }
    }

    #[test]
    fn lost_and_duplicated_records_are_counted() {
        let mut tally = Tally::default();
        for event in 0..4 {
            tally.acknowledged(event, at(0, event as i64));
        }
        tally.read(0, at(0, 0));
        tally.read(2, at(0, 2));
        assert_eq!(tally.summary(), "0 lost, 0 duplicated of 2");
        tally.read_up_to(0, 3);
        assert_eq!(tally.summary(), "1 lost, 0 duplicated of 3");
        tally.read(3, at(0, 3));
        tally.read(3, at(0, 9));
        tally.read(8, at(1, 0));
        tally.acknowledged(8, at(1, 0));
        assert_eq!(tally.summary(), "1 lost, 1 duplicated of 5");
        tally.acknowledged(9, at(0, 1));
        assert_eq!(tally.summary(), "2 lost, 1 duplicated of 6");
    }
}
