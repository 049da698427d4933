//! Disk usage of the write-ahead log.

use std::{path::Path, time::Duration};

use super::{connect, stop};
use crate::support::{broker::Broker, peer, wait::eventually};

const MEBIBYTE: u64 = 1 << 20;

fn bytes_below(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).expect("a directory").map(|entry| entry.expect("an entry"));
    // Skip files that are deleted during the scan.
    entries.filter_map(|entry| entry.metadata().ok()).map(|file| file.len()).sum()
}

/// Under light load, the WAL has one 64 MiB file. Under heavy load, it has only as many files as it fills. It shrinks
/// to two files once the node is idle again, and to one after shutdown.
#[test]
#[ignore = ".ci/run long"]
fn the_write_ahead_log_stays_in_proportion_to_what_is_stored() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &[]);
    let ring = data.path().join("wal");
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, "stored", 1).expect("a response"), 0);
    assert_eq!(bytes_below(&ring) / MEBIBYTE, 64, "nearly nothing is stored");

    let mut produce = |mebibytes: usize| {
        let value = "x".repeat(1000);
        let batch = peer::batch(&vec![value; 1024]);
        for _ in 0..mebibytes {
            assert_eq!(peer::produce(&mut connection, "stored", 0, batch.clone()).expect("a response").0, 0);
        }
    };
    produce(40);
    std::thread::sleep(Duration::from_secs(2));
    assert!(bytes_below(&ring) <= 128 * MEBIBYTE, "{} after 40 MiB", bytes_below(&ring));
    produce(260);
    std::thread::sleep(Duration::from_secs(2));
    assert!(bytes_below(&ring) <= 512 * MEBIBYTE, "{} after 300 MiB", bytes_below(&ring));
    eventually("the WAL shrinks when the broker is idle", || bytes_below(&ring) <= 128 * MEBIBYTE);
    produce(1);
    stop(broker);
    assert_eq!(bytes_below(&ring) / MEBIBYTE, 64, "the WAL records are no longer needed");
    let broker = Broker::on(data.path(), &[]);
    let fetched = peer::fetch(&mut connect(&broker), "stored", 0, 301 * 1024 - 1, 0).expect("a fetch");
    assert_eq!((fetched.error_code, fetched.high_watermark), (0, 301 * 1024));
}
