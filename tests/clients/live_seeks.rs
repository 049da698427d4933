//! Pauses and live seeks of groups of three members on three nodes, with the clients' default settings.
//!
//! Nothing may arrive from a paused partition, and no member may exit or get an error. A partition's offsets must be
//! consecutive, except for exactly the jump that the command reports.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::{
    background::BackgroundProgram,
    java::program,
    members::{
        Client, FRANZ_GO, JAVA_848, JAVA_COOPERATIVE_ASSIGNOR, JAVA_EAGER, KAFKA_PYTHON, KAFKAJS, KIP_848,
        LIBRDKAFKA_848, LIBRDKAFKA_COOPERATIVE, LIBRDKAFKA_EAGER, Library, LiveProducer, Members, PARTITIONS,
        TOPIC, alluvium, with_each,
    },
};
use crate::support::{
    cluster::Cluster,
    http::{ok, send_json},
    machine::heavy_test,
    toolchain::{run, run_checked},
    wait::eventually,
};

const fn java(name: &'static str, settings: &'static [&'static str]) -> Client {
    Client { name, library: Library::Java, settings }
}

/// This consumer reads on during a rebalance, but commits automatically only at its start. Without a commit of its own, the
/// application would get those records again.
const JAVA_COOPERATIVE: Client = java("java-cooperative", &[JAVA_COOPERATIVE_ASSIGNOR, "commit=revoked"]);
const JAVA: [Client; 4] =
    [JAVA_EAGER, JAVA_COOPERATIVE, JAVA_848, java("java-static", &["group.instance.id=member-#"])];
const LIBRDKAFKA: [Client; 3] = [LIBRDKAFKA_EAGER, LIBRDKAFKA_COOPERATIVE, LIBRDKAFKA_848];
const OTHERS: [Client; 4] = [
    FRANZ_GO,
    KAFKA_PYTHON,
    KAFKAJS,
    Client { name: "connect-sink", library: Library::ConnectSink, settings: &[] },
];

const MEMBERS: usize = 3;
/// The offset to which the groups go back.
const TARGET: i64 = 10;
/// The partition of the pauses and seeks that concern only one.
const CHOSEN: usize = 3;

/// Three nodes with default settings, and a topic that keeps growing.
struct Setup {
    producer: LiveProducer,
    brokers: String,
    http: String,
    _cluster: Cluster,
}

impl Setup {
    fn start() -> Self {
        let cluster = Cluster::start(&mut || vec!["--set=http.listen=127.0.0.1:0".to_owned()]);
        let brokers = cluster.brokers();
        let http = cluster.nodes[0].as_ref().expect("a node").http.clone();
        Self { producer: LiveProducer::start(&brokers), brokers, http, _cluster: cluster }
    }

    fn run(&self, line: &str) -> String {
        run_checked(&mut alluvium(&self.brokers, line), "").stdout
    }

    /// Waits until the group is stable, and each of its three members has two partitions.
    fn wait_until_balanced(&self, group: &str) {
        eventually(&format!("{group} is balanced"), || {
            let (_, described) = send_json(&self.http, &format!("GET /v1/groups/{group}"), Value::Null);
            let members = described["members"].as_array().into_iter().flatten();
            let shares = members.map(|member| member["assignment"][TOPIC].as_array().map_or(0, Vec::len));
            described["state"] == "Stable" && shares.eq([PARTITIONS / MEMBERS; MEMBERS])
        });
    }
}

/// Two records that a partition delivered in a row, but whose offsets are not consecutive.
#[derive(Debug, PartialEq)]
struct Jump {
    partition: usize,
    /// The offset that would have been next.
    from: i64,
    to: i64,
}

/// A group whose members have caught up with the producer.
struct RunningGroup<'a> {
    setup: &'a Setup,
    members: Members,
    /// The number of each partition's records that have been checked.
    checked: Vec<usize>,
}

impl<'a> RunningGroup<'a> {
    fn of(setup: &'a Setup, client: Client) -> Self {
        let mut members = Members::new(&setup.brokers, client.name);
        members.add(client, MEMBERS, &[]);
        Self::with(setup, members)
    }

    fn with(setup: &'a Setup, mut members: Members) -> Self {
        setup.wait_until_balanced(&members.group);
        members.wait_for_new_records(&setup.producer, None);

        // The conversion of a classic group to KIP-848 fails the JoinGroup requests that are waiting.
        let checked = members.counts();
        members.errors.clear();
        Self { setup, members, checked }
    }

    /// Runs `alluvium group COMMAND GROUP ARGUMENTS`.
    fn run(&self, command: &str, arguments: &str) -> String {
        let group = &self.members.group;
        let mut line = format!("group {command} {group} {arguments}").trim_end().to_owned();
        // A sink makes its first commit after a minute.
        if group.starts_with("connect-") && command != "resume" {
            line.push_str(" --uncommitted start");
        }
        self.setup.run(&line)
    }

    /// Waits until all partitions deliver new records, and checks that these are the only jumps since the last check.
    #[track_caller]
    fn assert_continues_after(&mut self, expected: &[Jump]) {
        self.setup.wait_until_balanced(&self.members.group);
        self.members.wait_for_new_records(&self.setup.producer, None);

        let mut jumps = Vec::new();
        for (partition, received) in self.members.partitions.iter().enumerate() {
            for pair in received.offsets[self.checked[partition] - 1..].windows(2) {
                if pair[1] != pair[0] + 1 {
                    jumps.push(Jump { partition, from: pair[0] + 1, to: pair[1] });
                }
            }
            self.checked[partition] = received.offsets.len();
        }

        assert_eq!(jumps, expected, "{}", self.members.group);
        assert!(self.members.errors.is_empty(), "{}: {:?}", self.members.group, self.members.errors);
    }

    /// Runs a live seek, and checks that the members make exactly the jumps that the command reports.
    /// It then ends the `earlier_pause`, if there is one.
    fn seek(&mut self, arguments: &str, earlier_pause: Option<&str>) -> Seek {
        let started = Instant::now();
        let printed = self.run("seek", &format!("{arguments} --live --yes -O jsonl"));
        let returned = started.elapsed();
        if let Some(scope) = earlier_pause {
            self.run("resume", scope);
        }

        let mut jumps = Vec::new();
        for line in printed.lines() {
            let row: Value = serde_json::from_str(line).expect("JSON");
            let number = |field: &str| row[field].as_i64().unwrap_or_else(|| panic!("no {field} in {row}"));
            jumps.push(Jump {
                partition: number("partition") as usize,
                from: number("now"),
                to: number("then"),
            });
        }

        let checked = &self.checked;
        self.members.wait_until(&format!("the targets of {jumps:?} arrive"), &|partitions| {
            jumps
                .iter()
                .all(|jump| partitions[jump.partition].offsets[checked[jump.partition]..].contains(&jump.to))
        });
        let delivered = started.elapsed();
        println!(
            "{}: seek {arguments} returned after {returned:.1?}, and each partition's first record arrived after {delivered:.1?}",
            self.members.group
        );

        jumps.retain(|jump| jump.from != jump.to);
        self.assert_continues_after(&jumps);
        Seek { jumps, delivered }
    }

    /// Replays all partitions, and returns the time until each had delivered its first record.
    fn seek_back(&mut self) -> Duration {
        let seek = self.seek(&format!("--to {TARGET} --topics {TOPIC}"), None);

        let targets: Vec<i64> = seek.jumps.iter().map(|jump| jump.to).collect();
        assert_eq!(targets, [TARGET; PARTITIONS]);
        seek.delivered
    }

    fn skip_one_record(&mut self) {
        // A skip is refused if the group reads on after its record was shown.
        let scope = format!("{TOPIC}:{CHOSEN}");
        self.run("pause", &scope);
        self.setup.producer.wait_for_more(2);
        let jumps = self.seek(&format!("--to +1 --topics {scope}"), Some(&scope)).jumps;

        let from = jumps[0].from;
        assert_eq!(jumps, [Jump { partition: CHOSEN, from, to: from + 1 }]);
    }

    fn pause_one_partition(&mut self) {
        self.run("pause", &format!("{TOPIC}:{CHOSEN}"));
        let before = self.members.counts();
        self.setup.producer.wait_for_more(2);
        self.members.wait_for_new_records(&self.setup.producer, Some(CHOSEN));
        assert_eq!(self.members.counts()[CHOSEN], before[CHOSEN], "{} read on", self.members.group);

        self.run("resume", &format!("{TOPIC}:{CHOSEN}"));
        self.assert_continues_after(&[]);
    }

    fn pause_everything(&mut self) {
        self.run("pause", "");
        let before = self.members.counts();
        self.setup.producer.wait_for_more(8);
        assert_eq!(self.members.counts(), before, "{} read on", self.members.group);

        self.run("resume", "");
        self.assert_continues_after(&[]);
    }

    /// How often each partition but the chosen one has been assigned.
    fn other_assignments(&self) -> Vec<usize> {
        let others = (0..PARTITIONS).filter(|partition| *partition != CHOSEN);
        others.map(|partition| self.members.partitions[partition].assignments).collect()
    }

    /// The whole scenario. The members of an `incremental` group must keep the partitions that are not paused.
    fn pause_and_seek(&mut self, incremental: bool) {
        self.pause_everything();
        self.seek_back();

        let assignments = self.other_assignments();
        self.pause_one_partition();
        self.skip_one_record();
        if incremental {
            assert_eq!(self.other_assignments(), assignments, "{} lost other partitions", self.members.group);
        }
    }
}

struct Seek {
    jumps: Vec<Jump>,
    /// The time from the start of the command until each of its partitions had delivered a record.
    delivered: Duration,
}

fn pause_and_seek(clients: &[Client]) {
    let _turn = heavy_test();
    let setup = Setup::start();
    with_each(clients, &|client| RunningGroup::of(&setup, client).pause_and_seek(client.is_incremental()));
}

#[test]
#[ignore = ".ci/run interop"]
fn java_consumers_follow() {
    pause_and_seek(&JAVA);
}

#[test]
#[ignore = ".ci/run interop"]
fn librdkafka_consumers_follow() {
    pause_and_seek(&LIBRDKAFKA);
}

#[test]
#[ignore = ".ci/run interop"]
fn franz_go_kafka_python_kafkajs_and_a_connect_sink_follow() {
    pause_and_seek(&OTHERS);
}

/// Such an application commits offsets of partitions that it no longer owns, and that a seek has moved since.
#[test]
#[ignore = ".ci/run interop"]
fn applications_that_commit_remembered_offsets_follow() {
    const CLIENTS: [Client; 3] = [
        java("remembering-eager", &["commit=remembered"]),
        java("remembering-cooperative", &["commit=remembered", JAVA_COOPERATIVE_ASSIGNOR]),
        java("remembering-848", &["commit=remembered", KIP_848]),
    ];
    pause_and_seek(&CLIENTS);
}

#[test]
#[ignore = ".ci/run interop"]
fn groups_of_classic_and_kip_848_members_follow() {
    let _turn = heavy_test();
    let setup = Setup::start();

    with_each(&[JAVA_EAGER, JAVA_COOPERATIVE], &|java| {
        // The classic members of a group need a common assignor.
        let classic = if java.is_incremental() { LIBRDKAFKA_COOPERATIVE } else { LIBRDKAFKA_EAGER };
        let mut members = Members::new(&setup.brokers, &format!("mixed-{}", java.name));
        for client in [java, classic, LIBRDKAFKA_848] {
            members.add(client, 1, &[]);
        }

        RunningGroup::with(&setup, members).pause_and_seek(java.is_incremental());
    });
}

/// The copy has each record once, also across pauses. Only the seeks repeat or skip records.
#[test]
#[ignore = ".ci/run interop"]
fn a_transactional_application_copies_each_record_once() {
    const CLIENTS: [Client; 2] = [
        java("transactional-eager", &["commit=transaction"]),
        java("transactional-848", &["commit=transaction", KIP_848]),
    ];
    let _turn = heavy_test();
    let setup = Setup::start();

    with_each(&CLIENTS, &|client| {
        let copy = format!("{}-copy", client.name);
        setup.run(&format!("topic create {copy} -r 3 -p {PARTITIONS}"));
        let mut group = RunningGroup::of(&setup, client);
        group.pause_and_seek(client.is_incremental());

        group.run("pause", "");
        group.members.read();
        for (partition, received) in group.members.partitions.iter().enumerate() {
            let lines = received.offsets.iter().map(|offset| format!("record {partition} {offset}\n"));
            let expected: String = lines.collect();
            let consume = format!(r"consume {copy} -p {partition} --isolation=read_committed -e -f %v\n");
            eventually(&format!("{copy} has what was read"), || setup.run(&consume) == expected);
        }
    });
}

/// Streams would fail on an assignment that lacks a partition of its tasks. The source checks the sums.
#[test]
#[ignore = ".ci/run interop"]
fn a_streams_application_is_refused_and_keeps_running() {
    let _turn = heavy_test();
    let setup = Setup::start();
    let state = tempfile::tempdir().expect("a directory");
    let state = state.path().to_str().expect("its name");

    let source = program("Streams.java", &["feed", &setup.brokers, "sums"]);
    let source = BackgroundProgram::start("the source", source);
    let sums = program("Streams.java", &["sum", &setup.brokers, "sums", state]);
    let sums = BackgroundProgram::start("the sums", sums);

    for line in ["group pause sums", "group seek sums --to start --topics sums-in --live --yes"] {
        let refused = run(&mut alluvium(&setup.brokers, line), "");
        assert!(!refused.success && refused.stderr.contains("Kafka Streams"), "{line}: {}", refused.stderr);
    }
    let status = || ok(&setup.http, "GET /v1/groups/sums/pause", Value::Null);
    assert_eq!(status()["pauses"], Value::Array(Vec::new()));

    // Nothing refuses the setting itself.
    setup.run("group config sums paused=*");
    eventually("the pause is reported as without effect", || status()["without_effect"].is_string());
    setup.producer.wait_for_more(8);

    assert!(source.finish() > 0);
    sums.finish();
}

#[test]
#[ignore = ".ci/run timing"]
fn a_live_seek_takes_under_15_seconds() {
    let setup = Setup::start();

    for client in JAVA.into_iter().chain(LIBRDKAFKA).chain(OTHERS) {
        let took = RunningGroup::of(&setup, client).seek_back();
        assert!(took < Duration::from_secs(15), "{}: {took:?}", client.name);
    }
}
