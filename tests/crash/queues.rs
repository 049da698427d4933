//! Tests a share group on three nodes, while nodes pause or lose power and consumers crash holding acquired records.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::{Command, Stdio},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, sleep},
    time::{Duration, Instant},
};

use alluvium::protocol::messages::{
    metadata::MetadataRequest,
    share_fetch::{AcknowledgementBatch, FetchPartition, FetchTopic, PartitionData, ShareFetchRequest},
};
use log_store::RecordBatch;
use rustix::process::Signal;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{progress::Progress, random::Random, router};
use crate::support::{
    broker::program,
    cluster::{Cluster, StopMode},
    http::{each, ok, send_json, send_within},
    machine::heavy_test,
    ports::free_addresses,
    seed::seed,
    wait::{DEADLINE, eventually},
    wire::Wire,
};

const LOCK: Duration = Duration::from_millis(1000);
/// After this time a client tries another node.
const TIMEOUT: Duration = Duration::from_secs(3);
const DELAY: Duration = Duration::from_millis(2500);

/// Whether the record with this value is a poison record. The test's consumers simulate a crash when they receive one,
/// except for the CLI consumer, which processes it normally.
fn is_poison(value: u64) -> bool {
    value % 100 == 7
}

fn is_delayed(value: u64) -> bool {
    value.is_multiple_of(10)
}

/// One delivery of a record to a consumer.
#[derive(Clone, Copy, Debug)]
struct Delivery {
    requested_at: Instant,
    received_at: Instant,
    /// The consumer held the record at least until this time.
    held_until: Instant,
    /// When the broker confirmed the ACCEPT acknowledgement.
    accepted: Option<Instant>,
    is_handled: bool,
}

#[derive(Default)]
struct History {
    /// When each successfully produced record was first sent.
    sent: BTreeMap<u64, Instant>,
    deliveries: BTreeMap<u64, Vec<Delivery>>,
    /// The values that the CLI consumer printed.
    printed: BTreeSet<u64>,
    /// Periodic samples of each partition's leader epoch. A record's partition is its value modulo 3.
    epochs: Vec<(Instant, Vec<i32>)>,
    dead: BTreeSet<u64>,
    /// The number of deliveries through Kafka share sessions.
    in_sessions: usize,
}

impl History {
    /// Whether the record's partition kept the same leader from `from` to `to`. A leader change releases acquisition
    /// locks.
    fn is_one_leader(&self, value: u64, from: Instant, to: Instant) -> bool {
        let epoch = |found: Option<&(Instant, Vec<i32>)>| {
            found.map(|(_, epochs)| epochs[value as usize % 3]).filter(|it| *it > 0)
        };
        // Widen the interval, because nodes learn of a new leader with a delay.
        let [before, after] = [
            self.epochs.iter().rfind(|it| it.0 + LOCK < from),
            self.epochs.iter().find(|it| it.0 > to + LOCK),
        ]
        .map(epoch);
        before.is_some() && before == after
    }

    fn check(&self) -> Result<(), String> {
        for (&value, &sent) in &self.sent {
            let all = self.deliveries.get(&value).map_or(&[][..], Vec::as_slice);
            let mut pairs = all.iter().flat_map(|one| {
                all.iter().filter(|other| other.received_at > one.received_at).map(move |other| (one, other))
            });
            let is_done = self.printed.contains(&value)
                || self.dead.contains(&value)
                || all.iter().any(|it| it.is_handled);
            let fault = match () {
                () if !is_done => "is lost",
                () if self.dead.contains(&value) && !is_poison(value) => "died beside a poison record",
                () if is_delayed(value)
                    && all.iter().any(|it| it.received_at + Duration::from_millis(10) < sent + DELAY) =>
                {
                    "came early"
                }
                () if pairs
                    .clone()
                    .any(|(one, later)| one.accepted.is_some_and(|at| at < later.requested_at)) =>
                {
                    "came after it was accepted"
                }
                () if pairs.any(|(one, later)| {
                    later.received_at < one.held_until.min(later.held_until)
                        && self.is_one_leader(
                            value,
                            one.requested_at.min(later.requested_at),
                            later.received_at,
                        )
                }) =>
                {
                    "had two owners"
                }
                () => continue,
            };
            return Err(format!("record {value} {fault}: {all:?}"));
        }
        Ok(())
    }
}

/// The workload: a producer, and consumers over HTTP and Kafka's protocol.
pub(super) struct Queue {
    bases: Vec<String>,
    brokers: Vec<String>,
    /// The delay between batches of ten records.
    pause: Duration,
    /// Progress per partition. An operation succeeds when a record has been produced, delivered and accepted.
    pub(super) progress: [Progress; 3],
    history: Mutex<History>,
    is_draining: AtomicBool,
    is_over: AtomicBool,
}

fn values(records: &Value) -> Vec<u64> {
    records.as_array().into_iter().flatten().filter_map(|it| it["value"].as_str()?.parse().ok()).collect()
}

/// The values of the acquired records in a ShareFetch response.
fn acquired_values(partition: &PartitionData) -> Vec<u64> {
    let (mut bytes, mut values) = (partition.records.clone().into_bytes(), Vec::new());
    while let Some(batch) = RecordBatch::take_first(&mut bytes).expect("a batch") {
        let mut records = batch.stream().expect("its records");
        while let Some(record) = records.next_record().transpose().expect("a record") {
            if partition
                .acquired_records
                .iter()
                .any(|it| (it.first_offset..=it.last_offset).contains(&record.offset))
            {
                values
                    .push(String::from_utf8_lossy(record.value.expect("a value")).parse().expect("a number"));
            }
        }
    }
    values
}

fn post(base: &str, path: &str, headers: &[(&str, &str)], body: &str) -> (u16, Value) {
    send_within(TIMEOUT, base, &format!("POST {path}"), headers, body.as_bytes())
}

impl Queue {
    /// Creates the topics and the group. `http` and `brokers` are the addresses of three nodes.
    pub(super) fn create(http: &[String], brokers: &[String], pause: Duration) -> Self {
        let bases: Vec<_> = http.iter().map(|address| format!("http://{address}")).collect();
        let base = &bases[0];
        ok(base, "POST /v1/topics", json!({"name": "jobs", "partitions": 3}));
        ok(
            base,
            "POST /v1/topics",
            json!({"name": "dead", "settings": {"errors.deadletterqueue.group.enable": true}}),
        );
        let settings = json!({"share.record.lock.duration.ms": 1000, "share.delivery.count.limit": 10, "errors.deadletterqueue.topic.name": "dead"});
        ok(base, "PATCH /v1/groups/g/settings", settings);
        ok(base, "POST /v1/queues/g/receive?topic=jobs", Value::Null);
        let progress = [0, 1, 2].map(|at| Progress::new(format!("queue-{at}")));
        Self {
            bases,
            brokers: brokers.to_vec(),
            pause,
            progress,
            history: Mutex::default(),
            is_draining: false.into(),
            is_over: false.into(),
        }
    }

    /// Runs the clients concurrently with `faults`, then until the queue is drained.
    pub(super) fn run<T>(&self, mut random: Random, faults: impl FnOnce() -> T) -> T {
        thread::scope(|scope| {
            let _ending = StopOnDrop(self);
            let producer = scope.spawn(|| self.produce());
            scope.spawn(|| self.watch_epochs());
            for own in [(); 3].map(|()| Random::new(random.next())) {
                scope.spawn(|| self.read(own));
            }
            let topics = Wire::open(&self.brokers[0]).call(&MetadataRequest::default(), 12).topics;
            let topic_id =
                topics.iter().find(|it| it.name.as_deref() == Some("jobs")).expect("the topic").topic_id;
            for (node, mut own) in self.brokers.iter().map(|node| (node, Random::new(random.next()))) {
                scope.spawn(move || {
                    while !self.is_over.load(Relaxed) {
                        self.read_in_session(node, topic_id, &mut own);
                        sleep(Duration::from_millis(20));
                    }
                });
            }
            let result = faults();
            // The CLI consumer accepts poison records instead of crashing on them, so the test needs another poison
            // record now that this consumer has exited. One record in 100 is a poison record, so wait until more than
            // 100 have been produced.
            let sent = || self.history.lock().expect("the history").sent.len();
            let enough = sent() + 110;
            eventually("more records are produced", || sent() >= enough);
            self.is_draining.store(true, Relaxed);
            producer.join().expect("the producer");
            let group = || send_json(&self.bases[0], "GET /v1/groups/g", Value::Null).1;
            let is_empty = |_| {
                sleep(Duration::from_millis(500));
                each(&group()["partitions"], "lag") == json!([0, 0, 0])
            };
            assert!((0..240).any(is_empty), "{}", group());
            result
        })
    }

    pub(super) fn verify(&self) {
        let (base, history) = (&self.bases[0], &mut self.history.lock().expect("the history"));
        let dead_letters = ok(base, "GET /v1/topics/dead/records?limit=10000", Value::Null)["records"].take();
        history.dead.extend(values(&dead_letters));
        let at_the_limit = r#"["__dlq.errors.delivery.count","10"]"#;
        let headers = each(&dead_letters, "headers").to_string();
        assert_eq!(headers.matches(at_the_limit).count(), values(&dead_letters).len(), "{headers}");
        assert!(history.in_sessions > 0);
        let deliveries: usize = history.deliveries.values().map(Vec::len).sum();
        println!(
            "{} records, {deliveries} deliveries, {} of them in sessions, {} printed, {} dead",
            history.sent.len(),
            history.in_sessions,
            history.printed.len(),
            history.dead.len()
        );
        assert_eq!((history.check(), history.dead.is_empty()), (Ok(()), false));
    }

    fn delivered(&self, values: &[u64], delivery: Delivery) {
        self.note(|history| {
            for value in values {
                history.deliveries.entry(*value).or_default().push(delivery);
                if let (Some(sent), Some(_)) = (history.sent.get(value), delivery.accepted) {
                    self.progress[*value as usize % 3].succeeded(*sent);
                }
            }
        });
    }

    fn note(&self, note: impl FnOnce(&mut History)) {
        note(&mut self.history.lock().expect("the history"));
    }

    fn produce(&self) {
        let mut preferred = 0;
        for first in (0..).step_by(10).take_while(|_| !self.is_draining.load(Relaxed)) {
            let delay = |value| if is_delayed(value) { DELAY.as_millis() } else { 0 }.to_string();
            let record = |value| json!({"value": value, "partition": value % 3, "headers": {"alluvium-delay": delay(value)}});
            let (body, sent) = (
                json!({"records": Value::from_iter((first..first + 10).map(record))}).to_string(),
                Instant::now(),
            );
            if self.bases.iter().cycle().skip(preferred).take(30).any(|base| {
                preferred = self.bases.iter().position(|it| it == base).unwrap_or(0);
                post(base, "/v1/topics/jobs/records", &[("Idempotency-Key", "1")], &body).0 == 200
            }) {
                self.note(|history| history.sent.extend((first..first + 10).map(|value| (value, sent))));
            }
            sleep(self.pause);
        }
    }

    fn read(&self, mut random: Random) {
        let mut silent = None;
        while !self.is_over.load(Relaxed) {
            let (base, requested_at) = (&self.bases[random.below(3) as usize], Instant::now());
            if silent.is_some_and(|(node, until)| node == base && requested_at < until) {
                continue;
            }
            let (status, response) =
                post(base, "/v1/queues/g/receive?topic=jobs&limit=8&wait=200ms", &[], "");
            if status == 0 {
                silent = Some((base, Instant::now() + 2 * TIMEOUT));
            }
            let records = &response["records"];
            let (received_at, values) = (Instant::now(), values(records));
            sleep(Duration::from_millis(random.below(20)));
            let mut delivery = Delivery {
                requested_at,
                received_at,
                held_until: requested_at + LOCK.mul_f32(0.99),
                accepted: None,
                is_handled: false,
            };
            if !values.iter().any(|it| is_poison(*it)) && random.below(30) > 0 {
                (delivery.held_until, delivery.is_handled) =
                    (delivery.held_until.min(Instant::now()), random.below(30) > 0);
                let path = if delivery.is_handled { "/v1/queues/g/ack" } else { "/v1/queues/g/release" };
                let (status, _) =
                    post(base, path, &[], &json!({"receipts": each(records, "receipt")}).to_string());
                delivery.accepted = (delivery.is_handled && status == 200).then(Instant::now);
            }
            self.delivered(&values, delivery);
        }
    }

    /// Consumes in one Kafka share session until the first poison record or error.
    fn read_in_session(&self, node: &str, topic_id: Uuid, random: &mut Random) -> Option<()> {
        let mut wire = Wire::try_open(node)?;
        // Use a long timeout, because the node may be paused.
        wire.stream.set_read_timeout(Some(3 * DEADLINE)).expect("a read timeout");
        let member_id = Some(format!("reader-{}", random.next()).into());
        let request = |share_session_epoch, topics| ShareFetchRequest {
            group_id: Some("g".into()),
            member_id: member_id.clone(),
            share_session_epoch,
            topics,
            max_wait_ms: 200,
            max_records: 8,
            share_acquire_mode: 1,
            ..Default::default()
        };
        let all = (0..3).map(|partition_index| FetchPartition { partition_index, ..Default::default() });
        for epoch in (0..20).step_by(2).take_while(|_| !self.is_over.load(Relaxed)) {
            let requested_at = Instant::now();
            let response = wire.try_call(
                &request(epoch, vec![FetchTopic { topic_id, partitions: all.clone().collect() }]),
                2,
            )?;
            let received_at = Instant::now();
            let (mut values, mut partitions) = (Vec::new(), Vec::new());
            for partition in response.responses.iter().flat_map(|topic| &topic.partitions) {
                values.extend(acquired_values(partition));
                let accepted = partition.acquired_records.iter().map(|it| AcknowledgementBatch {
                    first_offset: it.first_offset,
                    last_offset: it.last_offset,
                    acknowledge_types: vec![1],
                });
                let (partition_index, acknowledgement_batches) =
                    (partition.partition_index, accepted.collect());
                partitions.push(FetchPartition { partition_index, acknowledgement_batches });
            }
            sleep(Duration::from_millis(5 + random.below(20)));
            let held_until = Instant::now().min(requested_at + LOCK.mul_f32(0.99));
            let is_handled = !values.iter().any(|it| is_poison(*it));
            let accepts = ShareFetchRequest {
                max_records: 0,
                ..request(epoch + 1, vec![FetchTopic { topic_id, partitions }])
            };
            let is_confirmed = is_handled
                && wire.try_call(&accepts, 2).is_some_and(|response| {
                    let mut partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
                    response.error_code == 0 && partitions.all(|it| it.acknowledge_error_code == 0)
                });
            let delivery = Delivery {
                requested_at,
                received_at,
                held_until,
                accepted: is_confirmed.then(Instant::now),
                is_handled,
            };
            self.note(|history| history.in_sessions += values.len());
            self.delivered(&values, delivery);
            is_confirmed.then_some(())?;
        }
        Some(())
    }

    /// Periodically records the highest leader epochs that any node reports.
    fn watch_epochs(&self) {
        while !self.is_over.load(Relaxed) {
            let mut epochs = vec![0; 3];
            for topic in self.brokers.iter().flat_map(|it| router::metadata(it)).flat_map(|it| it.topics) {
                if topic.name.as_ref().is_none_or(|name| name.as_str() != "jobs") {
                    continue;
                }
                for partition in &topic.partitions {
                    let epoch = &mut epochs[partition.partition_index as usize];
                    *epoch = partition.leader_epoch.max(*epoch);
                }
            }
            self.note(|history| history.epochs.push((Instant::now(), epochs)));
            sleep(Duration::from_millis(200));
        }
    }
}

/// Stops the clients on drop, including after a panic.
struct StopOnDrop<'a>(&'a Queue);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        for flag in [&self.0.is_draining, &self.0.is_over] {
            flag.store(true, Relaxed);
        }
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_queue_loses_nothing() {
    let _turn = heavy_test();
    let mut random = Random::new(seed());
    let addresses = free_addresses(3);
    let arguments = |at: usize| {
        let settings = [
            "offsets.topic.num.partitions=1",
            "group.share.min.record.lock.duration.ms=1000",
            &format!("http.listen={}", addresses[at]),
        ];
        settings
            .map(|it| format!("--set={it}"))
            .into_iter()
            .chain([format!("--simulate-power-cuts=seed={at}")])
            .collect()
    };
    let mut first = 0..;
    let mut cluster = Cluster::start(&mut || arguments(first.next().expect("a number")));
    let run = &Queue::create(&addresses, &cluster.bootstrap, Duration::from_millis(60));
    run.run(Random::new(random.next()), || {
        thread::scope(|scope| {
            for round in 0..std::env::var("ALLUVIUM_CRASH_ROUNDS")
                .map_or(3, |rounds| rounds.parse().expect("a number"))
            {
                let at = random.below(3) as usize;
                let mut reader = Command::new("timeout");
                reader.args(["--signal=KILL", &format!("1.{}", random.below(10))]).arg(program());
                reader
                    .args(["consume", "jobs", "--share-group=g", "-f%v\\n", "-B", &cluster.brokers()])
                    .stdin(Stdio::null());
                scope.spawn(move || {
                    let printed = reader.output().expect("a reader").stdout;
                    run.note(|history| {
                        history.printed.extend(
                            String::from_utf8_lossy(&printed).lines().filter_map(|it| it.parse::<u64>().ok()),
                        )
                    });
                });
                sleep(Duration::from_millis(500 + random.below(2500)));
                if round % 3 == 2 {
                    // Pause the node, so that it resumes as a stale leader.
                    if let Some(node) = &cluster.nodes[at] {
                        node.signal(Signal::STOP);
                    }
                    sleep(Duration::from_millis(1500 + random.below(1500)));
                    if let Some(node) = &cluster.nodes[at] {
                        node.signal(Signal::CONT);
                    }
                    continue;
                }
                cluster.end(at, StopMode::Killed);
                sleep(Duration::from_millis(random.below(2500)));
                cluster.start_all(&mut || arguments(at));
            }
        })
    });
    run.verify();
}

#[test]
fn the_checker_of_queues_finds_faults() {
    let begun = Instant::now();
    let at = |seconds: u32| begun + LOCK * seconds;
    let delivery = |from, is_handled: bool| Delivery {
        requested_at: at(from),
        received_at: at(from),
        held_until: at(from + 2),
        accepted: is_handled.then(|| at(from + 2)),
        is_handled,
    };
    for (value, deliveries, fault) in [
        (1, vec![delivery(2, false)], "is lost"),
        (2, vec![], "died beside"),
        (10, vec![delivery(2, true)], "came early"),
        (1, vec![delivery(2, true), delivery(5, true)], "after it was accepted"),
        (1, vec![delivery(2, false), delivery(3, true)], "two owners"),
    ] {
        let (sent, deliveries, epochs) = (
            [(value, begun)].into(),
            [(value, deliveries)].into(),
            [0, 9].map(|it| (at(it), vec![1; 3])).into(),
        );
        let history = History { sent, deliveries, epochs, dead: [2].into(), ..History::default() };
        assert!(history.check().is_err_and(|found| found.contains(fault)), "{fault}");
    }
}
