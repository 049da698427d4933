//! A real Kafka as the source, and third-party clients at both ends.

use std::{fs, process::Command, thread, time::Duration};

use super::{
    Running, batch,
    guide::Guide,
    site::{Node, Site},
};
use crate::support::{
    cluster::StopMode,
    machine::heavy_test,
    nodes::leader_of,
    peer::{self, Connection},
    toolchain::{self, Kafka, run_checked},
    wait::eventually,
};

pub(super) fn settings(_port: u16) -> Vec<String> {
    ["offsets.topic.num.partitions=1", "transaction.state.log.num.partitions=1", "log.cleaner.backoff.ms=100"]
        .map(str::to_owned)
        .into()
}

fn java(arguments: &[&str]) -> Command {
    let mut command = Command::new("java");
    command.args([
        "-Xmx256m",
        "-XX:TieredStopAtLevel=1",
        "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
        "-cp",
    ]);
    command.arg(toolchain::kafka_jars().join("*")).args(arguments);
    command
}

/// The sorted lines that kcat prints for a whole topic.
fn kcat(site: &Site, topic: &str, isolation: &str, arguments: &[&str]) -> Vec<String> {
    let mut command = Command::new(toolchain::kcat());
    command.args([
        "-Ceq",
        "-b",
        &site.bootstrap(),
        "-t",
        topic,
        "-X",
        &format!("isolation.level={isolation}"),
    ]);
    let mut lines =
        Vec::from_iter(run_checked(command.args(arguments), "").stdout.lines().map(str::to_owned));
    lines.sort();
    lines
}

/// Follows `deploy/manual/guides/migrate-from-kafka.md`. The application of `Streams.java` adds up the numbers of each key, and a librdkafka
/// group copies them to a file. Both stop before the end of their input, and continue in the new cluster.
#[test]
#[ignore = ".ci/run interop"]
fn a_streams_application_and_a_group_move_by_the_guide_while_a_node_is_killed() {
    let _turn = heavy_test();
    const TOPICS: [&str; 3] = ["sums-in", "sums-out", "sums-sums-changelog"];
    let kafka = toolchain::kafka_with(settings);
    let source = Site::at(&kafka.bootstrap);
    let (mut nodes, target) = Site::three_nodes();
    let temporary = tempfile::tempdir().expect("a directory");
    let folder = temporary.path();
    let file = |name: &str| folder.join(name).display().to_string();
    source.ok("topic create sums-in sums-out -p 3");
    let start_clients = |site: &Site, state: &str| {
        let streams = toolchain::sources().join("java/Streams.java").display().to_string();
        let mut group = Command::new(toolchain::python());
        group.arg(toolchain::sources().join("python/moving_group.py"));
        group.args([&site.bootstrap(), "sums-in", "audit", &file("audit")]);
        [java(&[&streams, "sum", &site.bootstrap(), "sums", &file(state)]), group]
            .map(|mut it| Running::start(&mut it))
    };
    let mut written = 0;
    let mut feed = |site: &Site, count: i32| {
        for number in written..written + count {
            assert_eq!(site.produce("sums-in", number % 3, &batch(&format!("{}={number}", number % 3))).0, 0);
            thread::sleep(Duration::from_millis(10));
        }
        written += count;
        written
    };
    let sums = |site: &Site| kcat(site, "sums-out", "read_committed", &["-s", "value=>q", "-f", "%k %s\n"]);
    let audited = || fs::read_to_string(file("audit")).unwrap_or_default();
    let wait_for_clients = |site: &Site, count: i32| {
        eventually("the group has read all", || audited().lines().count() >= count as usize);
        eventually("the application has added all", || sums(site).len() >= count as usize);
    };
    // Neither cluster has security, so there are no credentials, and no permissions to change.
    for name in ["admin.properties", "mirror.properties"] {
        fs::write(file(name), "security.protocol=PLAINTEXT").expect("writing");
    }
    let mut guide = Guide::migration(folder, &source.bootstrap(), &target.bootstrap());

    let clients = start_clients(&source, "old-state");
    wait_for_clients(&source, feed(&source, 100));
    thread::scope(|scope| {
        let operator = scope.spawn(|| {
            guide.skip("acl create");
            guide.follow_until("--group");
            nodes.restart(leader_of(&target.urls[0], "sums-out"), StopMode::Killed, Duration::from_secs(3));
        });
        while !operator.is_finished() {
            feed(&source, 20);
        }
    });
    for client in clients {
        client.finish();
    }
    feed(&source, 50);
    guide.skip("--group");
    guide.follow_until("acl delete");
    guide.skip("acl delete");
    guide.follow_to_end();
    for topic in TOPICS {
        for isolation in ["read_committed", "read_uncommitted"] {
            // The values of two topics are binary, and a line must be text.
            let value = if topic == "sums-in" { "value=s" } else { "value=>q" };
            let [there, here] = [&source, &target]
                .map(|it| kcat(it, topic, isolation, &["-s", value, "-f", "%p %o %T %k %s %h\n"]));
            assert!(!here.is_empty() && here == there, "{topic}, {isolation}: {here:?} instead of {there:?}");
        }
    }

    // With a new state directory, the application restores its sums from the copied changelog.
    let clients = start_clients(&target, "new-state");
    let count = feed(&target, 100);
    wait_for_clients(&target, count);
    for client in clients {
        client.finish();
    }
    let mut numbers = Vec::from_iter(audited().lines().map(|it| it.parse::<i32>().expect("a number")));
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..count));
    let sum_up_to =
        |last: i32| format!("{} {}", last % 3, (last % 3..=last).step_by(3).map(i64::from).sum::<i64>());
    let mut expected = Vec::from_iter((0..count).map(sum_up_to));
    expected.sort();
    assert_eq!(sums(&target), expected);
}

#[test]
#[ignore = ".ci/run interop"]
fn clients_read_the_holes_of_kafkas_compaction_through_two_mirrors() {
    let kafka = toolchain::kafka_with(settings);
    let source = Site::at(&kafka.bootstrap);
    source.ok("topic create t -c cleanup.policy=compact -c segment.ms=100 -c min.cleanable.dirty.ratio=0.01");
    // Compaction removes the first batch, the start, middle and end of the second, and the third.
    for words in ["a=old", "b=old x=1 c=old y=2 d=old", "e=old", "a=3 b=4 c=5 d=6 e=7"] {
        source.write("t", words);
    }
    let mut keys = 0..;
    eventually("Kafka has compacted the topic", || {
        source.write("t", &format!("{}=filler", keys.next().expect("a key")));
        !source.read("t").listing().contains("old")
    });
    // The franz-go program reads until it has seen this value twelve times.
    source.write("t", &Vec::from_iter((0..12).map(|it| format!("end-{it}=end"))).join(" "));
    let records = source.read("t").records();
    assert_eq!(Vec::from_iter(records[..3].iter().map(|it| it.0)), [2, 4, 7]);
    let values = String::from_iter(records.iter().map(|(_, value)| format!("{value}\n")));
    let listing = |site: &Site| kcat(site, "t", "read_committed", &["-f", "%o %T %k %s %h\n"]);

    let middle = Node::start(&[]);
    let last = Node::start(&[]);
    for (from, target) in [(&source, &middle), (&*middle, &last)] {
        target.mirror(from);
        target.wait_for_copy(&source, "t", 1);
        let bootstrap = &target.bootstrap();
        assert_eq!(listing(target), listing(&source));
        let by_franz_go =
            run_checked(Command::new(toolchain::franz_go()).args([bootstrap, "read", "t", "end"]), "");
        assert_eq!(by_franz_go.stdout, values);
        let mut consumer =
            java(&["org.apache.kafka.tools.consumer.ConsoleConsumer", "--bootstrap-server", bootstrap]);
        consumer.args(["--topic", "t", "--partition", "0", "--offset", "earliest"]);
        assert_eq!(
            run_checked(consumer.args(["--max-messages", &records.len().to_string()]), "").stdout,
            values
        );
    }
}

fn is_copied_and_promoted(kafka: &Kafka) {
    let source = Site::at(&kafka.bootstrap);
    let target = Node::start(&[]);
    let mut connection = Connection::open(&kafka.bootstrap).expect("a connection");
    assert_eq!(peer::create_topic(&mut connection, "t", 2).expect("a response"), 0);
    source.write("t", "k=a b");
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 2);
    source.write_transactions("t");
    source.commit("g", "t", 3);
    target.wait_for_copy(&source, "t", 2);
    target.wait_for_offset("g", "t", 3);
    target.ok("mirror verify m");
    target.ok("mirror promote m --wait 60s");
    assert_eq!(target.write("t", "ours"), 6);
    assert_eq!(
        kcat(&target, "t", "read_committed", &["-f", "%o:%s\n"]),
        ["0:a", "1:b", "2:committed", "6:ours"]
    );

    target.commit("g", "t", 7);
    target.ok("mirror return m --yes");
    assert_eq!(source.read("t").records().pop(), Some((6, "ours".to_owned())));
    assert_eq!(source.committed("g", "t").0, 7);
}

#[test]
#[ignore = ".ci/run interop"]
fn kafka_2_8_is_copied_and_promoted() {
    is_copied_and_promoted(&toolchain::kafka_of("2.8.2", settings));
}

#[test]
#[ignore = ".ci/run interop"]
fn kafka_3_9_is_copied_and_promoted() {
    is_copied_and_promoted(&toolchain::kafka_of("3.9.1", settings));
}

#[test]
#[ignore = ".ci/run interop"]
fn kafka_4_4_is_copied_and_promoted() {
    is_copied_and_promoted(&toolchain::kafka_of("4.4.0", settings));
}
