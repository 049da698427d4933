//! Consumer groups of third-party clients, and a topic that keeps growing.
//!
//! All members of a group append to one file, which therefore has their lines in the order of the events:
//!
//! - `record PARTITION OFFSET`: the application has received a record.
//! - `assigned PARTITION`: the client has reported a new assignment.
//! - `error TEXT`: the client has returned an error to the application.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use tempfile::TempDir;

use super::java::java_with;
use crate::support::{
    broker::client_command,
    peer::{self, Connection},
    ports::free_addresses,
    toolchain::{self, run_checked},
    wait::{DEADLINE, eventually, poll},
};

pub(super) const TOPIC: &str = "orders";
pub(super) const PARTITIONS: usize = 6;
/// The number of records that each partition has before any consumer starts.
pub(super) const OLD_RECORDS: i64 = 100;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Library {
    Java,
    Librdkafka,
    FranzGo,
    KafkaPython,
    KafkaJs,
    ConnectSink,
}

/// A client library, and the settings that differ from its defaults.
#[derive(Clone, Copy)]
pub(super) struct Client {
    pub(super) name: &'static str,
    pub(super) library: Library,
    pub(super) settings: &'static [&'static str],
}

impl Client {
    /// True if a rebalance leaves a member the partitions that do not move.
    pub(super) fn is_incremental(&self) -> bool {
        self.library == Library::FranzGo || self.name.contains("cooperative") || self.name.contains("848")
    }
}

pub(super) const KIP_848: &str = "group.protocol=consumer";
pub(super) const JAVA_COOPERATIVE_ASSIGNOR: &str =
    "partition.assignment.strategy=org.apache.kafka.clients.consumer.CooperativeStickyAssignor";

pub(super) const JAVA_EAGER: Client = Client { name: "java-eager", library: Library::Java, settings: &[] };
pub(super) const JAVA_848: Client = Client { name: "java-848", library: Library::Java, settings: &[KIP_848] };
pub(super) const LIBRDKAFKA_EAGER: Client =
    Client { name: "librdkafka-eager", library: Library::Librdkafka, settings: &[] };
pub(super) const LIBRDKAFKA_COOPERATIVE: Client = Client {
    name: "librdkafka-cooperative",
    library: Library::Librdkafka,
    settings: &["partition.assignment.strategy=cooperative-sticky"],
};
pub(super) const LIBRDKAFKA_848: Client =
    Client { name: "librdkafka-848", library: Library::Librdkafka, settings: &[KIP_848] };
pub(super) const FRANZ_GO: Client = Client { name: "franz-go", library: Library::FranzGo, settings: &[] };
pub(super) const KAFKA_PYTHON: Client =
    Client { name: "kafka-python", library: Library::KafkaPython, settings: &[] };
pub(super) const KAFKAJS: Client = Client { name: "kafkajs", library: Library::KafkaJs, settings: &[] };

/// The CLI with these arguments, which are separated by spaces.
pub(super) fn alluvium(brokers: &str, line: &str) -> Command {
    let mut command = client_command();
    command.args(["-B", brokers]).args(line.split(' '));
    command
}

/// Runs `scenario` for all clients at once, in threads that have the clients' names.
pub(super) fn with_each(clients: &[Client], scenario: &(dyn Fn(Client) + Sync)) {
    thread::scope(|scope| {
        for client in clients {
            let named = thread::Builder::new().name(client.name.to_owned());
            named.spawn_scoped(scope, move || scenario(*client)).expect("a thread");
        }
    });
}

/// Appends two records a second to each partition of [`TOPIC`], until it is dropped.
pub(super) struct LiveProducer {
    progress: Arc<Progress>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Progress {
    /// The offset after the last acknowledged record of each partition.
    ends: [AtomicI64; PARTITIONS],
    stop: AtomicBool,
}

impl LiveProducer {
    /// Creates the topic, and returns once it has its [`OLD_RECORDS`].
    pub(super) fn start(brokers: &str) -> Self {
        run_checked(&mut alluvium(brokers, &format!("topic create {TOPIC} -r 3 -p {PARTITIONS}")), "");

        let progress = Arc::new(Progress::default());
        let thread = thread::spawn({
            let (brokers, progress) = (brokers.to_owned(), Arc::clone(&progress));
            move || produce(&brokers, &progress)
        });

        let producer = Self { progress, thread: Some(thread) };
        eventually("the old records are written", || producer.ends().iter().all(|end| *end >= OLD_RECORDS));
        producer
    }

    pub(super) fn ends(&self) -> Vec<i64> {
        self.progress.ends.iter().map(|end| end.load(Ordering::Relaxed)).collect()
    }

    /// Waits until each partition has this many more records.
    pub(super) fn wait_for_more(&self, records: i64) {
        let before = self.ends();
        eventually("the producer writes", || {
            self.ends().iter().zip(&before).all(|(end, before)| *end >= before + records)
        });
    }
}

impl Drop for LiveProducer {
    fn drop(&mut self) {
        self.progress.stop.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Each value is the record's `record` line, because a Connect sink prints only values. Its offset is wrong after a
/// lost acknowledgement, so the other clients print the real one.
fn produce(brokers: &str, progress: &Progress) {
    let mut leaders: [Option<Connection>; PARTITIONS] = Default::default();
    while !progress.stop.load(Ordering::Relaxed) {
        for (partition, (leader, end)) in (0..).zip(leaders.iter_mut().zip(&progress.ends)) {
            if leader.is_none() {
                let address = peer::leader(brokers, TOPIC, partition);
                *leader = address.and_then(|address| Connection::open(&address)).ok();
            }
            let Some(connection) = leader else { continue };

            let first = end.load(Ordering::Relaxed);
            let count = if first == 0 { OLD_RECORDS } else { 1 };
            let values: Vec<String> =
                (first..first + count).map(|offset| format!("record {partition} {offset}")).collect();
            match peer::produce(connection, TOPIC, partition, peer::batch_at(&values, peer::now_ms())) {
                Ok((0, base_offset)) => end.store(base_offset + count, Ordering::Relaxed),
                _ => *leader = None,
            }
        }
        thread::sleep(Duration::from_millis(500));
    }
}

/// What the members have printed about one partition.
#[derive(Default)]
pub(super) struct Received {
    pub(super) offsets: Vec<i64>,
    pub(super) assignments: usize,
}

/// The processes of a group's members, which are killed on drop.
pub(super) struct Members {
    pub(super) group: String,
    brokers: String,
    folder: TempDir,
    processes: Vec<Child>,
    output: BufReader<File>,
    /// The start of a line whose end has not been written yet.
    line: String,
    pub(super) partitions: [Received; PARTITIONS],
    pub(super) errors: Vec<String>,
}

/// The file with the members' lines.
const OUTPUT: &str = "output";
/// The file with the clients' own logs.
const LOG: &str = "log";

fn append_to(path: &Path) -> File {
    File::options().create(true).append(true).open(path).expect("a file for the members")
}

impl Members {
    /// A group without members.
    pub(super) fn new(brokers: &str, group: &str) -> Self {
        let folder = tempfile::tempdir().expect("a directory");
        let output = folder.path().join(OUTPUT);
        drop(append_to(&output));

        Self {
            group: group.to_owned(),
            brokers: brokers.to_owned(),
            folder,
            processes: Vec::new(),
            output: BufReader::new(File::open(output).expect("the members' output")),
            line: String::new(),
            partitions: Default::default(),
            errors: Vec::new(),
        }
    }

    /// Starts `count` members with `more` settings than the client's own. Those of Java and Connect share one JVM.
    pub(super) fn add(&mut self, client: Client, count: usize, more: &[&str]) {
        let share_a_jvm = matches!(client.library, Library::Java | Library::ConnectSink);
        let processes = if share_a_jvm { 1 } else { count };

        for _ in 0..processes {
            let mut command = self.command(client.library, count);
            command.args(client.settings).args(more).stdin(Stdio::piped());
            command.stdout(append_to(&self.folder.path().join(OUTPUT)));
            command.stderr(append_to(&self.folder.path().join(LOG)));
            self.processes.push(command.spawn().expect("a member"));
        }
    }

    fn command(&self, library: Library, count: usize) -> Command {
        let source = |path: &str| toolchain::sources().join(path);
        let arguments = [self.brokers.as_str(), self.group.as_str(), TOPIC];

        let mut command;
        match library {
            Library::Java => {
                command = java_with(&toolchain::kafka_broker_jars(), &[]);
                command.arg(source("java/GroupMember.java")).args(arguments).arg(format!("members={count}"));
            }
            Library::Librdkafka => {
                command = Command::new(toolchain::python());
                command.arg(source("python/group_member.py")).args(arguments);
            }
            Library::KafkaPython => {
                command = Command::new(toolchain::kafka_python());
                command.arg(source("python/kafka_python_member.py")).args(arguments);
            }
            Library::FranzGo => {
                command = Command::new(toolchain::franz_go());
                command.args([self.brokers.as_str(), "member", self.group.as_str(), TOPIC]);
            }
            Library::KafkaJs => {
                command = Command::new("node");
                command.env("NODE_PATH", toolchain::kafkajs().join("node_modules"));
                command.arg(source("js/group_member.cjs")).args(arguments);
            }
            Library::ConnectSink => command = self.connect_worker(count),
        }
        command
    }

    /// A standalone worker whose sink tasks append the records' values to the members' output.
    fn connect_worker(&self, tasks: usize) -> Command {
        let folder = self.folder.path().display();
        let worker = format!(
            "bootstrap.servers={}
            key.converter=org.apache.kafka.connect.storage.StringConverter
            value.converter=org.apache.kafka.connect.storage.StringConverter
            offset.storage.file.filename={folder}/source-offsets
            plugin.discovery=service_load
            listeners=http://{}",
            self.brokers,
            free_addresses(1)[0]
        );
        let sink = format!(
            "name={}
            connector.class=FileStreamSink
            tasks.max={tasks}
            topics={TOPIC}
            file={folder}/{OUTPUT}",
            self.group.strip_prefix("connect-").expect("a sink's group is named connect-CONNECTOR")
        );

        let (worker_file, sink_file) =
            (format!("{folder}/worker.properties"), format!("{folder}/sink.properties"));
        fs::write(&worker_file, worker).expect("writing the worker's settings");
        fs::write(&sink_file, sink).expect("writing the sink's settings");

        let class = "org.apache.kafka.connect.cli.ConnectStandalone";
        java_with(&toolchain::kafka_broker_jars(), &[class, &worker_file, &sink_file])
    }

    /// Sends SIGKILL to the process that was started first.
    pub(super) fn kill_oldest(&mut self) {
        let mut process = self.processes.remove(0);
        process.kill().expect("killing a member");
        process.wait().expect("the member's exit");
    }

    /// Reads the lines that have been printed since the last call. Fails the test if a process has exited.
    pub(super) fn read(&mut self) {
        for process in &mut self.processes {
            let status = process.try_wait().expect("a member's status");
            assert!(status.is_none(), "a member of {} has exited: {status:?}", self.group);
        }

        while self.output.read_line(&mut self.line).expect("text") > 0 && self.line.ends_with('\n') {
            let line = std::mem::take(&mut self.line);
            let words: Vec<&str> = line.split_whitespace().collect();
            let index = |partition: &str| partition.parse::<usize>().expect("a partition");
            match words[..] {
                ["record", partition, offset] => {
                    self.partitions[index(partition)].offsets.push(offset.parse().expect("an offset"));
                }
                ["assigned", partition] => self.partitions[index(partition)].assignments += 1,
                _ => self.errors.push(line.trim_end().to_owned()),
            }
        }
    }

    /// The number of records that have been received from each partition.
    pub(super) fn counts(&mut self) -> Vec<usize> {
        self.read();
        self.partitions.iter().map(|partition| partition.offsets.len()).collect()
    }

    /// Waits until the members' output meets a condition.
    #[track_caller]
    pub(super) fn wait_until(&mut self, what: &str, holds: &dyn Fn(&[Received]) -> bool) {
        let found = poll(|| {
            self.read();
            holds(&self.partitions).then_some(())
        });
        assert!(found.is_some(), "{}: not within {DEADLINE:?}: {what}", self.group);
    }

    /// Waits until every partition but `except` has delivered a record that is not written yet.
    #[track_caller]
    pub(super) fn wait_for_new_records(&mut self, producer: &LiveProducer, except: Option<usize>) {
        let (ends, counts) = (producer.ends(), self.counts());

        self.wait_until("new records arrive", &|partitions| {
            (0..PARTITIONS)
                .filter(|index| except != Some(*index))
                .all(|index| partitions[index].offsets[counts[index]..].last() > Some(&ends[index]))
        });
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        for process in &mut self.processes {
            drop(process.kill());
            drop(process.wait());
        }

        if thread::panicking() {
            for name in [OUTPUT, LOG] {
                let text = fs::read_to_string(self.folder.path().join(name)).unwrap_or_default();
                let lines: Vec<&str> = text.lines().collect();
                let last = lines[lines.len().saturating_sub(40)..].join("\n");
                eprintln!("--- the end of the {name} of {} ---\n{last}", self.group);
            }
        }
    }
}
