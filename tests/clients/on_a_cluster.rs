//! Tests each client's transactions on three nodes, with five concurrent producers, one per codec.
//!
//! The topic named `all` keeps every record, and the topic named `last` is compacted. Each client program implements
//! two subcommands, which `case` runs and verifies:
//!
//! - `write TRANSACTIONS`: each producer runs that many transactions back to back, and aborts the third of every four.
//!   In each it sends `CODEC ROUND NUMBER` for every partition number to both topics, always with the key `key`. A
//!   header of 300 equal bytes pads each record, because most clients compress a batch only if that makes it smaller.
//! - `read TOPIC END`: a `read_committed` consumer prints every value until it has found `END` in each partition.
//!
//! kafka-python and KafkaJS have only gzip built in, so the tests install the other codecs. `lz4js` does not work: it
//! writes linked LZ4 blocks, which Java clients cannot read and the broker rejects.

use std::{
    io::Write,
    process::{Command, Stdio},
    thread,
    time::UNIX_EPOCH,
};

use bytes::{Buf, Bytes};
use kafka_protocol::{
    messages::InitProducerIdRequest,
    records::{Compression, Record, RecordBatchDecoder},
};
use rustix::process::{Pid, Signal, kill_process};

use super::java;
use crate::support::{
    broker::{program, without_test_variables},
    cluster::{CLIENT_RACK, Cluster, StopMode},
    peer::{self, Connection},
    toolchain::{self, run_checked},
    wait::{eventually, poll, wait_for},
};

const PARTITIONS: i32 = 12;
/// Indexed by the codec ID in the batch attributes.
const CODECS: [&str; 5] = ["none", "gzip", "snappy", "lz4", "zstd"];

fn commits(round: u32) -> bool {
    round % 4 != 2
}

/// Builds a record with 3,000 bytes of padding and the same key that the clients under test use.
fn record(value: &str) -> Record {
    let now = UNIX_EPOCH.elapsed().expect("a time").as_millis().try_into().expect("a timestamp");
    let mut record = RecordBatchDecoder::decode(&mut peer::batch_at(&[value.to_owned()], now))
        .expect("a batch")
        .records
        .remove(0);
    record.key = Some("key".into());
    record.headers.insert("padding".into(), Some(vec![0; 3000].into()));
    record
}

/// A replicated topic, accessed directly instead of through the client under test.
struct Topic {
    name: &'static str,
    /// A connection to each partition's leader.
    leaders: Vec<Connection>,
}

/// The header of a batch that an idempotent or transactional producer sent.
struct Batch {
    codec: usize,
    records: i32,
}

impl Topic {
    fn create(cluster: &Cluster, name: &'static str, configs: &[&str]) -> Self {
        let brokers = cluster.brokers();
        let mut create = Command::new(program());
        without_test_variables(&mut create).args(["-B", &brokers, "--timeout", "60s"]);
        create.args(["topic", "create", name, "-r", "3", "-p", &PARTITIONS.to_string()]);
        let created =
            create.args(configs.iter().flat_map(|config| ["-c", config])).output().expect("alluvium");
        assert!(created.status.success(), "{created:?}");
        let leader =
            |partition| wait_for(|| Connection::open(&peer::leader(&brokers, name, partition).ok()?).ok());
        Self { name, leaders: (0..PARTITIONS).map(leader).collect() }
    }

    /// Appends a padded record to every partition. A segment of the compacted topic holds only one such record, so
    /// repeated calls roll its segments.
    fn append(&mut self, value: &str) {
        self.produce(record(value), Compression::None);
    }

    /// Registers a new idempotent producer and appends one batch from it to every partition.
    fn append_idempotently(&mut self, value: &str, compression: Compression) {
        let request = InitProducerIdRequest::default().with_transactional_id(None);
        let producer = wait_for(|| {
            Some(self.leaders[0].call(&request, 4).expect("a response")).filter(|it| it.error_code == 0)
        });
        let (producer_id, producer_epoch) = (producer.producer_id.0, producer.producer_epoch);
        self.produce(Record { producer_id, producer_epoch, sequence: 0, ..record(value) }, compression);
    }

    fn produce(&mut self, record: Record, compression: Compression) {
        let batch = crate::support::batches::encode(&[record], compression);
        for (partition, leader) in (0..).zip(&mut self.leaders) {
            let response = peer::produce(leader, self.name, partition, batch.clone()).expect("a response");
            assert_eq!(response.0, 0, "producing to {}-{partition}", self.name);
        }
    }

    /// Waits until no transaction is open, then returns the batches of idempotent and transactional producers from all
    /// partitions.
    fn batches(&mut self) -> Vec<Batch> {
        let mut batches = Vec::new();
        for (partition, leader) in (0..).zip(&mut self.leaders) {
            let mut offset = 0;
            loop {
                let fetched = wait_for(|| {
                    let mut response = leader
                        .call(&peer::fetch_request(self.name, partition, offset, 0), 11)
                        .expect("a response");
                    let fetched = response.responses.remove(0).partitions.remove(0);
                    assert_eq!(fetched.error_code, 0, "fetching {}-{partition}", self.name);
                    (fetched.last_stable_offset == fetched.high_watermark).then_some(fetched)
                });
                if offset >= fetched.high_watermark {
                    break;
                }
                let mut rest: Bytes = fetched.records.unwrap_or_default();
                assert!(!rest.is_empty(), "no batch at offset {offset} of {}-{partition}", self.name);
                while !rest.is_empty() {
                    let batch = rest.split_to(12 + (&rest[8..]).get_u32() as usize);
                    offset = (&batch[..]).get_i64() + i64::from((&batch[23..]).get_i32()) + 1;
                    let attributes = usize::from(batch[22]);
                    let (producer_id, is_marker) = ((&batch[43..]).get_i64(), attributes & 0x20 != 0);
                    if producer_id >= 0 && !is_marker {
                        batches.push(Batch { codec: attributes & 7, records: (&batch[57..]).get_i32() });
                    }
                }
            }
        }
        batches
    }
}

/// Runs a client's transactional producers (`write`) and its consumer (`read`), and verifies the results. `write` takes
/// the bootstrap address. `read` takes the address, a topic, the value to stop at and a rack, and returns the
/// client's output.
fn case(transactions: u32, write: impl FnOnce(&str), read: impl Fn(&str, &str, &str, &str) -> String) {
    let mut racks = ["a", "b", "c"].into_iter().map(|rack| format!("--set=broker.rack={rack}"));
    // KafkaJS can consume only as a member of a consumer group, so it would have to wait for the initial rebalance
    // delay. Disable that delay.
    let cluster = Cluster::start(&mut || {
        vec!["--set=group.initial.rebalance.delay.ms=0".to_owned(), racks.next().expect("a rack")]
    });
    cluster.set_for_all("log.cleaner.backoff.ms", "100");
    // The `Topic` test helper stays connected to the initial leaders. The balancer would move leaders according to
    // traffic, so disable the balancer.
    cluster.set_for_all("replica.moves.enable", "false");
    let bootstrap = &cluster.bootstrap[0];
    let compacted =
        ["cleanup.policy=compact", "internal.segment.bytes=4000", "min.cleanable.dirty.ratio=0.01"];
    let (mut all, mut last) =
        (Topic::create(&cluster, "all", &[]), Topic::create(&cluster, "last", &compacted));
    // Returns the sorted values that the client reads, excluding sentinels (which start with "end").
    let values_in_rack = |topic: &Topic, end: &str, rack: &str| {
        let printed = read(bootstrap, topic.name, end, rack);
        let ends = printed.lines().filter(|value| *value == end).count();
        assert_eq!(
            i32::try_from(ends),
            Ok(PARTITIONS),
            "partitions of {} that were read to their end",
            topic.name
        );
        let mut values: Vec<_> =
            printed.lines().filter(|value| !value.starts_with("end")).map(str::to_owned).collect();
        values.sort();
        values
    };
    let values = |topic: &mut Topic, end: &str| {
        topic.append(end);
        values_in_rack(topic, end, "")
    };

    write(bootstrap);
    let mut committed = Vec::new();
    for codec in CODECS {
        for round in (0..transactions).filter(|round| commits(*round)) {
            committed.extend((0..PARTITIONS).map(|number| format!("{codec} {round} {number}")));
        }
    }
    committed.sort();
    let stored = all.batches();
    for (number, codec) in CODECS.into_iter().enumerate() {
        let records: i32 =
            stored.iter().filter(|batch| batch.codec == number).map(|batch| batch.records).sum();
        assert_eq!(
            i64::from(records),
            i64::from(transactions) * i64::from(PARTITIONS),
            "records stored as {codec}, with aborted ones"
        );
    }
    assert_eq!(values(&mut all, "end of all"), committed);
    assert_eq!(values_in_rack(&all, "end of all", "c"), committed, "with follower reads");

    // kcat stops reading at the last stable offset, so all transaction markers must be written first. The `batches`
    // call waits for the markers.
    last.batches();
    let left = values(&mut last, "end during compaction");
    assert!(
        left.iter().all(|value| committed.contains(value)) && left.is_sorted_by(|a, b| a < b),
        "{left:?}"
    );

    // Every client should have to pass emptied batches, which a fetch leaves out. Compaction keeps a producer's last
    // batch as an empty one, unless a later transaction marker has bumped the producer epoch. With franz-go and the Java
    // client, every marker bumps the epoch. So add batches from non-transactional producers.
    let compressing = [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];
    for compression in compressing {
        last.append_idempotently("end of a producer", compression);
    }
    // Roll the segments now and append nothing while waiting. The cleaner picks the dirtiest log first, so continued
    // appends could starve a mostly clean log.
    for _ in 0..2 {
        last.append("end of a segment");
    }
    eventually("a fetch returns none of the producers' batches", || last.batches().is_empty());
    assert_eq!(values(&mut last, "end after compaction"), [""; 0]);
    // A follower compacts its log on its own, and may not have finished.
    let left = values_in_rack(&last, "end after compaction", "c");
    assert!(left.iter().all(|value| committed.contains(value)), "with follower reads: {left:?}");
}

/// Runs `case` with an external client program, passing it the bootstrap address and the `write` or `read` subcommand.
fn case_of_program(transactions: u32, program: impl Fn() -> Command) {
    case(
        transactions,
        |bootstrap| drop(run_checked(program().args([bootstrap, "write", &transactions.to_string()]), "")),
        |bootstrap, topic, end, rack| {
            run_checked(program().env(CLIENT_RACK, rack).args([bootstrap, "read", topic, end]), "").stdout
        },
    );
}

fn script(mut interpreter: Command, path: &str) -> Command {
    interpreter.arg(toolchain::sources().join(path));
    interpreter
}

#[test]
#[ignore = ".ci/run interop"]
fn franz_go() {
    case_of_program(20, || Command::new(toolchain::franz_go()));
}

#[test]
#[ignore = ".ci/run interop"]
fn java_client() {
    case_of_program(20, || java::program("OnACluster.java", &[]));
}

#[test]
#[ignore = ".ci/run interop"]
fn confluent_kafka() {
    case_of_program(20, || script(Command::new(toolchain::python()), "python/on_a_cluster.py"));
}

#[test]
#[ignore = ".ci/run interop"]
fn confluent_kafka_commits_offsets_after_its_group_coordinator_is_killed() {
    let mut cluster = Cluster::start(&mut Vec::new);
    Topic::create(&cluster, "all", &[]);
    let pid = cluster.nodes[2].as_ref().expect("a node").pid().to_string();
    let mut client = script(Command::new(toolchain::python()), "python/on_a_cluster.py");
    let ran = toolchain::run(client.args([&cluster.bootstrap[0], "failover", &pid]), "");
    assert!(ran.success, "{}", ran.stderr);
    cluster.end(2, StopMode::Killed);
}

#[test]
#[ignore = ".ci/run interop"]
fn kafka_python() {
    case_of_program(20, || {
        script(Command::new(toolchain::kafka_python()), "python/kafka_python_on_a_cluster.py")
    });
}

#[test]
#[ignore = ".ci/run interop"]
fn kafkajs() {
    case_of_program(8, || script(toolchain::kafkajs_with_codecs(), "js/on_a_cluster.cjs"));
}

/// A kcat process runs one transaction on one topic, so each producer is a series of processes with the same transactional id.
#[test]
#[ignore = ".ci/run interop"]
fn kcat() {
    const TRANSACTIONS: u32 = 4;
    let write = |bootstrap: &str| {
        thread::scope(|scope| {
            for codec in CODECS {
                scope.spawn(move || {
                    for round in 0..TRANSACTIONS {
                        kcat_transaction(bootstrap, "all", codec, round);
                        kcat_transaction(bootstrap, "last", codec, round);
                    }
                });
            }
        });
    };
    case(TRANSACTIONS, write, |bootstrap, topic, _, rack| {
        let mut consume = Command::new(toolchain::kcat());
        consume.args([
            "-b",
            bootstrap,
            "-C",
            "-t",
            topic,
            "-e",
            "-q",
            "-X",
            "isolation.level=read_committed",
            "-X",
            &format!("client.rack={rack}"),
        ]);
        run_checked(&mut consume, "").stdout
    });
}

/// Runs one transaction in a kcat process. kcat commits at the end of its input, or aborts if it received SIGTERM
/// before then.
fn kcat_transaction(bootstrap: &str, topic: &str, codec: &str, round: u32) {
    let mut command = Command::new(toolchain::kcat());
    command.args(["-b", bootstrap, "-P", "-t", topic, "-k", "key", "-z", codec, "-m", "60", "-d", "msg"]);
    command.args(["-H", &format!("padding={}", "0".repeat(300)), "-X", &format!("transactional.id={codec}")]);
    // kcat cannot set the partition of each record, so spread the records with the random partitioner.
    command.args(["-X", "partitioner=random", "-X", "sticky.partitioning.linger.ms=0"]);
    // kcat reads its input in 1 KiB blocks. Pad the input with empty lines, which kcat skips, so that it sends every
    // record while stdin is still open.
    let lines: Vec<_> = (0..PARTITIONS).map(|number| format!("{codec} {round} {number}")).collect();
    let input = lines.join("\n") + &"\n".repeat(2048);
    if commits(round) {
        run_checked(&mut command, &input);
        return;
    }

    let file = tempfile::NamedTempFile::new().expect("a file for the log");
    let log = || std::fs::read_to_string(file.path()).expect("kcat's log");
    let mut child =
        command.stdin(Stdio::piped()).stderr(file.reopen().expect("the log")).spawn().expect("kcat");
    child.stdin.as_mut().expect("a piped stdin").write_all(input.as_bytes()).expect("writing to kcat");
    // Parses kcat debug lines such as "MessageSet with 2 message(s) (MsgId 1, BaseSeq 0) delivered".
    let count = |line: &str| {
        line.strip_suffix(") delivered")?
            .split_once("MessageSet with ")?
            .1
            .split(' ')
            .next()?
            .parse::<i32>()
            .ok()
    };
    let delivered =
        poll(|| (log().lines().filter_map(count).sum::<i32>() == PARTITIONS).then_some(())).is_some();
    kill_process(Pid::from_child(&child), if delivered { Signal::TERM } else { Signal::KILL })
        .expect("signalling kcat");
    // `Child::wait` first closes kcat's stdin, which lets kcat exit.
    let status = child.wait().expect("waiting for kcat");
    assert!(status.success() && log().contains("Aborting transaction"), "{status}\n{}", log());
}
