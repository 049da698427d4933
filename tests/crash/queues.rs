//! A queue on three nodes, while nodes pause or lose their power, and readers die with their records.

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

use super::random::Random;
use crate::support::{
    broker::program,
    cluster::{Cluster, Fall},
    http::{ask, each, ok, send},
    ports::free_addresses,
    seed::seed,
    wire::Wire,
};

const LOCK: Duration = Duration::from_millis(1000);
const DELAY: Duration = Duration::from_millis(2500);

/// Such a record ends every reader that gets it, except the command line.
fn is_poison(value: u64) -> bool {
    value % 100 == 7
}

fn is_delayed(value: u64) -> bool {
    value.is_multiple_of(10)
}

/// One record in one answer.
#[derive(Clone, Copy, Debug)]
struct Delivery {
    asked: Instant,
    got: Instant,
    /// The reader had it at least until then.
    had_until: Instant,
    /// When its acceptance was confirmed.
    accepted: Option<Instant>,
    is_handled: bool,
}

#[derive(Default)]
struct History {
    /// When each confirmed record was first sent.
    sent: BTreeMap<u64, Instant>,
    deliveries: BTreeMap<u64, Vec<Delivery>>,
    /// What the command line printed.
    printed: BTreeSet<u64>,
    /// The leader epochs, which a record's value finds by its remainder, from time to time.
    epochs: Vec<(Instant, Vec<i32>)>,
    dead: BTreeSet<u64>,
    /// How many of the deliveries were in sessions of Kafka's protocol.
    in_sessions: usize,
}

impl History {
    /// Whether a record's partition had one leader all the time. Locks end with their leader.
    fn is_one_leader(&self, value: u64, from: Instant, to: Instant) -> bool {
        let epoch = |found: Option<&(Instant, Vec<i32>)>| {
            found.map(|(_, epochs)| epochs[value as usize % 3]).filter(|it| *it > 0)
        };
        // A node hears of a new leader a moment later.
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
                all.iter().filter(|other| other.got > one.got).map(move |other| (one, other))
            });
            let is_done = self.printed.contains(&value)
                || self.dead.contains(&value)
                || all.iter().any(|it| it.is_handled);
            let fault = match () {
                () if !is_done => "is lost",
                () if self.dead.contains(&value) && !is_poison(value) => "died beside a poison record",
                () if is_delayed(value)
                    && all.iter().any(|it| it.got + Duration::from_millis(10) < sent + DELAY) =>
                {
                    "came early"
                }
                () if pairs.clone().any(|(one, later)| one.accepted.is_some_and(|at| at < later.asked)) => {
                    "came after it was accepted"
                }
                () if pairs.any(|(one, later)| {
                    later.got < one.had_until.min(later.had_until)
                        && self.is_one_leader(value, one.asked.min(later.asked), later.got)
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

struct Run {
    bases: Vec<String>,
    history: Mutex<History>,
    is_calm: AtomicBool,
    is_over: AtomicBool,
}

fn values(records: &Value) -> Vec<u64> {
    records.as_array().into_iter().flatten().filter_map(|it| it["value"].as_str()?.parse().ok()).collect()
}

/// The values of the records that an answer has locked.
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

impl Run {
    fn note(&self, note: impl FnOnce(&mut History)) {
        note(&mut self.history.lock().expect("the history"));
    }

    fn produce(&self) {
        for first in (0..).step_by(10).take_while(|_| !self.is_calm.load(Relaxed)) {
            let delay = |value| if is_delayed(value) { DELAY.as_millis() } else { 0 }.to_string();
            let record = |value| json!({"value": value, "partition": value % 3, "headers": {"alluvium-delay": delay(value)}});
            let (body, sent) = (
                json!({"records": Value::from_iter((first..first + 10).map(record))}).to_string(),
                Instant::now(),
            );
            if self.bases.iter().cycle().take(30).any(|base| {
                send(base, "POST /v1/topics/jobs/records", &[("Idempotency-Key", "1")], body.as_bytes()).0
                    == 200
            }) {
                self.note(|history| history.sent.extend((first..first + 10).map(|value| (value, sent))));
            }
            sleep(Duration::from_millis(60));
        }
    }

    fn read(&self, mut random: Random) {
        while !self.is_over.load(Relaxed) {
            let (base, asked) = (&self.bases[random.below(3) as usize], Instant::now());
            let records = ask(base, "POST /v1/queues/g/receive?topic=jobs&limit=8&wait=200ms", Value::Null).1
                ["records"]
                .clone();
            let (got, values) = (Instant::now(), values(&records));
            sleep(Duration::from_millis(random.below(20)));
            let mut delivery = Delivery {
                asked,
                got,
                had_until: asked + LOCK.mul_f32(0.99),
                accepted: None,
                is_handled: false,
            };
            if !values.iter().any(|it| is_poison(*it)) && random.below(30) > 0 {
                (delivery.had_until, delivery.is_handled) =
                    (delivery.had_until.min(Instant::now()), random.below(30) > 0);
                let line =
                    if delivery.is_handled { "POST /v1/queues/g/ack" } else { "POST /v1/queues/g/release" };
                let (status, _) = ask(base, line, json!({"receipts": each(&records, "receipt")}));
                delivery.accepted = (delivery.is_handled && status == 200).then(Instant::now);
            }
            self.note(|history| {
                values.iter().for_each(|value| history.deliveries.entry(*value).or_default().push(delivery))
            });
        }
    }

    /// One session of Kafka's protocol, which ends with its first poison record or error.
    fn read_in_session(&self, node: &str, topic_id: Uuid, random: &mut Random) -> Option<()> {
        let mut wire = Wire::try_open(node)?;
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
            let asked = Instant::now();
            let answer = wire.try_call(
                &request(epoch, vec![FetchTopic { topic_id, partitions: all.clone().collect() }]),
                2,
            )?;
            let got = Instant::now();
            let (mut values, mut partitions) = (Vec::new(), Vec::new());
            for partition in answer.responses.iter().flat_map(|topic| &topic.partitions) {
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
            let had_until = Instant::now().min(asked + LOCK.mul_f32(0.99));
            let is_handled = !values.iter().any(|it| is_poison(*it));
            let accepts = ShareFetchRequest {
                max_records: 0,
                ..request(epoch + 1, vec![FetchTopic { topic_id, partitions }])
            };
            let is_confirmed = is_handled
                && wire.try_call(&accepts, 2).is_some_and(|answer| {
                    let mut partitions = answer.responses.iter().flat_map(|topic| &topic.partitions);
                    answer.error_code == 0 && partitions.all(|it| it.acknowledge_error_code == 0)
                });
            let delivery =
                Delivery { asked, got, had_until, accepted: is_confirmed.then(Instant::now), is_handled };
            self.note(|history| {
                history.in_sessions += values.len();
                values.iter().for_each(|value| history.deliveries.entry(*value).or_default().push(delivery));
            });
            is_confirmed.then_some(())?;
        }
        Some(())
    }

    /// Lets time pass, and notes the leader epochs.
    fn watch(&self, node: &str, ms: u64) {
        for _ in 0..ms / 100 {
            let topics =
                Wire::open(node).try_call(&MetadataRequest::default(), 12).unwrap_or_default().topics;
            let epochs = topics
                .iter()
                .find(|it| it.name.as_deref() == Some("jobs"))
                .map(|topic| topic.partitions.iter().map(|it| it.leader_epoch).collect());
            self.note(|history| history.epochs.extend(epochs.map(|epochs| (Instant::now(), epochs))));
            sleep(Duration::from_millis(100));
        }
    }
}

/// Ends the clients, also after a panic.
struct Ending<'a>(&'a Run);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        [&self.0.is_calm, &self.0.is_over].into_iter().for_each(|flag| flag.store(true, Relaxed));
    }
}

/// Proves: S16, S31.
#[test]
#[ignore = ".ci/run cluster"]
fn a_queue_loses_nothing() {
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
    let bases = addresses.iter().map(|address| format!("http://{address}")).collect();
    let run = &Run { bases, history: Mutex::default(), is_calm: false.into(), is_over: false.into() };
    let base = &run.bases[0];
    ok(base, "POST /v1/topics", json!({"name": "jobs", "partitions": 3}));
    ok(
        base,
        "POST /v1/topics",
        json!({"name": "dead", "settings": {"errors.deadletterqueue.group.enable": true}}),
    );
    let settings = json!({"share.record.lock.duration.ms": 1000, "share.delivery.count.limit": 10, "errors.deadletterqueue.topic.name": "dead"});
    ok(base, "PATCH /v1/groups/g/settings", settings);
    ok(base, "POST /v1/queues/g/receive?topic=jobs", Value::Null);
    thread::scope(|scope| {
        let _ending = Ending(run);
        let producer = scope.spawn(|| run.produce());
        for own in [(); 3].map(|()| Random::new(random.next())) {
            scope.spawn(|| run.read(own));
        }
        let topics = Wire::open(&cluster.bootstrap[0]).call(&MetadataRequest::default(), 12).topics;
        let topic_id =
            topics.iter().find(|it| it.name.as_deref() == Some("jobs")).expect("the topic").topic_id;
        for (node, mut own) in cluster.bootstrap.iter().map(|node| (node.clone(), Random::new(random.next())))
        {
            scope.spawn(move || {
                while !run.is_over.load(Relaxed) {
                    run.read_in_session(&node, topic_id, &mut own);
                    sleep(Duration::from_millis(20));
                }
            });
        }
        for round in
            0..std::env::var("ALLUVIUM_CRASH_ROUNDS").map_or(3, |rounds| rounds.parse().expect("a number"))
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
            run.watch(&cluster.bootstrap[at], 500 + random.below(2500));
            if round % 3 == 2 {
                // It wakes up, and does not know yet that others lead.
                cluster.nodes[at].iter().for_each(|node| node.signal(Signal::STOP));
                run.watch(&cluster.bootstrap[(at + 1) % 3], 1500 + random.below(1500));
                cluster.nodes[at].iter().for_each(|node| node.signal(Signal::CONT));
                continue;
            }
            cluster.end(at, Fall::Killed);
            run.watch(&cluster.bootstrap[(at + 1) % 3], random.below(2500));
            cluster.start_all(&mut || arguments(at));
        }
        // The command line takes poison, too. Some comes after the last of them.
        run.watch(&cluster.bootstrap[0], 2000);
        let sent = || run.history.lock().expect("the history").sent.len();
        let enough = sent() + 110;
        assert!((0..600).any(|_| {
            run.watch(&cluster.bootstrap[0], 100);
            sent() >= enough
        }));
        run.is_calm.store(true, Relaxed);
        producer.join().expect("the producer");
        let is_empty = |_| {
            run.watch(&cluster.bootstrap[0], 500);
            each(&ask(base, "GET /v1/groups/g", Value::Null).1["partitions"], "lag") == json!([0, 0, 0])
        };
        assert!((0..240).any(is_empty), "{}", ok(base, "GET /v1/groups/g", Value::Null));
    });
    run.note(|history| {
        let letters = ok(base, "GET /v1/topics/dead/records?limit=10000", Value::Null)["records"].take();
        history.dead.extend(values(&letters));
        let at_the_limit = r#"["__dlq.errors.delivery.count","10"]"#;
        let headers = each(&letters, "headers").to_string();
        assert_eq!(headers.matches(at_the_limit).count(), values(&letters).len(), "{headers}");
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
    });
}

#[test]
fn the_checker_of_queues_finds_faults() {
    let begun = Instant::now();
    let at = |seconds: u32| begun + LOCK * seconds;
    let delivery = |from, is_handled: bool| Delivery {
        asked: at(from),
        got: at(from),
        had_until: at(from + 2),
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
