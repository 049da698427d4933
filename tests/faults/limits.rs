//! Operating system limits on file descriptors and file size, and SIGHUP handling.

use kafka_protocol::messages::{CreateTopicsRequest, TopicName, create_topics_request::CreatableTopic};
use kafka_protocol::protocol::StrBytes;
use rustix::process::Signal;

use super::{connect, fill, read, values};
use crate::support::{
    broker::Broker,
    peer::{self, Connection},
    wait::eventually,
};

/// User topics must leave enough file descriptors for the lazily created offsets topic. Tested at the usual default
/// limit and at a quarter of it.
#[test]
#[ignore = ".ci/run cluster"]
fn descriptors_are_reserved_for_the_offsets_topic() {
    for (descriptors, partitions) in [(1_024, 10), (256, 2)] {
        let broker = Broker::ephemeral_with_descriptors(descriptors, &[]);
        let mut connection = connect(&broker);
        let mut topics = 0;
        let rejected = loop {
            let name = TopicName(StrBytes::from_string(format!("topic-{topics}")));
            let topic = CreatableTopic::default()
                .with_name(name)
                .with_num_partitions(partitions)
                .with_replication_factor(1);
            let request = CreateTopicsRequest::default().with_topics(vec![topic]).with_timeout_ms(30_000);
            let response = connection.call(&request, 5).expect("a response").topics.remove(0);
            if response.error_code != 0 {
                break response;
            }
            topics += 1;
        };
        assert!(topics >= 5, "only {topics} topics with {descriptors} descriptors");
        assert_eq!(rejected.error_code, 44, "POLICY_VIOLATION");
        let words = rejected.error_message.expect("words").to_string();
        assert!(words.contains("ulimit -n"), "{words}");
        eventually("the group has a coordinator", || {
            peer::find_coordinator(&mut connection, "first").expect("a response") == 0
        });
        eventually("the offset commit succeeds", || {
            peer::commit(&mut connection, "first", "topic-0", 1).expect("a response") == 0
        });
    }
}

/// A node has more partitions than descriptors, and writes to and reads from all of them.
#[test]
fn more_partitions_than_descriptors_are_usable() {
    const PARTITIONS: i32 = 200;
    let broker = Broker::ephemeral_with_descriptors(256, &[]);
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, "wide", PARTITIONS).expect("a response"), 0);
    for round in 0..2 {
        for partition in 0..PARTITIONS {
            let batch = peer::batch(&[format!("{partition} {round}")]);
            assert_eq!(
                peer::produce(&mut connection, "wide", partition, batch).expect("a response"),
                (0, round)
            );
        }
    }
    for partition in 0..PARTITIONS {
        assert_eq!(
            peer::read_all(&mut connection, "wide", partition),
            [0, 1].map(|round| format!("{partition} {round}"))
        );
    }
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", broker.pid())).expect("the process").count();
    assert!(descriptors < 192, "{descriptors} descriptors leave too few for clients");
}

/// Once client connections have used the file descriptors allotted to them, further connections are closed and the
/// limit is logged once. Existing connections and partitions keep working.
#[test]
fn clients_beyond_the_limit_of_descriptors_are_shed() {
    let broker = Broker::ephemeral_with_descriptors(256, &[]);
    fill(&broker, "kept", 100, 10);
    let mut first = connect(&broker);
    let mut others: Vec<Connection> =
        (0..200).filter_map(|_| Connection::open(&broker.bootstrap).ok()).collect();
    let served = others.iter_mut().filter_map(|other| peer::fetch(other, "kept", 0, 0, 0).ok()).count();
    assert!((20..=64).contains(&served), "{served} of {} are served", others.len());
    let batch = peer::batch(&values("kept", 100..110));
    assert_eq!(peer::produce(&mut first, "kept", 0, batch).expect("a response"), (0, 100));
    let log = broker.log();
    let lines: Vec<&str> = log.lines().filter(|line| line.contains("connection rejected")).collect();
    assert!(
        matches!(lines[..], [line] if line.contains("256 file descriptors") && line.contains("ulimit -n")),
        "{log}"
    );
    drop(others);
    eventually("connection slots are free again", || {
        Connection::open(&broker.bootstrap)
            .is_ok_and(|mut new| peer::fetch(&mut new, "kept", 0, 0, 0).is_ok())
    });
}

/// A segment that reaches the file size limit stops its partition, as a full disk does. The broker keeps serving other
/// partitions.
#[test]
fn the_file_size_limit_does_not_kill_the_broker() {
    // `ulimit -f` counts 512-byte blocks, so this is 8 MiB.
    let broker = Broker::ephemeral_after_shell("ulimit -f 16384", &[]);
    fill(&broker, "small", 100, 10);
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, "large", 1).expect("a response"), 0);
    let mut acknowledged = 0;
    let code = loop {
        let batch = peer::batch(&values("large", acknowledged..acknowledged + 5000));
        match peer::produce(&mut connection, "large", 0, batch).expect("a response") {
            (0, base) => assert_eq!(base, acknowledged as i64),
            (code, _) => break code,
        }
        acknowledged += 5000;
        assert!(acknowledged < 1_000_000, "8 MiB were never full");
    };
    assert!(matches!(code, 6 | 56), "error {code} must be retriable");
    assert!(acknowledged > 0);
    eventually("other partitions accept records", || {
        let batch = peer::batch(&values("small", 100..110));
        peer::produce(&mut connection, "small", 0, batch).expect("a response") == (0, 100)
    });
    assert_eq!(read(&broker, "small"), values("small", 0..110));
}

/// SIGHUP shuts the broker down gracefully. If the broker was started with SIGHUP ignored, for example by `nohup`, it
/// keeps running.
#[test]
fn sighup_stops_the_broker_unless_ignored() {
    // Reset SIGHUP to its default action, because the tests may themselves run under nohup.
    let mut broker = Broker::ephemeral_after_shell(r#"exec env --default-signal=HUP "$0" "$@""#, &[]);
    broker.signal(Signal::HUP);
    assert!(broker.wait().success(), "{}", broker.log());
    broker.wait_for_log("stopped");

    let mut broker = Broker::ephemeral_after_shell("trap '' HUP", &[]);
    broker.signal(Signal::HUP);
    fill(&broker, "outlives", 10, 10);
    broker.terminate();
    assert!(broker.wait().success(), "{}", broker.log());
}

/// Each later growth of the table would stall every thread that opens a file or accepts a connection.
#[test]
fn the_descriptor_table_has_its_full_size_from_the_start() {
    let broker = Broker::ephemeral_with_descriptors(4_096, &[]);

    let status = std::fs::read_to_string(format!("/proc/{}/status", broker.pid())).expect("the process");
    let slots = status.lines().find_map(|line| line.strip_prefix("FDSize:")).expect("the table's size");
    assert!(slots.trim().parse::<u32>().expect("a number") >= 4_096, "{slots}");
}
