//! Runs Java and librdkafka applications while faults are injected into the cluster.

use std::{process::Command, thread, time::Duration};

use rustix::process::Signal;

use super::{background::BackgroundProgram, java::program};
use crate::support::{
    cluster::{Cluster, StopMode},
    machine::heavy_test,
    peer, toolchain,
};

/// Injects six faults in sequence (kills, a shutdown, a pause and network partitions). Each targets the current leader
/// of partition 0 of the next topic in `topics`.
fn inject_faults(cluster: &mut Cluster, topics: &[&str]) {
    let brokers = cluster.brokers();
    for fault in 0..6 {
        thread::sleep(Duration::from_secs(1));
        let topic = topics[fault % topics.len()];
        let Ok(leader) = peer::leader(&brokers, topic, 0) else { continue };
        let at = cluster.bootstrap.iter().position(|broker| *broker == leader).expect("the leader's index");
        match fault {
            // On a node with a simulated disk, a kill acts as a power cut.
            0 | 1 => cluster.end(at, StopMode::Killed),
            2 => cluster.end(at, StopMode::Stopped),
            3 => {
                let node = cluster.nodes[at].as_ref().expect("a node");
                node.signal(Signal::STOP);
                thread::sleep(Duration::from_secs(3));
                node.signal(Signal::CONT);
            }
            4 => cluster.gates[at].shut(true),
            _ => {
                for gate in (0..3).filter(|gate| *gate != at) {
                    cluster.gates[gate].shut(true);
                }
            }
        }
        thread::sleep(Duration::from_secs(2));
        for gate in cluster.gates.iter() {
            gate.shut(false);
        }
        // Restart stopped nodes without power-cut simulation.
        cluster.start_all(&mut Vec::new);
    }
}

/// Workers copy records transactionally during broker faults, and one worker is killed with -9 and restarted. Each
/// record is copied exactly once.
#[test]
#[ignore = ".ci/run interop"]
fn each_record_is_copied_once_through_faults() {
    let _turn = heavy_test();
    let mut seed = 0;
    let mut power_cuts = || {
        seed += 1;
        vec!["--simulate-power-cuts".to_owned(), format!("seed={seed}")]
    };
    let mut cluster = Cluster::behind_gates(&mut power_cuts);
    let copies = program("ExactlyOnce.java", &[&cluster.brokers(), "copy"]);
    let copies = BackgroundProgram::start("copies", copies);
    let rounds = std::env::var("ALLUVIUM_CRASH_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    for _ in 0..rounds {
        // This worker is killed when it is dropped at the end of the iteration.
        let worker = program("ExactlyOnce.java", &[&cluster.brokers(), "copy", "victim"]);
        let _worker = BackgroundProgram::spawn("a worker", worker);
        inject_faults(&mut cluster, &["__transaction_state", "copy-out", "__consumer_offsets"]);
    }
    let count = copies.finish();
    println!("{count} records were copied");
    assert!(count > 500, "{count} records");
}

/// The current leader is in turn killed, powered off, shut down gracefully, paused and isolated. The clients see no
/// errors, every record is stored once and in order, and committed offsets never decrease.
#[test]
#[ignore = ".ci/run interop"]
fn clients_survive_broker_faults() {
    let _turn = heavy_test();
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
        BackgroundProgram::start("librdkafka", script),
        BackgroundProgram::start("Java", program("ThroughFaults.java", &[&brokers, "java", "java-readers"])),
    ];
    inject_faults(&mut cluster, &["librdkafka", "java"]);
    for program in programs {
        let (name, count) = (program.name, program.finish());
        println!("{name}: {count} records");
        assert!(count > 500, "{name}: {count} records");
    }
}
