//! A secured cluster with a bucket, whose nodes run from configuration files as on real hosts.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Write,
    os::unix::fs::symlink,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::Duration,
};

use super::{CliOutput, Host, run};
use crate::support::{
    broker::{client_command, program, without_test_variables},
    wait::eventually,
};

pub(super) type Lines<'a> = &'a [(&'a str, &'a str)];

/// The lines that the first nodes share. Each finds the bucket in its working directory.
pub(super) const SHARED: Lines<'static> = &[
    ("secure", "true"),
    ("admin.password", "secret"),
    ("log.retention.ms", "-1"),
    ("log.retention.check.interval.ms", "500"),
    ("offsets.topic.num.partitions", "3"),
    ("replica.moves.disk.max.percent", "100"),
    ("group.initial.rebalance.delay.ms", "0"),
    ("remote.log.storage.url", "file:///proc/self/cwd/bucket"),
];

pub(super) struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

pub(super) struct Fleet {
    pub(super) nodes: BTreeMap<usize, Process>,
    hosts: BTreeMap<usize, Host>,
    folder: tempfile::TempDir,
}

impl Fleet {
    /// The nodes are in the racks a, b and c, in turn.
    pub(super) fn of(count: usize) -> Self {
        let folder = tempfile::tempdir().expect("a directory");
        let hosts = (1..=count).map(|id| (id, Host::new())).collect();
        let mut fleet = Self { nodes: BTreeMap::new(), hosts, folder };
        symlink(program(), fleet.path("alluvium")).expect("a link");
        fs::create_dir(fleet.path("bucket")).expect("a directory");
        fleet.generate("ca --keep-ca-keys");

        for id in 1..=count {
            fleet.configure(id, &[SHARED, &[("broker.rack", ["a", "b", "c"][(id - 1) % 3])]].concat());
            fleet.start(id, "");
            if id >= 3 {
                eventually("it has joined", || fleet.admin("cluster info -O json").rows().len() == id);
            }
        }
        fleet.admin("cluster health --wait").succeeds();
        fleet
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Runs `generate certs`.
    pub(super) fn generate(&self, arguments: &str) {
        let mut command = Command::new(program());
        command.args(["generate", "certs"]).args(arguments.split(' ')).current_dir(self.folder.path());
        assert!(command.output().expect("its status").status.success(), "{arguments}");
    }

    /// Writes a node's file with its own settings and `lines`, and issues its certificates.
    pub(super) fn configure(&mut self, id: usize, lines: Lines<'_>) {
        let certs = self.path(&format!("certs{id}"));
        if !certs.exists() {
            self.generate(&format!("certs{id} --ca ca --host 127.0.0.1"));
        }
        self.hosts.entry(id).or_insert_with(Host::new);

        let seeds: Vec<&str> = self.hosts.values().take(3).map(|host| &*host.peer).collect();
        let host = &self.hosts[&id];
        let mut settings = BTreeMap::from([
            ("node.id", id.to_string()),
            ("node.threads", "1".to_owned()),
            ("wal.file.bytes", "4194304".to_owned()),
            ("log.dir", self.path(&id.to_string()).display().to_string()),
            ("listeners", format!("PLAINTEXT://{}", host.client)),
            ("admin.listen", host.http.clone()),
            ("http.listen", String::new()),
            ("peer.listen", host.peer.clone()),
            ("peer.seeds", seeds.join(",")),
            ("certs.dir", certs.display().to_string()),
        ]);
        settings.extend(lines.iter().map(|(name, value)| (*name, (*value).to_owned())));
        let text: String = settings.iter().map(|(name, value)| format!("{name:?} = {value:?}\n")).collect();
        fs::write(self.path(&format!("{id}.toml")), text).expect("writing");
    }

    /// Does not wait for the node. `directory` is its working directory, below the folder.
    pub(super) fn start(&mut self, id: usize, directory: &str) {
        fs::create_dir_all(self.path(directory).join("bucket")).expect("a directory");
        let mut command = Command::new(self.path("alluvium"));
        without_test_variables(&mut command)
            .args(["server", "--config"])
            .arg(self.path(&format!("{id}.toml")));
        let log = File::create(self.path(&format!("{id}.log"))).expect("a file");
        command.current_dir(self.path(directory)).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.nodes.insert(id, Process(command.spawn().expect("a process")));
    }

    pub(super) fn log(&self, id: usize) -> String {
        fs::read_to_string(self.path(&format!("{id}.log"))).expect("a log")
    }

    pub(super) fn starts(&self, id: usize) -> usize {
        self.log(id).matches(": ready ").count()
    }

    pub(super) fn metrics(&self, id: usize) -> String {
        crate::support::broker::http_get(&self.hosts[&id].http, "/metrics")
    }

    fn brokers(&self) -> String {
        self.hosts.values().take(3).map(|host| &*host.client).collect::<Vec<_>>().join(",")
    }

    fn signed(&self, user: &str, line: &str) -> String {
        format!("{line} -X ca={} -X user={user} -X password=secret", self.path("ca/ca.pem").display())
    }

    pub(super) fn run_as(&self, user: &str, line: &str, input: &str) -> CliOutput {
        run(&self.brokers(), &self.signed(user, line), input)
    }

    pub(super) fn admin(&self, line: &str) -> CliOutput {
        self.run_as("admin", line, "")
    }

    /// Starts a producer and a consumer group on a new topic `ledger`.
    pub(super) fn load(&self) -> Load {
        self.admin("topic create ledger -p 12").succeeds();
        let client = |line: &str, name: &str| {
            let mut command = client_command();
            without_test_variables(&mut command).args(self.signed("admin", line).split(' '));
            command
                .env("ALLUVIUM_BROKERS", self.brokers())
                .env("HOME", self.folder.path())
                .stdin(Stdio::piped());
            let [out, errors] = ["out", "err"]
                .map(|kind| File::create(self.path(&format!("{name}.{kind}"))).expect("a file"));
            Process(command.stdout(out).stderr(errors).spawn().expect("a process"))
        };
        let consumer = client("consume ledger -g readers -o start -f %v\\n", "consumer");
        let mut producer = client("produce ledger", "producer");

        let (stop, stopped) = mpsc::channel();
        let mut input = producer.0.stdin.take().expect("a pipe");
        let sender = thread::spawn(move || {
            let mut sent = 0;
            while stopped.recv_timeout(Duration::from_millis(20)) == Err(RecvTimeoutError::Timeout) {
                writeln!(input, "{sent}").expect("the producer runs");
                sent += 1;
            }
            sent
        });
        Load { stop, sender, producer, _consumer: consumer }
    }

    /// Ends the load. Each record must be in the topic once, the group must have had it, and neither may have seen an error.
    pub(super) fn check(&self, Load { stop, sender, mut producer, _consumer }: Load) {
        drop(stop);
        let expected: Vec<u32> = (0..sender.join().expect("the count")).collect();
        let text = |name: &str| fs::read_to_string(self.path(name)).expect("a file");
        assert!(producer.0.wait().expect("its status").success(), "{}", text("producer.err"));

        let numbers = |text: &str| {
            let mut numbers: Vec<u32> = text.lines().filter_map(|line| line.parse().ok()).collect();
            numbers.sort_unstable();
            numbers
        };
        assert_eq!(numbers(&self.admin("consume ledger -o start -e -f %v\\n").succeeds().stdout), expected);
        eventually("the group has read everything", || {
            let mut read = numbers(&text("consumer.out"));
            read.dedup();
            read == expected
        });
        let printed = text("producer.err") + &text("consumer.err");
        assert!(!printed.contains("error"), "{printed}");
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if thread::panicking() {
            for id in self.hosts.keys() {
                eprintln!("--- the log of node {id} ---\n{}", self.log(*id));
            }
        }
    }
}

pub(super) struct Load {
    stop: mpsc::Sender<()>,
    sender: JoinHandle<u32>,
    producer: Process,
    _consumer: Process,
}
