//! Clients for crash tests: idempotent producers that retry until they get a response, and tailing consumers.

use std::{
    collections::VecDeque,
    io,
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        InitProducerIdRequest, ProduceRequest, ProducerId, TopicName,
        produce_request::{PartitionProduceData, TopicProduceData},
    },
    protocol::StrBytes,
    records::{Compression, Record, RecordBatchEncoder, RecordEncodeOptions, TimestampType},
};

use super::{
    history::{History, Outcome, Poll, Value},
    minutes,
    random::Random,
};
use crate::support::peer::{self, Connection};

const TOPIC: &str = "crashes";
/// The maximum number of in-flight requests per connection for Kafka's idempotent producers.
const IN_FLIGHT: usize = 5;
/// The test fails if a client cannot reach a broker for this long.
const UNREACHABLE: Duration = Duration::from_secs(90);

fn topic() -> TopicName {
    TopicName(StrBytes::from_static_str(TOPIC))
}

/// Connects to a partition's leader. With a single broker, the metadata lookup is skipped.
fn open(bootstrap: &str, partition: i32) -> io::Result<Connection> {
    if bootstrap.contains(',') {
        Connection::open(&peer::leader(bootstrap, TOPIC, partition)?)
    } else {
        Connection::open(bootstrap)
    }
}

/// Retries `attempt` until it succeeds, reconnecting to the partition's leader each time.
fn retry_on_leader<T>(
    bootstrap: &str,
    partition: i32,
    mut attempt: impl FnMut(&mut Connection) -> io::Result<T>,
) -> T {
    let deadline = Instant::now() + UNREACHABLE;
    loop {
        match open(bootstrap, partition).and_then(|mut connection| attempt(&mut connection)) {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "{bootstrap}: {error}"),
        }
        thread::sleep(Duration::from_millis(5));
    }
}

pub(crate) fn create_topic(bootstrap: &str, partitions: i32) {
    let first = bootstrap.split(',').next().expect("a broker");
    let code = retry_on_leader(first, 0, |connection| peer::create_topic(connection, TOPIC, partitions));
    assert!([0, 36].contains(&code), "error {code}");
}

/// An in-flight batch.
struct Batch {
    sequence: i32,
    values: Vec<Value>,
    bytes: Bytes,
}

/// A producer's unacknowledged batches for one partition.
#[derive(Default)]
struct PartitionQueue {
    partition: i32,
    next: u64,
    in_flight: VecDeque<Batch>,
    /// How many of `in_flight` were sent on the current connection.
    sent: usize,
}

/// Produces to `partitions`, which must share a leader, until `stop` is set and all responses have arrived. Sleeps for
/// `pause` before each batch. Records every value in `history` and acknowledgement times in `acks`.
pub(crate) fn produce(
    bootstrap: &str,
    producer: u32,
    partitions: Range<i32>,
    seed: u64,
    stop: &AtomicBool,
    (history, acks): (&Mutex<History>, &Mutex<Vec<Instant>>),
    pause: Duration,
) {
    let mut random = Random::new(seed);
    let first = partitions.start;
    let identity = retry_on_leader(bootstrap, first, |connection| {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(None)
            .with_transaction_timeout_ms(60_000)
            .with_producer_id(ProducerId(-1));
        let response = connection.call(&request.with_producer_epoch(-1), 4)?;
        if response.error_code == 0 {
            Ok((response.producer_id.0, response.producer_epoch))
        } else {
            Err(io::Error::other("not yet"))
        }
    });
    let mut queues: Vec<PartitionQueue> =
        partitions.map(|partition| PartitionQueue { partition, ..PartitionQueue::default() }).collect();
    let deadline_after_stop = |stopped: Option<Instant>| stopped.is_none_or(|at| at.elapsed() < UNREACHABLE);
    let mut stopped = None;
    while deadline_after_stop(stopped) {
        let finished = retry_on_leader(bootstrap, first, |connection| {
            for queue in queues.iter_mut() {
                queue.sent = 0;
            }
            Ok(produce_on_connection(
                connection,
                (producer, identity),
                &mut queues,
                &mut random,
                stop,
                (history, acks),
                pause,
            ))
        });
        if finished {
            return;
        }
        if stop.load(Ordering::Relaxed) {
            stopped.get_or_insert_with(Instant::now);
        }
    }
    panic!("producer {producer}: batches still in flight {UNREACHABLE:?} after the last restart");
}

/// Produces over one connection. Returns true once `stop` is set and all responses have arrived, or false if the caller
/// must reconnect.
fn produce_on_connection(
    connection: &mut Connection,
    (producer, identity): (u32, (i64, i16)),
    queues: &mut [PartitionQueue],
    random: &mut Random,
    stop: &AtomicBool,
    (history, acks): (&Mutex<History>, &Mutex<Vec<Instant>>),
    pause: Duration,
) -> bool {
    const VERSION: i16 = 9;
    let mut awaited: VecDeque<usize> = VecDeque::new();
    loop {
        while awaited.len() < IN_FLIGHT {
            let resend = (0..queues.len()).find(|queue| queues[*queue].sent < queues[*queue].in_flight.len());
            let partition = match resend {
                Some(partition) => partition,
                None if stop.load(Ordering::Relaxed) => break,
                None => {
                    thread::sleep(pause);
                    let partition = random.below(queues.len() as u64) as usize;
                    let batch = new_batch(&mut queues[partition], producer, identity, random);
                    queues[partition].in_flight.push_back(batch);
                    partition
                }
            };
            let queue = &mut queues[partition];
            let data = PartitionProduceData::default()
                .with_index(queue.partition)
                .with_records(Some(queue.in_flight[queue.sent].bytes.clone()));
            let request =
                ProduceRequest::default().with_acks(-1).with_timeout_ms(30_000).with_topic_data(vec![
                    TopicProduceData::default().with_name(topic()).with_partition_data(vec![data]),
                ]);
            queue.sent += 1;
            awaited.push_back(partition);
            if connection.send(&request, VERSION).is_err() {
                return false;
            }
        }
        let Some(partition) = awaited.pop_front() else { return true };
        let Ok(response) = connection.receive::<ProduceRequest>(VERSION) else { return false };
        let reply = &response.responses[0].partition_responses[0];
        assert_eq!(reply.index, queues[partition].partition, "responses out of order");
        match reply.error_code {
            0 => {
                acks.lock().expect("the acknowledgements").push(Instant::now());
                let queue = &mut queues[partition];
                queue.sent -= 1;
                let batch = queue.in_flight.pop_front().expect("a batch in flight");
                let mut history = history.lock().expect("the history");
                for (value, offset) in batch.values.into_iter().zip(reply.base_offset..) {
                    history.sent(value, Outcome::Acked(offset));
                }
            }
            // Retriable errors: reconnect and resend all in-flight batches in order.
            2 | 3 | 5 | 6 | 7 | 15 | 19 | 20 | 56 => {
                thread::sleep(Duration::from_millis(5));
                return false;
            }
            code => panic!(
                "producer {producer}, partition {partition}, sequence {}: error {code}",
                queues[partition].in_flight[0].sequence
            ),
        }
    }
}

fn new_batch(queue: &mut PartitionQueue, producer: u32, identity: (i64, i16), random: &mut Random) -> Batch {
    let count = 1 + random.below(8);
    // Occasionally write a large batch. For large writes, the broker fsyncs the segments directly and does not copy the
    // data to the WAL.
    let max = if random.below(if minutes() > 0 { 100 } else { 6 }) == 0 { 100_000 } else { 300 };
    let sequence = queue.next as i32;
    let partition = queue.partition;
    let values: Vec<Value> =
        (0..count).map(|n| Value { producer, partition, number: queue.next + n }).collect();
    queue.next += count;
    let records: Vec<Record> = values
        .iter()
        .enumerate()
        .map(|(n, value)| Record {
            transactional: false,
            control: false,
            delete_horizon: false,
            partition_leader_epoch: -1,
            producer_id: identity.0,
            producer_epoch: identity.1,
            timestamp_type: TimestampType::Creation,
            offset: n as i64,
            sequence: sequence + n as i32,
            timestamp: 1_700_000_000_000 + value.number as i64,
            key: None,
            value: Some(format!("{} {}", value.to_text(), "x".repeat(random.below(max) as usize)).into()),
            headers: Default::default(),
        })
        .collect();
    let mut bytes = BytesMut::new();
    let options = RecordEncodeOptions { version: 2, compression: Compression::None };
    RecordBatchEncoder::encode(&mut bytes, &records, &options).expect("encoding a batch");
    Batch { sequence, values, bytes: bytes.freeze() }
}

/// Connects to the coordinator of a group.
fn coordinator(brokers: &str, group: &str) -> io::Result<Connection> {
    let mut errors = Vec::new();
    for broker in brokers.split(',') {
        let Ok(mut bootstrap_connection) = Connection::open(broker) else { continue };
        match peer::coordinator(&mut bootstrap_connection, group) {
            Ok(address) => return Connection::open(&address),
            Err(error) => errors.push(format!("{broker}: {error}")),
        }
    }
    Err(io::Error::other(format!("no broker reports a coordinator: {errors:?}")))
}

/// Commits increasing offsets for a group until `stop`, and reads them back to check that no acknowledged commit is
/// lost. The last check runs after all nodes have restarted.
pub(crate) fn commit(brokers: &str, group: &str, pause: Duration, stop: &AtomicBool) {
    let (mut sent, mut known) = (0, 0);
    let begun = Instant::now();
    let mut stopped = None;
    loop {
        if stop.load(Ordering::Relaxed) {
            stopped.get_or_insert_with(Instant::now);
        }
        let found = coordinator(brokers, group);
        let mut reason = format!("{:?}", found.as_ref().err());
        if let Ok(mut connection) = found {
            loop {
                let response = peer::committed(&mut connection, group, TOPIC);
                let Ok((0, committed)) = response else {
                    reason = format!("unexpected response: {response:?}");
                    break;
                };
                assert!(
                    (known..=sent).contains(&committed.max(0)),
                    "group {group}: {committed} is committed; {known} was acknowledged, {sent} sent"
                );
                known = committed.max(0);
                if stopped.is_some() {
                    assert!(known > 0, "group {group} never committed in {:?}", begun.elapsed());
                    return;
                }
                thread::sleep(2 * pause);
                let round = sent + 10;
                while sent < round {
                    sent += 1;
                    match peer::commit(&mut connection, group, TOPIC, sent) {
                        Ok(0) => known = sent,
                        _ => break,
                    }
                }
                if stop.load(Ordering::Relaxed) {
                    stopped.get_or_insert_with(Instant::now);
                }
            }
        }
        assert!(
            stopped.is_none_or(|at| at.elapsed() < UNREACHABLE),
            "group {group} has no coordinator: {reason}"
        );
        thread::sleep(Duration::from_millis(5));
    }
}

/// Fetches once from `offset`. Returns the records (none at the log end) and the high watermark.
fn fetch(
    connection: &mut Connection,
    partition: i32,
    offset: i64,
    wait_ms: i32,
) -> io::Result<(Vec<(i64, Value)>, i64)> {
    let fetched = peer::fetch(connection, TOPIC, partition, offset, wait_ms)?;
    // OFFSET_OUT_OF_RANGE would mean that committed records, which this client already read, were lost.
    assert_ne!(fetched.error_code, 1, "partition {partition}: offset {offset} is out of range");
    if fetched.error_code != 0 {
        return Err(io::Error::other(format!("error {}", fetched.error_code)));
    }
    let values = fetched.records.into_iter().map(|(offset, value)| {
        let value = Value::parse(&value);
        (offset, value.unwrap_or_else(|| panic!("partition {partition}, offset {offset}: not one of ours")))
    });
    Ok((values.collect(), fetched.high_watermark))
}

/// Keeps reading new records from `partitions` until `stop` is set, and reconnects after broker restarts. All of the
/// partitions must have the same leader. A record that has been read must never disappear later.
pub(crate) fn follow(
    bootstrap: &str,
    reader: u32,
    partitions: Range<i32>,
    stop: &AtomicBool,
    history: &Arc<Mutex<History>>,
) {
    let mut offsets = vec![0; partitions.len()];
    let mut watermarks = vec![0; partitions.len()];
    while !stop.load(Ordering::Relaxed) {
        let Ok(mut connection) = open(bootstrap, partitions.start) else {
            thread::sleep(Duration::from_millis(5));
            continue;
        };
        let mut partition = partitions.start;
        while !stop.load(Ordering::Relaxed) {
            let queue = (partition - partitions.start) as usize;
            let Ok((records, watermark)) = fetch(&mut connection, partition, offsets[queue], 20) else {
                break;
            };
            assert!(watermarks[queue] <= watermark, "the high watermark of partition {partition} decreased");
            watermarks[queue] = watermark;
            if let Some((last, _)) = records.last() {
                offsets[queue] = last + 1;
                history.lock().expect("the history").polled(Poll {
                    reader,
                    partition,
                    records,
                    seeked: false,
                });
            }
            partition += 1;
            if partition == partitions.end {
                partition = partitions.start;
            }
        }
    }
}

/// Reads every partition from its start to its end with a fresh client.
pub(crate) fn read_all(bootstrap: &str, reader: u32, partitions: i32, history: &mut History) {
    for partition in 0..partitions {
        let mut offset = 0;
        loop {
            let (records, watermark) =
                retry_on_leader(bootstrap, partition, |connection| fetch(connection, partition, offset, 0));
            if let Some((last, _)) = records.last() {
                history.polled(Poll { reader, partition, records: records.clone(), seeked: offset == 0 });
                offset = last + 1;
            }
            if offset >= watermark {
                break;
            }
        }
    }
}
