//! Compacted topics under node crashes and replica moves. Every replica must keep the latest record of each key.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use kafka_protocol::protocol::StrBytes;
use log_store::{RecordBatch, batch::BatchBuilder, batch::compression::Codec};

use super::{Disk, random::Random, rounds, router};
use crate::support::{
    broker::{client_command, http_get},
    cluster::{Cluster, StopMode},
    peer,
    ports::free_addresses,
    seed::seed,
    wait::DEADLINE,
};

pub(super) const TOPIC: &str = "state";
const KEYS: u64 = 40;

/// Maps each key to its latest value and, if known, its offset.
type Newest = BTreeMap<u64, (u64, Option<i64>)>;

fn alluvium(line: &str, brokers: &str) {
    let output = client_command().args(line.split(' ')).args(["--brokers", brokers]).output();
    let output = output.expect("the command");
    assert!(output.status.success(), "{line}: {output:?}");
}

/// Writes increasing values to the keys. Returns the last acknowledged value of each key.
pub(super) fn write(brokers: &str, seed: u64, pause: Duration, stop: &AtomicBool) -> Newest {
    let (mut random, mut newest, mut connection) = (Random::new(seed), Newest::new(), None);
    for number in 1.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        thread::sleep(pause);
        let codec = [Codec::None, Codec::Zstd][random.below(2) as usize];
        let mut builder = BatchBuilder::new(codec);
        let keys: Vec<u64> = (0..1 + random.below(5)).map(|_| random.below(KEYS)).collect();
        for key in &keys {
            builder.append(number as i64, Some(&key.to_be_bytes()), Some(number.to_string().as_bytes()), &[]);
        }
        if connection.is_none() {
            connection =
                peer::leader(brokers, TOPIC, 0).and_then(|leader| peer::Connection::open(&leader)).ok();
        }
        let response = connection
            .as_mut()
            .map(|connection| peer::produce_within(connection, TOPIC, 0, builder.build().to_bytes(), 2000));
        match response {
            Some(Ok((0, base))) => {
                for (at, key) in (0..).zip(keys) {
                    newest.insert(key, (number, Some(base + at)));
                }
            }
            _ => {
                // The failed write may still have reached the log.
                connection = None;
                thread::sleep(Duration::from_millis(20));
            }
        }
    }
    newest
}

/// Reads one broker's replica. Returns each key's latest value and offset, and the total record count.
fn read(broker: &str) -> std::io::Result<(Newest, usize)> {
    let mut connection = peer::Connection::open(broker)?;
    let (mut offset, mut newest, mut count) = (0, Newest::new(), 0);
    loop {
        // Set a rack ID, so that a follower serves the fetch.
        let request = peer::fetch_request(TOPIC, 0, offset, 0).with_rack_id(StrBytes::from_static_str("a"));
        let response = connection.call(&request, 11)?;
        let partition = &response.responses[0].partitions[0];
        if partition.error_code != 0 {
            return Err(std::io::Error::other(format!("error {}", partition.error_code)));
        }
        let mut bytes = partition.records.clone().unwrap_or_default();
        while let Some(batch) = RecordBatch::take_first(&mut bytes).expect("whole batches") {
            offset = batch.next_offset();
            let mut records = batch.stream().expect("records");
            while let Some(record) = records.next_record() {
                let record = record.expect("a record");
                let key = u64::from_be_bytes(record.key.expect("a key").try_into().expect("8 bytes"));
                let text = std::str::from_utf8(record.value.expect("a value")).expect("text");
                let number: u64 = text.parse().expect("a number");
                assert_eq!(record.timestamp, number as i64, "the timestamp stays with its record");
                newest.insert(key, (number, Some(record.offset)));
                count += 1;
            }
        }
        if offset >= partition.high_watermark {
            return Ok((newest, count));
        }
    }
}

/// Waits until all replicas are compacted and agree, and checks that they have the newest acknowledged record of each key.
pub(super) fn verify(broker: &str, written: &Newest) {
    assert!(written.len() as u64 == KEYS, "{} keys were written: the run proves nothing", written.len());

    let begun = Instant::now();
    loop {
        let read: Vec<_> = router::replicas(broker, TOPIC, 0)
            .unwrap_or_default()
            .iter()
            .map(|broker| read(broker))
            .collect();
        let all: Vec<_> = read.iter().flatten().collect();
        let agree = all.len() == 3 && all.iter().all(|(newest, _)| *newest == all[0].0);
        let is_small = all.iter().all(|(_, count)| *count < 2000);
        if agree && is_small {
            for (key, (number, offset)) in written {
                let (found, at) = all[0].0[key];
                assert!(found >= *number, "key {key} has {found}, and {number} was acknowledged");
                assert!(found > *number || at == *offset, "key {key} is at {at:?}, not {offset:?}");
            }
            break;
        }
        assert!(begun.elapsed() < DEADLINE, "the replicas have {read:?}");
        thread::sleep(Duration::from_millis(200));
    }
}

fn run(disk: Disk) {
    let seed = seed();
    let mut random = Random::new(seed);
    let mut disks = Random::new(random.next());
    let mut more = || disk.arguments(&mut disks);
    let mut cluster = Cluster::alone(&mut more);
    cluster.add(&free_addresses(2), &mut more);
    let later = free_addresses(1);
    let brokers = [&cluster.bootstrap[..], &later].concat().join(",");
    let settings = "cleanup.policy=compact -c internal.segment.bytes=10000 -c min.cleanable.dirty.ratio=0.1";
    alluvium(&format!("topic create {TOPIC} -p 1 -r 3 -c {settings}"), &brokers);
    let mut connection = peer::Connection::open(&cluster.bootstrap[0]).expect("a broker");
    let set = peer::set_for_all_brokers(&mut connection, "log.cleaner.backoff.ms", "100");
    assert_eq!(set.expect("a response"), 0);

    let stop = Arc::new(AtomicBool::new(false));
    let writing = {
        let (brokers, stop, seed) = (brokers.clone(), Arc::clone(&stop), random.next());
        thread::spawn(move || write(&brokers, seed, Duration::ZERO, &stop))
    };
    for round in 0..rounds() {
        thread::sleep(Duration::from_millis(200 + random.below(800)));
        if round == rounds() / 2 {
            // Replace a node, so that a new replica is built from a compacted log.
            cluster.add(&later, &mut more);
            alluvium("cluster decommission 1", &brokers);
            let mut leaver = cluster.nodes.remove(0).expect("the first node");
            let begun = Instant::now();
            while leaver.is_running() {
                assert!(
                    begun.elapsed() < Duration::from_secs(120),
                    "the node is still being decommissioned:\n{}",
                    leaver.log()
                );
                thread::sleep(Duration::from_millis(100));
            }
            cluster.nodes.insert(0, None);
        }
        let first = usize::from(round >= rounds() / 2);
        let at = first + random.below((cluster.nodes.len() - first) as u64) as usize;
        cluster.end(at, StopMode::Killed);
        cluster.start_from(first, &mut more);
    }
    thread::sleep(Duration::from_secs(1));
    stop.store(true, Ordering::Relaxed);
    let written = writing.join().expect("the writer");
    verify(&cluster.bootstrap[1], &written);
    let compacted = cluster.nodes.iter().flatten().map(|node| {
        let metrics = http_get(&node.admin, "/metrics");
        let runs = metrics.lines().find_map(|line| line.strip_prefix("alluvium_compaction_runs_total "));
        runs.expect("the counter").parse::<u64>().expect("a number")
    });
    println!("{} compactions since the last starts", compacted.sum::<u64>());
}

#[test]
#[ignore = ".ci/run long"]
fn compacted_topics_survive_kills_and_moves() {
    run(Disk::Real);
}

#[test]
#[ignore = ".ci/run cluster"]
fn compacted_topics_survive_power_cuts() {
    run(Disk::PowerCuts);
}
