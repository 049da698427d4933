//! Log compaction.

use std::{
    collections::{BTreeMap, HashSet},
    thread::sleep,
    time::{Duration, Instant},
};

use alluvium::protocol::messages::{
    describe_log_dirs::DescribeLogDirsRequest,
    fetch::FetchRequest,
    list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic},
};
use bytes::Bytes;
use log_store::{batch::BatchBuilder, batch::compression::Codec};
use uuid::Uuid;

use super::{
    alter::{BROKER, SET, TOPIC, alter},
    batches::batches,
    failover::{coordinator, create_on, one_coordinator},
    requests::{create, end_of, fetch_all, fetch_from, produce},
    transactions::Transactional,
};
use crate::support::{
    broker::{Broker, http_get},
    cluster::{Cluster, StopMode},
    wait::{DEADLINE, eventually},
    wire::Wire,
};

/// Offset, timestamp and value.
type RetainedRecord = (i64, i64, Option<String>);

/// Topic configs for eager compaction, with segments of only a few batches.
const COMPACTED: [(&str, &str); 5] = [
    ("cleanup.policy", "compact"),
    ("internal.segment.bytes", "2000"),
    ("min.cleanable.dirty.ratio", "0.01"),
    ("delete.retention.ms", "0"),
    ("compression.type", "producer"),
];

fn shorten_cleaner_backoff(wire: &mut Wire) {
    assert_eq!(alter(wire, BROKER, "", &[("log.cleaner.backoff.ms", SET, Some("100"))]), 0);
}

/// All records of a partition by key, and how many batches hold them.
fn records(wire: &mut Wire, id: Uuid) -> (BTreeMap<String, Vec<RetainedRecord>>, usize) {
    let (mut records, batches) =
        (BTreeMap::<String, Vec<RetainedRecord>>::new(), batches(&fetch_all(wire, id, 0)));
    for batch in &batches {
        assert!(batch.is_crc_valid());
        let mut stream = batch.stream().expect("records");
        while let Some(record) = stream.next_record() {
            let record = record.expect("a record");
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let kept = (record.offset, record.timestamp, record.value.map(text));
            records.entry(text(record.key.unwrap_or_default())).or_default().push(kept);
        }
    }
    (records, batches.len())
}

fn keyed(codec: Codec, timestamp: i64, records: &[(String, Option<String>)]) -> Bytes {
    let mut builder = BatchBuilder::new(codec);
    for (at, (key, value)) in (0..).zip(records) {
        builder.append(timestamp + at, Some(key.as_bytes()), value.as_deref().map(str::as_bytes), &[]);
    }
    builder.build().to_bytes()
}

/// Waits until only the newest record of each key is left before the active segment.
fn wait_for_compaction(wire: &mut Wire, id: Uuid, newest: &BTreeMap<String, RetainedRecord>, max: usize) {
    let begun = Instant::now();
    loop {
        let (found, batches) = records(wire, id);
        for (key, kept) in newest {
            match found.get(key).and_then(|kept| kept.last()) {
                Some(last) => assert_eq!(last, kept, "the newest of {key}"),
                None => assert_eq!(kept.2, None, "{key} is gone"),
            }
        }
        let count: usize = found.values().map(Vec::len).sum();
        if count <= max {
            return;
        }
        assert!(begun.elapsed() < DEADLINE, "{count} records in {batches} batches are left");
        sleep(Duration::from_millis(100));
    }
}

#[test]
fn the_newest_record_of_each_key_stays() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(folder.path(), &[]);
    let mut wire = Wire::open(&broker.bootstrap);
    shorten_cleaner_backoff(&mut wire);
    let id = create(&mut wire, "state", 1, &COMPACTED);
    let mut newest = BTreeMap::new();
    let first = 1_700_000_000_000;
    for round in 0..200_i64 {
        let codec = [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd][round as usize % 5];
        let written: Vec<_> = (0..5)
            .map(|at| {
                let key = (round * 7 + at * 3) % 20;
                // Every third key ends with a tombstone.
                let value = (round < 150 || key % 3 > 0).then(|| format!("value {round}"));
                (format!("key {key}"), value)
            })
            .collect();
        let timestamp = first + round * 10;
        let response = produce(&mut wire, 9, "state", id, 0, keyed(codec, timestamp, &written));
        assert_eq!(response.error_code, 0);
        for (at, (key, value)) in (0..).zip(written) {
            newest.insert(key, (response.base_offset + at, timestamp + at, value));
        }
    }
    let end = end_of(&mut wire, "state", 0);
    // Allow for the active segment, which holds a few batches of five records.
    wait_for_compaction(&mut wire, id, &newest, 20 + 100);
    assert_eq!(end_of(&mut wire, "state", 0), end);
    let offset_at = |wire: &mut Wire, timestamp| {
        let partitions = vec![ListOffsetsPartition { timestamp, ..ListOffsetsPartition::default() }];
        let request = ListOffsetsRequest {
            topics: vec![ListOffsetsTopic { name: "state".into(), partitions }],
            ..ListOffsetsRequest::default()
        };
        let response = wire.call(&request, 5).topics.remove(0).partitions.remove(0);
        (response.offset, response.timestamp)
    };
    assert_eq!(offset_at(&mut wire, -2).0, 0, "the log start offset is unchanged");
    // Poll, because a compaction may still be running and the metrics are updated only when it finishes.
    eventually("a search by time finds the first record that is left", || {
        let oldest = records(&mut wire, id).0.into_values().flatten().min().expect("records");
        offset_at(&mut wire, 0) == (oldest.0, oldest.1)
    });
    eventually("metrics and DescribeLogDirs say what was removed", || {
        let metrics = http_get(&broker.admin, "/metrics");
        let removed = "alluvium_compaction_removed_bytes_total ";
        let removed = metrics.lines().find_map(|line| line.strip_prefix(removed)).expect("it");
        let removed: i64 = removed.parse().expect("a number");
        let disk = wire.call(&DescribeLogDirsRequest { topics: None }, 4).results.remove(0);
        let topic = disk.topics.into_iter().find(|topic| &*topic.name == "state").expect("the topic");
        let reported = &topic.partitions[0];
        removed > 10_000
            && reported.bytes_compacted_away == removed
            && (1..=reported.partition_size).contains(&reported.bytes_to_compact)
    });

    broker.kill();
    let broker = Broker::on(folder.path(), &[]);
    let mut wire = Wire::open(&broker.bootstrap);
    wait_for_compaction(&mut wire, id, &newest, 20 + 100);
    assert_eq!(end_of(&mut wire, "state", 0), end);
}

/// A log is compacted once its dirty ratio is high enough or its dirty part is old enough. Only an append rolls the
/// active segment.
#[test]
fn a_log_is_compacted_when_it_is_due() {
    let folder = tempfile::tempdir().expect("a directory");
    let broker = Broker::on(folder.path(), &[]);
    let wire = &mut Wire::open(&broker.bootstrap);
    shorten_cleaner_backoff(wire);
    // Writes two records with the same key, which fill one segment.
    let write = |wire: &mut Wire, id: Uuid, key: i64| {
        let twice = [(); 2].map(|()| (key.to_string(), Some("x".repeat(600))));
        let batch = keyed(Codec::None, 1_700_000_000_000 + key * 1000, &twice);
        assert_eq!(produce(wire, 13, "", id, 0, batch).error_code, 0);
    };
    let is_compacted = |wire: &mut Wire, id: Uuid, key: i64| records(wire, id).0[&key.to_string()].len() == 1;
    let ratio = "min.cleanable.dirty.ratio";
    let by_age = create(wire, "by-age", 1, &[COMPACTED[0], (ratio, "1"), ("max.compaction.lag.ms", "100")]);
    let [by_ratio, eager] = ["by-ratio", "eager"].map(|name| create(wire, name, 1, &COMPACTED));
    write(wire, by_age, 0);
    for key in 0..=10 {
        write(wire, by_ratio, key);
    }
    eventually("ten segments are compacted to half their size", || is_compacted(wire, by_ratio, 9));
    assert_eq!(alter(wire, TOPIC, "by-ratio", &[(ratio, SET, Some("0.5"))]), 0);
    for key in 11..=14 {
        write(wire, by_ratio, key);
    }
    // Wait until the topic `eager` has been compacted twice. By then the cleaner must also have considered `by_ratio`.
    write(wire, eager, 0);
    for key in 0..2 {
        write(wire, eager, key + 1);
        eventually("the cleaner has run", || is_compacted(wire, eager, key));
    }
    assert!(!is_compacted(wire, by_ratio, 10), "the dirty ratio is 4/9");
    for key in 15..=16 {
        write(wire, by_ratio, key);
    }
    eventually("a dirty ratio of 6/11 is enough", || is_compacted(wire, by_ratio, 10));
    eventually("an old segment is enough, even the active one", || is_compacted(wire, by_age, 0));
}

/// Reads like a `read_committed` consumer. Returns the visible keys and values, and the total number of records in the
/// log.
pub(crate) fn read_committed(wire: &mut Wire, id: Uuid) -> (Vec<(String, String)>, usize) {
    read_with(wire, &FetchRequest { isolation_level: 1, ..fetch_from(id, 0, 0, 0) })
}

fn read_with(wire: &mut Wire, request: &FetchRequest) -> (Vec<(String, String)>, usize) {
    let begun = Instant::now();
    let response = loop {
        let response = wire.call(request, 13).responses.remove(0).partitions.remove(0);
        // Markers are written after the EndTxn response, so wait for the last stable offset to catch up.
        if response.last_stable_offset == response.high_watermark {
            break response;
        }
        assert!(begun.elapsed() < DEADLINE, "a transaction never completes");
    };
    let mut pending_aborts = response.aborted_transactions.clone().unwrap_or_default();
    pending_aborts.sort_by_key(|it| it.first_offset);
    let (mut aborted, mut records, mut count) = (HashSet::new(), Vec::new(), 0);
    for batch in batches(&response) {
        let header = batch.header();
        let begun = pending_aborts.iter().take_while(|it| it.first_offset <= header.last_offset()).count();
        aborted.extend(pending_aborts.drain(..begun).map(|it| it.producer_id));
        let mut stream = batch.stream().expect("records");
        while let Some(record) = stream.next_record() {
            let record = record.expect("a record");
            let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
            if header.is_control() {
                if record.key.expect("a kind")[2..] == [0, 0] {
                    aborted.remove(&header.producer_id);
                }
                continue;
            }
            count += 1;
            if !(header.is_transactional() && aborted.contains(&header.producer_id)) {
                records.push((text(record.key), text(record.value)));
            }
        }
    }
    (records, count)
}

#[test]
fn aborted_records_are_never_seen() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(folder.path(), &[]);
    let mut wire = Wire::open(&broker.bootstrap);
    shorten_cleaner_backoff(&mut wire);
    let id = create(&mut wire, "state", 1, &COMPACTED);
    let mut producers = ["a", "b", "c"].map(|id| Transactional::begin(&mut wire, id));
    let mut newest = BTreeMap::new();
    let check = |wire: &mut Wire, newest: &BTreeMap<String, String>| {
        let (records, count) = read_committed(wire, id);
        assert!(records.iter().all(|(_, value)| value.starts_with("committed")), "{records:?}");
        assert_eq!(&records.into_iter().collect::<BTreeMap<_, _>>(), newest);
        count
    };
    for round in 0..120_usize {
        // All three producers have a transaction open at once. Their keys are disjoint, so the completion order does
        // not matter.
        let ends = ["committed", "aborted", "committed"].map(|end| format!("{end} {round}"));
        for step in 0..2 {
            for (at, producer) in producers.iter_mut().enumerate() {
                let (key, value) = (format!("{at}-{}", (round + step) % 4), &ends[(at + round) % 3]);
                assert_eq!(producer.produce_keyed(&mut wire, 12, ("state", id), (Some(&key), value)), 0);
                if value.starts_with("committed") {
                    newest.insert(key, value.clone());
                }
            }
        }
        for (at, producer) in producers.iter_mut().enumerate() {
            assert_eq!(producer.end(&mut wire, 5, ends[(at + round) % 3].starts_with("committed")), 0);
        }
        if round % 40 == 39 {
            let begun = Instant::now();
            // Allow for a few uncompacted records in the active segment.
            while check(&mut wire, &newest) > 12 + 60 {
                assert!(begun.elapsed() < DEADLINE, "the log is not compacted");
                sleep(Duration::from_millis(100));
            }
            broker.kill();
            broker = Broker::on(folder.path(), &[]);
            wire = Wire::open(&broker.bootstrap);
            check(&mut wire, &newest);
        }
    }
}

/// Every replica removes tombstones, but only after all replicas have compacted their logs. No replica ever exposes an
/// aborted record.
#[test]
#[ignore = ".ci/run cluster"]
fn followers_compact_as_their_leader_does() {
    let mut cluster = Cluster::start(&mut one_coordinator);
    cluster.set_for_all("log.cleaner.backoff.ms", "100");
    let id = create_on(&cluster, "state", &[0, 1, 2]);
    let mut at_coordinator = Wire::open(&cluster.bootstrap[coordinator(&cluster, 1)]);
    let mut wire = Wire::open(&cluster.bootstrap[0]);
    assert_eq!(
        alter(&mut at_coordinator, TOPIC, "state", &COMPACTED.map(|(name, value)| (name, SET, Some(value)))),
        0
    );
    let mut producer = Transactional::begin(&mut at_coordinator, "writer");
    for (value, commits) in [("committed", true), ("aborted", false)] {
        assert_eq!(producer.produce_keyed(&mut wire, 12, ("state", id), (Some("kept"), value)), 0);
        assert_eq!(producer.end(&mut at_coordinator, 5, commits), 0);
        producer.ended(&mut at_coordinator);
    }
    cluster.end(2, StopMode::Killed);
    let write = |wire: &mut Wire, key: &str, value: Option<String>| {
        produce(wire, 9, "state", id, 0, keyed(Codec::None, 1_700_000_000_000, &[(key.to_owned(), value)]));
    };
    write(&mut wire, "deleted", Some("old".to_owned()));
    write(&mut wire, "deleted", None);
    // Writes one more segment, then returns the keys and values fetched directly from the replica on `node`.
    let mut seen_at = |cluster: &Cluster, node: usize| {
        sleep(Duration::from_millis(500));
        write(&mut wire, "filler", Some("x".repeat(1900)));
        let request = FetchRequest { rack_id: "any".into(), isolation_level: 1, ..fetch_from(id, 0, 0, 0) };
        let (mut records, _) = read_with(&mut Wire::open(&cluster.bootstrap[node]), &request);
        assert!(records.iter().all(|(_, value)| value != "aborted"));
        records.retain(|(key, _)| key != "filler");
        records.into_iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>()
    };
    eventually("the leader has compacted", || seen_at(&cluster, 0) == ["kept=committed", "deleted="]);
    for _ in 0..5 {
        assert_eq!(seen_at(&cluster, 0), ["kept=committed", "deleted="], "a replica lacks the tombstone");
    }
    cluster.start_all(&mut one_coordinator);
    for node in 0..3 {
        eventually("the tombstone is removed", || seen_at(&cluster, node) == ["kept=committed"]);
    }
}

/// A replica that was down gets a compacted log by its size, not one empty batch for each that was ever written. It
/// still has that log after a crash.
#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_compacted_log_is_copied_by_its_size() {
    let mut cluster = Cluster::start(&mut one_coordinator);
    cluster.set_for_all("log.cleaner.backoff.ms", "100");
    let id = create_on(&cluster, "state", &[0, 1, 2]);
    let mut wire = Wire::open(&cluster.bootstrap[0]);
    assert_eq!(alter(&mut wire, TOPIC, "state", &COMPACTED.map(|(name, value)| (name, SET, Some(value)))), 0);
    cluster.end(2, StopMode::Killed);
    let mut newest = BTreeMap::new();
    for offset in 1..5000 {
        let key = if offset % 1250 == 3 { format!("kept {offset}") } else { "replaced".to_owned() };
        let value = Some(offset.to_string());
        produce(
            &mut wire,
            9,
            "state",
            id,
            0,
            keyed(Codec::None, 1_700_000_000_000, &[(key.clone(), value.clone())]),
        );
        newest.insert(key, (offset, 1_700_000_000_000, value));
    }
    wait_for_compaction(&mut wire, id, &newest, 40);
    cluster.set_for_all("log.cleaner.backoff.ms", "600000");
    let folder = cluster.folder.path().to_owned();
    let size = |node: usize| -> u64 {
        let files =
            std::fs::read_dir(folder.join(format!("{node}/state-0"))).expect("the partition").flatten();
        let segments = files.filter(|file| file.path().extension().is_some_and(|it| it == "log"));
        segments.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
    };
    let end_at = |cluster: &Cluster, node: usize| {
        let request = FetchRequest { rack_id: "any".into(), ..fetch_from(id, 0, 4999, 0) };
        read_with(&mut Wire::open(&cluster.bootstrap[node]), &request).0
    };
    for _ in 0..2 {
        cluster.start_all(&mut one_coordinator);
        eventually("the replica has caught up", || {
            end_at(&cluster, 2) == [("replaced".to_owned(), "4999".to_owned())]
        });
        // A probe for the follower's log end lists up to 16 KiB of emptied entries one by one, and a repeated request
        // up to 1,024 of them. Neither grows with the history.
        assert!(size(3) < 150_000, "{} bytes for a log of {}; the history has 305,000", size(3), size(1));
        cluster.end(2, StopMode::Killed);
    }
    cluster.start_all(&mut one_coordinator);
    let request = FetchRequest { rack_id: "any".into(), ..fetch_from(id, 0, 0, 0) };
    eventually("the replica serves the records", || {
        let (records, _) = read_with(&mut Wire::open(&cluster.bootstrap[2]), &request);
        records.iter().filter(|(key, _)| key.starts_with("kept")).count() == 4
    });
}

/// A batch with more keys than fit in the dedupe buffer cannot be compacted, but other logs still are.
#[test]
fn a_failed_compaction_does_not_block_other_logs() {
    let broker = Broker::ephemeral();
    let wire = &mut Wire::open(&broker.bootstrap);
    shorten_cleaner_backoff(wire);
    assert_eq!(alter(wire, BROKER, "", &[("log.cleaner.dedupe.buffer.size", SET, Some("1048576"))]), 0);
    let settings = [COMPACTED[0], COMPACTED[2], ("segment.ms", "1")];
    let [wide, other] = ["wide", "other"].map(|name| create(wire, name, 1, &settings));
    let mut times = (1_700_000_000_000..).step_by(100_000);
    let mut write = |id: Uuid, keys: usize| {
        let records: Vec<_> = (0..keys).map(|key| (key.to_string(), Some(String::new()))).collect();
        sleep(Duration::from_millis(200));
        assert_eq!(
            produce(wire, 13, "", id, 0, keyed(Codec::None, times.next().expect("a time"), &records))
                .error_code,
            0
        );
    };
    let has_metric = |words: &str| http_get(&broker.admin, "/metrics").contains(words);
    write(wide, 40_000);
    eventually("the failure is counted", || {
        write(wide, 1);
        has_metric("alluvium_compaction_failing_logs 1")
    });
    eventually("the other log is compacted twice", || {
        write(other, 1);
        !has_metric("alluvium_compaction_runs_total 0\n") && !has_metric("alluvium_compaction_runs_total 1\n")
    });
}
