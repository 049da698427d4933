//! Compares acknowledged records with consumed records, to show that the demo loses and duplicates nothing.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use alluvium_client::consumer::{FetchOptions, Fetcher};
use serde_json::Value;

use super::{Client, Counters, Failure, TopicPartition, lock};

/// (Partition, offset) of a record.
type Location = (i32, i64);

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
        match self.read.get(&event) {
            Some(_) => self.confirmed += 1,
            None if self.positions.get(&location.0).is_some_and(|position| *position > location.1) => {
                self.lost += 1
            }
            None => _ = self.awaited.insert(event, location),
        }
    }

    fn read(&mut self, event: u64, location: Location) {
        match self.read.insert(event, location) {
            Some(before) if before != location => self.duplicated += 1,
            _ => self.confirmed += u64::from(self.awaited.remove(&event).is_some()),
        }
    }

    /// Records that `partition` has been consumed up to `position`. Acknowledged events below it that were never seen
    /// count as lost.
    fn read_up_to(&mut self, partition: i32, position: i64) {
        self.positions.insert(partition, position);
        let before = self.awaited.len();
        self.awaited.retain(|_, (of, offset)| *of != partition || *offset >= position);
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
                tally.read(event, (record.partition, record.offset));
            }
        }
        tally.read_up_to(fetched.partition.partition, fetched.next_offset);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_duplicated_records_are_counted() {
        let mut tally = Tally::default();
        for event in 0..4 {
            tally.acknowledged(event, (0, event as i64));
        }
        tally.read(0, (0, 0));
        tally.read(2, (0, 2));
        assert_eq!(tally.summary(), "0 lost, 0 duplicated of 2");
        tally.read_up_to(0, 3);
        assert_eq!(tally.summary(), "1 lost, 0 duplicated of 3");
        tally.read(3, (0, 3));
        tally.read(3, (0, 9));
        tally.read(8, (1, 0));
        tally.acknowledged(8, (1, 0));
        assert_eq!(tally.summary(), "1 lost, 1 duplicated of 5");
        tally.acknowledged(9, (0, 1));
        assert_eq!(tally.summary(), "2 lost, 1 duplicated of 6");
    }
}
