//! Programs over Kafka's Java client and librdkafka that run while the brokers of their cluster have trouble of each kind.

use std::{process::Command, thread, time::Duration};

use rustix::process::Signal;

use super::{java::program, working::Working};
use crate::support::{
    cluster::{Cluster, Fall},
    peer, toolchain,
};

/// Gives the brokers that lead the first partitions of these topics trouble of each kind.
fn give_trouble(cluster: &mut Cluster, topics: &[&str]) {
    let brokers = cluster.brokers();
    for fault in 0..6 {
        thread::sleep(Duration::from_secs(1));
        let topic = topics[fault % topics.len()];
        let Ok(leader) = peer::leader(&brokers, topic, 0) else { continue };
        let at = cluster.bootstrap.iter().position(|broker| *broker == leader).expect("its number");
        match fault {
            // with the disk that it was started on, this is a power cut
            0 | 1 => cluster.end(at, Fall::Killed),
            2 => cluster.end(at, Fall::Stopped),
            3 => {
                let node = cluster.nodes[at].as_ref().expect("a node");
                node.signal(Signal::STOP);
                thread::sleep(Duration::from_secs(3));
                node.signal(Signal::CONT);
            }
            4 => cluster.gates[at].shut(true),
            _ => (0..3).filter(|gate| *gate != at).for_each(|gate| cluster.gates[gate].shut(true)),
        }
        thread::sleep(Duration::from_secs(2));
        cluster.gates.iter().for_each(|gate| gate.shut(false));
        // a node that comes back has a disk that keeps what was written
        cluster.start_all(&mut Vec::new);
    }
}

/// Workers copy records in transactions while the brokers have trouble, and one of them is killed with -9 and started again: each record is
/// copied exactly once.
///
/// Proves: T15, fault T04, fault T06, fault T07.
#[test]
#[ignore = ".ci/run interop"]
fn each_record_is_copied_once_through_faults() {
    let mut seed = 0;
    let mut power_cuts = || {
        seed += 1;
        vec!["--simulate-power-cuts".to_owned(), format!("seed={seed}")]
    };
    let mut cluster = Cluster::behind_gates(&mut power_cuts);
    let copies = program("ExactlyOnce.java", &[&cluster.brokers(), "copy"]);
    let copies = Working::start("copies", copies);
    let rounds = std::env::var("ALLUVIUM_CRASH_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    for _ in 0..rounds {
        // it is killed at the end of the round
        let worker = program("ExactlyOnce.java", &[&cluster.brokers(), "copy", "victim"]);
        let _worker = Working::spawn("a worker", worker);
        give_trouble(&mut cluster, &["__transaction_state", "copy-out", "__consumer_offsets"]);
    }
    let count = copies.finish();
    println!("{count} records were copied");
    assert!(count > 500, "{count} records");
}

/// Brokers are killed, lose their power, stop in good order, are paused and are cut off, each time the one that leads. The programs see no
/// error: every record is there once and in order, and no committed offset goes back.
///
/// Proves: fault T01, fault T11.
#[test]
#[ignore = ".ci/run interop"]
fn programs_go_on_through_faults() {
    let python = toolchain::python();
    let mut seed = 0;
    let mut power_cuts = || {
        seed += 1;
        vec!["--simulate-power-cuts".to_owned(), format!("seed={seed}")]
    };
    let mut cluster = Cluster::behind_gates(&mut power_cuts);
    let brokers = cluster.brokers();
    let mut script = Command::new(python);
    script.arg(toolchain::sources().join("python/through_faults.py")).args([
        &brokers,
        "librdkafka",
        "readers",
    ]);
    let programs = [
        Working::start("librdkafka", script),
        Working::start("Java", program("ThroughFaults.java", &[&brokers, "java", "java-readers"])),
    ];
    give_trouble(&mut cluster, &["librdkafka", "java"]);
    for program in programs {
        let (name, count) = (program.name, program.finish());
        println!("{name}: {count} records");
        assert!(count > 500, "{name}: {count} records");
    }
}
