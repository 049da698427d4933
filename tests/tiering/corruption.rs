//! Bad bytes are neither served from the bucket nor uploaded to it.

use std::{fs, os::unix::fs::FileExt, path::Path};

use super::{
    clients::{assert_unreadable, fetch, wait_for_health},
    harness::{EARLIEST, EARLIEST_LOCAL, LATEST_TIERED, RELEASING, Tiered, numbered},
};
use crate::support::{
    cluster::StopMode,
    wait::{eventually, wait_for},
};

fn flipped(bytes: &[u8], at: usize) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[at] ^= 1;
    bytes
}

/// Replaces or removes an object while the node is down.
fn restart_with(tiered: &mut Tiered, object: &Path, bytes: Option<&[u8]>) {
    tiered.stop(0, StopMode::Killed);
    bytes.map_or_else(|| fs::remove_file(object), |it| fs::write(object, it)).expect("changing an object");
    tiered.start_all();
}

#[test]
#[ignore = ".ci/run long"]
fn a_corrupt_short_swapped_or_missing_object_is_a_storage_error() {
    let mut tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 10, 1000);
    let object = tiered.objects("t").remove(0);
    tiered.append("t", 10..20, 1000);
    tiered.wait_until_released("t", 20);
    // The same offsets and sizes, with other values.
    tiered.ok(&format!("topic create other -p 1 {RELEASING}"));
    tiered.produce("other", 0, &numbered(50..60, 1000));
    tiered.wait_until_released("other", 10);
    let good = fs::read(&object).unwrap();
    let next = tiered.objects("t").into_iter().find(|it| *it != object).unwrap();
    for bad in [
        // The index.
        Some(flipped(&good, 85)),
        Some(flipped(&good, good.len() / 2)),
        Some(flipped(&good, good.len() - 1)),
        Some(good[..good.len() / 2].to_vec()),
        Some(Vec::new()),
        Some(fs::read(next).unwrap()),
        Some(fs::read(&tiered.objects("other")[0]).unwrap()),
        None,
    ] {
        restart_with(&mut tiered, &object, bad.as_deref());
        assert_unreadable(&tiered, 0);
        eventually("the next object is readable", || fetch(&tiered, 10).records.len() == 10);
        assert_eq!(tiered.offset("t", EARLIEST), 0);
    }
    eventually("reads that keep failing fail the health check", || {
        assert_unreadable(&tiered, 0);
        !tiered.run("cluster health").success
    });
    fs::write(&object, good).unwrap();
    tiered.append("t", 20..30, 1);
    tiered.assert_log("t", 0..30);
    wait_for_health(&tiered, true);
}

#[test]
#[ignore = ".ci/run long"]
fn a_missing_or_corrupt_manifest_deletes_and_releases_nothing() {
    let mut tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 10, 1000);
    let objects = tiered.objects("t");
    let manifest = tiered.prefix("t").join("manifest");
    let good = fs::read(&manifest).unwrap();
    for (end, bad) in [(10, None), (20, Some(flipped(&good, good.len() / 2)))] {
        restart_with(&mut tiered, &manifest, bad.as_deref());
        tiered.append("t", end..end + 10, 1);
        assert_unreadable(&tiered, 0);
        wait_for_health(&tiered, false);
        assert_eq!([EARLIEST, EARLIEST_LOCAL].map(|it| tiered.offset("t", it)), [0, 10]);
        assert_eq!((&tiered.objects("t"), fs::read(&manifest).ok()), (&objects, bad));
    }
    fs::write(&manifest, good).unwrap();
    tiered.wait_until_released("t", 30);
    tiered.assert_log("t", 0..30);
    wait_for_health(&tiered, true);
}

#[test]
#[ignore = ".ci/run long"]
fn a_corrupt_local_batch_is_uploaded_from_another_replica() {
    let tiered = Tiered::three_nodes(&[]);
    tiered
        .ok("topic create t -p 1 -c retention.ms=-1 -c segment.bytes=1048576 -c remote.storage.enable=false");
    tiered.append("t", 0..500, 50_000);
    assert_eq!(tiered.offset("t", LATEST_TIERED), -1);
    let leader = tiered.leader_at("t");
    let segment = wait_for(|| tiered.segments(leader, "t").into_iter().min());
    let file = fs::File::options().write(true).open(segment).unwrap();
    file.write_all_at(b"damage", 1000).unwrap();
    tiered.ok("topic config set t remote.storage.enable=true local.retention.ms=100");
    tiered.wait_until_released("t", 500);
    tiered.assert_log("t", 0..500);
    assert!(tiered.node(leader).log().contains("corrupt"));
}

#[test]
#[ignore = ".ci/run long"]
fn a_bad_object_is_uploaded_again_before_its_records_are_released() {
    const TOPICS: [&str; 5] = ["missing", "index", "block", "short", "unreadable"];
    let mut tiered = Tiered::one_node(&[]);
    let [missing, index, block, short, unreadable] = TOPICS.map(|topic| {
        tiered.ok(&format!("topic create {topic} -p 1 -c retention.ms=-1"));
        tiered.append(topic, 0..10, 1000);
        tiered.wait_until_uploaded(topic, 10);
        tiered.objects(topic).remove(0)
    });
    fs::remove_file(missing).unwrap();
    for (object, position) in [(index, 85), (block, 5000)] {
        fs::write(&object, flipped(&fs::read(&object).unwrap(), position)).unwrap();
    }
    fs::write(&short, &fs::read(&short).unwrap()[..5000]).unwrap();
    tiered.restart();
    tiered.ok("tier flush");
    // A link to itself fails to open, but is not missing.
    fs::remove_file(&unreadable).unwrap();
    std::os::unix::fs::symlink(&unreadable, &unreadable).unwrap();
    for topic in TOPICS {
        tiered.ok(&format!("topic config set {topic} local.retention.ms=100"));
        tiered.wait_until_released(topic, 10);
        tiered.ok(&format!("tier verify {topic} --records"));
        tiered.assert_log(topic, 0..10);
    }
}
