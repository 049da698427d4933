//! 200 live seeks of eight groups of third-party clients, while coordinators, members and the commands are killed.
//!
//! A killed member's successor repeats records, which must not be mistaken for a seek. So each seek goes to one of the
//! [`OLD_RECORDS`], and starts only when the group has committed past them. The first old record that a partition
//! delivers after that is where the seek has put it.

use std::{
    process::Stdio,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::Duration,
};

use serde_json::Value;

use super::members::{
    Client, FRANZ_GO, JAVA_848, JAVA_COOPERATIVE_ASSIGNOR, KAFKA_PYTHON, KAFKAJS, KIP_848, LIBRDKAFKA_848,
    LIBRDKAFKA_COOPERATIVE, LIBRDKAFKA_EAGER, Library, LiveProducer, Members, OLD_RECORDS, PARTITIONS, TOPIC,
    alluvium, with_each,
};
use crate::support::{
    cluster::{Cluster, StopMode},
    machine::heavy_test,
    nodes::random,
    peer::{self, Connection},
    seed::seed,
    toolchain::run,
    wait::eventually,
};

const CLIENTS: [Client; 8] = [
    Client { name: "java-cooperative", library: Library::Java, settings: &[JAVA_COOPERATIVE_ASSIGNOR] },
    JAVA_848,
    LIBRDKAFKA_EAGER,
    LIBRDKAFKA_COOPERATIVE,
    LIBRDKAFKA_848,
    FRANZ_GO,
    KAFKA_PYTHON,
    KAFKAJS,
];
const SEEKS_PER_GROUP: usize = 25;

/// A member whose session expires on a busy machine can deliver a record after a seek, so sessions are not very short.
fn node_settings() -> Vec<String> {
    let settings = [
        "http.listen=127.0.0.1:0",
        "offsets.topic.num.partitions=6",
        "group.initial.rebalance.delay.ms=0",
        "group.consumer.min.session.timeout.ms=8000",
        "group.consumer.session.timeout.ms=8000",
        "group.consumer.min.heartbeat.interval.ms=500",
        "group.consumer.heartbeat.interval.ms=500",
    ];
    settings.map(|setting| format!("--set={setting}")).into()
}

fn member_settings(client: Client) -> Vec<&'static str> {
    let mut settings = vec!["auto.commit.interval.ms=500"];
    if !client.settings.contains(&KIP_848) {
        settings.extend(["session.timeout.ms=8000", "heartbeat.interval.ms=500"]);
    }
    if client.library == Library::KafkaJs {
        // KafkaJS sends heartbeats only between fetches.
        settings.push("fetch.max.wait.ms=500");
    }
    settings
}

/// What happens to one seek, apart from the kills of nodes.
enum Fault {
    KilledMember,
    KilledCommand,
    /// The command's `--max-wait` is about as long as the members need.
    ShortWait,
}

/// What the groups and the thread that kills nodes share.
struct Run {
    seed: u64,
    brokers: String,
    producer: LiveProducer,
    succeeded: AtomicUsize,
    failed_and_moved: AtomicUsize,
    failed_and_stayed: AtomicUsize,
    killed_members: AtomicUsize,
}

impl Run {
    fn seek_repeatedly(&self, client: Client) {
        // librdkafka 2.16 may repeat `auto.offset.reset` if a rebalance interrupts it, which would look like a seek.
        let first_offsets = format!("group seek {} --topics {TOPIC} --to 0 --create --yes", client.name);
        eventually("the group has offsets", || run(&mut alluvium(&self.brokers, &first_offsets), "").success);

        let mut members = Members::new(&self.brokers, client.name);
        for _ in 0..2 {
            members.add(client, 1, &member_settings(client));
        }
        members.wait_for_new_records(&self.producer, None);

        for round in 0..SEEKS_PER_GROUP {
            eventually(&format!("{} commits past the old records", client.name), || {
                members.read();
                self.has_committed_past_the_old_records(client.name)
            });
            self.seek(client, &mut members, round);
        }
    }

    fn has_committed_past_the_old_records(&self, group: &str) -> bool {
        let printed = run(&mut alluvium(&self.brokers, &format!("group lag {group} -O jsonl")), "");
        let rows = printed.stdout.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        rows.filter(|row| row["committed"].as_i64() >= Some(OLD_RECORDS)).count() == PARTITIONS
    }

    fn seek(&self, client: Client, members: &mut Members, round: usize) {
        let draw = |what: &str, bound: u64| random((self.seed, client.name, round, what)) % bound;
        let target = draw("target", OLD_RECORDS as u64) as i64;
        let before = members.counts();

        let fault = match draw("fault", 20) {
            0..4 => Some(Fault::KilledMember),
            4 => Some(Fault::KilledCommand),
            5..7 => Some(Fault::ShortWait),
            _ => None,
        };
        // The pause of a killed command lasts longer the longer it would have waited.
        let max_wait =
            if matches!(fault, Some(Fault::ShortWait | Fault::KilledCommand)) { "1s" } else { "30s" };

        let mut command = alluvium(&self.brokers, &format!("group seek {} --live --yes", client.name));
        command.args(["--to", &target.to_string(), "--topics", TOPIC, "--max-wait", max_wait]);
        let mut command = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("alluvium");

        let delay = Duration::from_millis(draw("delay", 1500));
        match fault {
            Some(Fault::KilledMember) => {
                thread::sleep(delay);
                members.kill_oldest();
                members.add(client, 1, &member_settings(client));
                self.killed_members.fetch_add(1, Relaxed);
            }
            Some(Fault::KilledCommand) => {
                thread::sleep(delay);
                command.kill().expect("killing the command");
            }
            Some(Fault::ShortWait) | None => {}
        }

        let output = command.wait_with_output().expect("the command's exit");
        let at_exit = members.counts();
        members.wait_for_new_records(&self.producer, None);

        let stderr = String::from_utf8_lossy(&output.stderr);
        let seek =
            format!("seek {round} of {} to {target} ({}: {})", client.name, output.status, stderr.trim());
        let mut moved = 0;
        for (partition, received) in members.partitions.iter().enumerate() {
            let offsets = &received.offsets[before[partition]..];
            let Some(first_old) = offsets.iter().position(|offset| *offset < OLD_RECORDS) else { continue };
            moved += 1;

            let context = format!("{seek}, partition {partition}: {offsets:?}");
            assert_eq!(offsets[first_old], target, "{context}");
            assert!(
                (target..=OLD_RECORDS).all(|offset| offsets[first_old..].contains(&offset)),
                "a gap: {context}"
            );
            if output.status.success() {
                assert!(
                    before[partition] + first_old <= at_exit[partition],
                    "another record came first: {context}"
                );
            }
        }

        if output.status.success() {
            assert_eq!(moved, PARTITIONS, "the partitions that {seek} moved");
            self.succeeded.fetch_add(1, Relaxed);
        } else {
            println!("{seek} moved {moved} partitions");
            assert!(moved == 0 || moved == PARTITIONS, "{seek} moved {moved} partitions");
            let outcome = if moved == 0 { &self.failed_and_stayed } else { &self.failed_and_moved };
            outcome.fetch_add(1, Relaxed);
        }
    }

    /// Kills the coordinator of a random group and restarts it. Returns false if the group has none at the moment.
    fn kill_a_coordinator(&self, cluster: &mut Cluster, round: usize) -> bool {
        let draw = |what: &str, bound: u64| random((self.seed, round, what)) % bound;
        thread::sleep(Duration::from_millis(4000 + draw("uptime", 6000)));

        let group = CLIENTS[draw("group", CLIENTS.len() as u64) as usize].name;
        let connection = Connection::open(&cluster.bootstrap[0]);
        let Ok(address) = connection.and_then(|mut connection| peer::coordinator(&mut connection, group))
        else {
            return false;
        };
        let node = cluster.bootstrap.iter().position(|node| *node == address).expect("a node's address");

        cluster.end(node, StopMode::Killed);
        thread::sleep(Duration::from_millis(draw("downtime", 3000)));
        cluster.start_all(&mut node_settings);
        true
    }
}

/// A seek that reports success is followed by exactly its target. One that fails has moved all partitions or none.
#[test]
#[ignore = ".ci/run interop"]
fn no_seek_leaves_a_wrong_position() {
    let _turn = heavy_test();
    let mut cluster = Cluster::start(&mut node_settings);
    let brokers = cluster.brokers();
    let run = Run {
        seed: seed(),
        producer: LiveProducer::start(&brokers),
        brokers,
        succeeded: AtomicUsize::new(0),
        failed_and_moved: AtomicUsize::new(0),
        failed_and_stayed: AtomicUsize::new(0),
        killed_members: AtomicUsize::new(0),
    };

    let mut killed_nodes = 0;
    thread::scope(|scope| {
        let groups = scope.spawn(|| with_each(&CLIENTS, &|client| run.seek_repeatedly(client)));
        for round in (0..).take_while(|_| !groups.is_finished()) {
            killed_nodes += usize::from(run.kill_a_coordinator(&mut cluster, round));
        }
    });

    let succeeded = run.succeeded.load(Relaxed);
    println!(
        "{succeeded} seeks succeeded, {} failed and moved all partitions, {} failed and moved none; \
         {killed_nodes} coordinators and {} members were killed",
        run.failed_and_moved.load(Relaxed),
        run.failed_and_stayed.load(Relaxed),
        run.killed_members.load(Relaxed),
    );
    assert!(succeeded >= CLIENTS.len() * SEEKS_PER_GROUP * 3 / 4, "too few seeks succeeded");
    assert!(killed_nodes > 0, "no coordinator was killed");
}
