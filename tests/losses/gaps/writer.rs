//! Writes random plain batches and interleaved transactions to partition 0, and remembers what each offset holds.

use std::{collections::HashSet, thread::sleep, time::Duration};

use bytes::Bytes;
use kafka_protocol::{
    messages::TransactionalId,
    records::{Compression, Record, TimestampType},
};
use serde_json::json;

use super::{consumer::consume, dice::Dice};
use crate::{
    conformance::transactions::Transactional,
    mirrors::site::{Site, text},
    support::{
        batches::encode,
        peer::{self, Connection},
        wait::eventually,
        wire::Wire,
    },
};

/// Some differ only in case, are a prefix of another, or are the same number.
pub(super) const KEYS: [&str; 9] = ["ann", "Ann", "annie", "bob", "bobby", "7", "07", "70", "7.0"];
pub(super) const CITIES: [&str; 3] = ["Oslo", "Kyoto", "Lima"];
/// Amounts have one or two digits, so their order as text is wrong.
pub(super) const MAX_CENTS: i64 = 20;

const SEGMENT_MS: u64 = 100;
/// The producers that begin and end transactions at random. They follow the one that `begin_lasting` uses.
const BUSY_PRODUCERS: [usize; 2] = [1, 2];
const LASTING_PRODUCER: usize = 0;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Slot {
    /// A plain record, or one of a committed transaction.
    Committed,
    Aborted,
    /// A record in the open transaction of this producer.
    Open(usize),
    Marker,
}

pub(super) struct Writer<'a> {
    site: &'a Site,
    topic: &'a str,
    connection: Connection,
    coordinator: Wire,
    producers: Vec<Transactional>,
    /// Indexed by offset.
    pub(super) slots: Vec<Slot>,
    /// All records that were written, whatever has become of them.
    pub(super) records: Vec<Record>,
}

impl<'a> Writer<'a> {
    /// Creates the topic.
    pub(super) fn new(site: &'a Site, topic: &'a str, is_compacted: bool) -> Self {
        let policy = if is_compacted { "compact,delete" } else { "delete" };
        site.ok(&format!(
            "topic create {topic} -p 1 -c cleanup.policy={policy} -c segment.ms={SEGMENT_MS} \
             -c min.cleanable.dirty.ratio=0"
        ));

        let bootstrap = site.bootstrap();
        let producers = (0..=BUSY_PRODUCERS.len()).map(|index| site.producer(&format!("{topic}-{index}")));
        Self {
            site,
            topic,
            connection: Connection::open(&bootstrap).expect("a connection"),
            coordinator: Wire::open(&bootstrap),
            producers: producers.collect(),
            slots: Vec::new(),
            records: Vec::new(),
        }
    }

    /// Takes random steps, and then ends the transactions that they have begun.
    pub(super) fn write(&mut self, dice: &mut Dice, steps: usize) {
        for _ in 0..steps {
            let producer = dice.pick(&BUSY_PRODUCERS);
            match dice.below(4) {
                0 => self.append_random(dice, None),
                1 => self.end(producer, dice.one_in(2)),
                _ => self.append_random(dice, Some(producer)),
            }
        }

        for producer in BUSY_PRODUCERS {
            self.end(producer, dice.one_in(2));
        }
    }

    /// Begins a transaction that stays open until `end_lasting`.
    pub(super) fn begin_lasting(&mut self, dice: &mut Dice) {
        self.append_random(dice, Some(LASTING_PRODUCER));
    }

    pub(super) fn end_lasting(&mut self, commits: bool) {
        self.end(LASTING_PRODUCER, commits);
    }

    /// Waits until each key has only one record, and stops compaction, so that a consumer's view stays the same.
    pub(super) fn compact(&mut self) {
        eventually("the log is compacted", || {
            // An append rolls the active segment once that is old enough.
            sleep(Duration::from_millis(2 * SEGMENT_MS));
            let filler = format!("filler-{}", self.slots.len());
            self.append(vec![(filler, Some("{}".to_owned()))], None, Compression::None);

            let records = consume(&mut self.connection, self.topic, 0).records;
            let keys: HashSet<Option<&[u8]>> = records.iter().map(|record| record.key.as_deref()).collect();
            keys.len() == records.len()
        });
        self.site.ok(&format!("topic config set {} min.compaction.lag.ms=3600000", self.topic));
    }

    fn append_random(&mut self, dice: &mut Dice, producer: Option<usize>) {
        let mut entries = Vec::new();
        for _ in 0..=dice.below(4) {
            let value = json!({"cents": dice.below(MAX_CENTS), "city": dice.pick(&CITIES)});
            let is_tombstone = dice.one_in(10);
            entries.push((dice.pick(&KEYS).to_owned(), (!is_tombstone).then(|| value.to_string())));
        }
        self.append(entries, producer, dice.pick(&[Compression::None, Compression::Gzip]));
    }

    /// Appends one batch of keys and values.
    fn append(
        &mut self,
        entries: Vec<(String, Option<String>)>,
        producer: Option<usize>,
        codec: Compression,
    ) {
        let transactional = producer.map(|index| &self.producers[index]);
        if let Some(transactional) = transactional {
            eventually("the partition is in the transaction", || {
                transactional.add(&mut self.coordinator, 3, self.topic, 0) == 0
            });
        }

        let timestamp = peer::now_ms();
        let mut records = Vec::new();
        for (delta, (key, value)) in (0_i32..).zip(entries) {
            records.push(Record {
                transactional: transactional.is_some(),
                control: false,
                delete_horizon: false,
                partition_leader_epoch: -1,
                producer_id: transactional.map_or(-1, |it| it.producer_id),
                producer_epoch: transactional.map_or(-1, |it| it.epoch),
                timestamp_type: TimestampType::Creation,
                offset: delta.into(),
                sequence: transactional.map_or(-1, |it| it.sequence) + delta,
                timestamp,
                key: Some(Bytes::from(key)),
                value: value.map(Bytes::from),
                headers: Default::default(),
            });
        }

        let request = peer::produce_request(self.topic, 0, encode(&records, codec), 30_000)
            .with_transactional_id(transactional.map(|it| TransactionalId(text(&it.id))));
        let response = self.connection.call(&request, 9).expect("a response");
        let reply = &response.responses[0].partition_responses[0];
        assert_eq!((reply.error_code, reply.base_offset), (0, self.slots.len() as i64), "{}", self.topic);

        self.slots.extend(records.iter().map(|_| producer.map_or(Slot::Committed, Slot::Open)));
        if let Some(index) = producer {
            self.producers[index].sequence += records.len() as i32;
        }
        let stored = |record: Record| Record { offset: reply.base_offset + record.offset, ..record };
        self.records.extend(records.into_iter().map(stored));
    }

    /// Ends the producer's transaction if it has one. It waits for the marker, so that a seed determines its offset.
    fn end(&mut self, producer: usize, commits: bool) {
        if !self.slots.contains(&Slot::Open(producer)) {
            return;
        }

        self.site.end(&self.producers[producer], commits);
        for slot in self.slots.iter_mut().filter(|slot| **slot == Slot::Open(producer)) {
            *slot = if commits { Slot::Committed } else { Slot::Aborted };
        }
        self.slots.push(Slot::Marker);

        let first_open = self.slots.iter().position(|slot| matches!(slot, Slot::Open(_)));
        let end = self.slots.len() as i64;
        let last_stable = first_open.map_or(end, |offset| offset as i64);
        eventually("the marker is written", || {
            let seen = consume(&mut self.connection, self.topic, end - 1);
            (seen.last_stable, seen.high_watermark) == (last_stable, end)
        });
    }
}
