//! Sends random valid requests and compares the responses with a model of the broker's state.
//!
//! `ALLUVIUM_SEED=N` repeats a run, `ALLUVIUM_CASES=N` makes it N steps long.

use std::collections::BTreeMap;

use alluvium::protocol::{
    ErrorCode, Str,
    messages::{
        delete_topics::DeleteTopicsRequest,
        list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic},
        offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic},
        produce::ProduceRequest,
    },
};
use log_store::{batch::BatchBuilder, batch::compression::Codec};
use uuid::Uuid;

use super::{
    batches,
    groups::{commit_offset, groups},
    requests::{create, describe, fetch_from, produce_to},
};
use crate::support::wire::Wire;

const NAMES: [&str; 4] = ["red", "green", "blue.1", "blue-2"];
const GROUPS: [&str; 3] = ["readers", "writers", "others"];

/// A partition's records as (timestamp, value), indexed by offset.
type Log = Vec<(i64, String)>;

/// The expected broker state.
#[derive(Default)]
struct Model {
    topics: BTreeMap<&'static str, (Uuid, Vec<Log>)>,
    committed: BTreeMap<(&'static str, &'static str), i64>,
}

/// A linear congruential generator with Knuth's constants.
struct Lcg(u64);

impl Lcg {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((self.0 >> 33) as usize) % bound
    }

    fn of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Picks a random API version from the range.
    fn version(&mut self, versions: std::ops::RangeInclusive<i16>) -> i16 {
        let versions: Vec<i16> = versions.collect();
        self.of(&versions)
    }
}

#[test]
fn random_valid_requests_agree_with_a_model() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seed = crate::support::seed::seed();
    let mut wires: Vec<Wire> = (0..3).map(|_| Wire::open(groups())).collect();
    let (mut rng, mut model) = (Lcg(seed), Model::default());
    for step in 0..number("ALLUVIUM_CASES").unwrap_or(1_500) {
        let wire = rng.below(wires.len());
        model.step(&mut wires[wire], &mut rng, step as i64);
    }
}

impl Model {
    fn step(&mut self, wire: &mut Wire, rng: &mut Lcg, step: i64) {
        let name = rng.of(&NAMES);
        let kind = rng.below(100);
        let Some((id, partitions)) = self.topics.get_mut(name) else {
            if kind < 50 {
                let partitions = 1 + rng.below(3);
                let id = create(wire, name, partitions as i32, &[]);
                self.topics.insert(name, (id, vec![Log::new(); partitions]));
            } else {
                assert_eq!(describe(wire, name).error_code, 3, "{name} does not exist");
            }
            return;
        };
        let id = *id;
        let partition = rng.below(partitions.len());
        let log = &mut partitions[partition];
        let index = partition as i32;
        match kind {
            0..45 => produce(wire, rng, (name, id, index), log, step),
            45..70 => fetch(wire, rng, (name, id, index), log),
            70..85 => offsets(wire, rng, (name, index), log),
            85..90 => {
                let group = rng.of(&GROUPS);
                let offset = rng.below(log.len() + 1) as i64;
                assert_eq!(commit_offset(wire, group, name, offset), 0);
                self.committed.insert((group, name), offset);
            }
            90..96 => {
                let group = rng.of(&GROUPS);
                let topic = OffsetFetchRequestTopic { name: name.into(), partition_indexes: vec![0] };
                let request = OffsetFetchRequest {
                    group_id: group.into(),
                    topics: Some(vec![topic]),
                    ..OffsetFetchRequest::default()
                };
                let response = wire.call(&request, rng.version(2..=7));
                let expected = self.committed.get(&(group, name)).copied().unwrap_or(-1);
                assert_eq!(response.topics[0].partitions[0].committed_offset, expected, "{group} of {name}");
            }
            96..98 => {
                let reported = describe(wire, name);
                assert_eq!((reported.topic_id, reported.partitions.len()), (id, partitions.len()));
            }
            _ => {
                let request = DeleteTopicsRequest {
                    topic_names: vec![name.into()],
                    timeout_ms: 30_000,
                    ..DeleteTopicsRequest::default()
                };
                assert_eq!(wire.call(&request, 5).responses[0].error_code, 0);
                self.topics.remove(name);
                // Deleting a topic deletes its committed offsets.
                self.committed.retain(|(_, topic), _| *topic != name);
            }
        }
    }
}

fn produce(
    wire: &mut Wire,
    rng: &mut Lcg,
    (name, id, partition): (&str, Uuid, i32),
    log: &mut Log,
    step: i64,
) {
    let mut builder = BatchBuilder::new(rng.of(&Codec::ALL));
    let end = log.len() as i64;
    for record in 0..1 + rng.below(5) {
        let entry = (1_000 * step + record as i64, format!("{name}-{step}-{record}"));
        builder.append(entry.0, None, Some(entry.1.as_bytes()), &[]);
        log.push(entry);
    }
    let request = ProduceRequest {
        acks: rng.of(&[-1, 1]),
        ..produce_to(name, id, partition, builder.build().to_bytes())
    };
    // zstd requires Produce v7 or later.
    let response = wire.call(&request, rng.version(7..=13));
    let response = &response.responses[0].partitions[0];
    assert_eq!((response.error_code, response.base_offset), (0, end), "{name}-{partition}");
}

fn fetch(wire: &mut Wire, rng: &mut Lcg, (name, id, partition): (&str, Uuid, i32), log: &Log) {
    let offset = rng.below(log.len() + 2);
    let mut request = fetch_from(id, partition, offset as i64, 0);
    request.topics[0].name = Str::from(name);
    let response = wire.call(&request, rng.version(11..=17));
    let response = &response.responses[0].partitions[0];
    if offset > log.len() {
        assert_eq!(ErrorCode::from_number(response.error_code), Some(ErrorCode::OffsetOutOfRange));
        return;
    }
    assert_eq!((response.error_code, response.high_watermark), (0, log.len() as i64), "{name}-{partition}");
    let read = batches::records(response).into_iter().filter(|record| record.offset >= offset as i64);
    let read: Log = read.map(|record| (record.timestamp, record.value.unwrap_or_default())).collect();
    assert_eq!(read, log[offset..], "{name}-{partition} from {offset}");
}

fn offsets(wire: &mut Wire, rng: &mut Lcg, (name, partition): (&str, i32), log: &Log) {
    let time = log.get(rng.below(log.len() + 1)).map_or(i64::MAX, |(time, _)| *time);
    for (timestamp, expected) in
        [(-1, Some(log.len())), (-2, Some(0)), (time, log.iter().position(|(other, _)| *other >= time))]
    {
        let wanted = ListOffsetsPartition { partition_index: partition, timestamp, ..Default::default() };
        let topics = vec![ListOffsetsTopic { name: name.into(), partitions: vec![wanted] }];
        let request = ListOffsetsRequest { topics, ..ListOffsetsRequest::default() };
        let response = wire.call(&request, rng.version(1..=10));
        let response = &response.topics[0].partitions[0];
        let expected = expected.map_or(-1, |offset| offset as i64);
        assert_eq!(
            (response.error_code, response.offset),
            (0, expected),
            "{name}-{partition} at {timestamp}"
        );
    }
}
