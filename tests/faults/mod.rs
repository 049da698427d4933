//! Disk fault tests against the real binary: full disks, damaged or leftover files, and directories in use by another
//! process.

mod any_file;
mod cluster;
mod coordinators;
mod damage;
mod doctor;
mod doctor_in_cluster;
pub(crate) mod full_disk;
mod limits;
mod process;
mod wal_size;

use std::path::{Path, PathBuf};

use crate::support::{
    broker::Broker,
    peer::{self, Connection},
};

fn connect(broker: &Broker) -> Connection {
    Connection::open(&broker.bootstrap).expect("a ready broker accepts connections")
}

/// Record values that contain their topic name and sequence number.
fn values(topic: &str, numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("{topic} {number} {}", "x".repeat(number % 200))).collect()
}

/// Creates a single-partition topic and produces `count` values in batches of `per_batch`.
fn fill(broker: &Broker, topic: &str, count: usize, per_batch: usize) {
    let mut connection = connect(broker);
    assert_eq!(peer::create_topic(&mut connection, topic, 1).expect("a response"), 0);
    for start in (0..count).step_by(per_batch) {
        let batch = peer::batch(&values(topic, start..(start + per_batch).min(count)));
        assert_eq!(peer::produce(&mut connection, topic, 0, batch).expect("a response"), (0, start as i64));
    }
}

/// All values of partition 0.
fn read(broker: &Broker, topic: &str) -> Vec<String> {
    peer::read_all(&mut connect(broker), topic, 0)
}

/// Files of a partition with this extension, in order.
fn files(data: &Path, partition: &str, extension: &str) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(data.join(partition))
        .expect("the partition's directory")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect();
    files.sort();
    files
}

/// Sends SIGTERM and asserts that the broker exits with status 0.
fn stop(mut broker: Broker) {
    broker.terminate();
    assert!(broker.wait().success(), "{}", broker.log());
}
