//! Recoveries and restores lose no more than what is damaged in the bucket.

use std::{fs, path::PathBuf};

use super::{
    harness::{Tiered, entries},
    operator::{
        MANUAL_UPLOADS, fails, files, offline, restore_command, row, start_clone, start_restored,
        wait_for_state,
    },
};
use crate::support::{
    cluster::{StopMode, copy},
    wait::eventually,
};

/// Uploads `t` up to `end`, and returns the new object.
fn upload(tiered: &Tiered, end: i64) -> PathBuf {
    let earlier = tiered.objects("t");
    eventually("the records are uploaded", || {
        tiered.run("tier flush");
        row(tiered, "tier status", "t")["uploaded_end"] == end
    });
    tiered.objects("t").into_iter().find(|it| !earlier.contains(it)).expect("a new object")
}

/// A node with a topic `t`, and the object with its one record.
fn with_topic(policy: &str) -> (Tiered, PathBuf) {
    let tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    tiered.ok(&format!("topic create t -p 1 -c cleanup.policy={policy}"));
    tiered.write("t", "a=1");
    let object = upload(&tiered, 1);
    (tiered, object)
}

/// Leaves the node stopped, with `commands` and one more record only in the bucket. Returns the command to recover it.
fn fall_behind(tiered: &mut Tiered, commands: &[&str]) -> String {
    let backup = tiered.folder.path().join("backup");
    tiered.stop(0, StopMode::Stopped);
    copy(&tiered.data(0), &backup);
    tiered.start_all();
    for line in commands {
        tiered.ok(line);
    }
    tiered.write("t", "b=2");
    tiered.ok("tier flush");
    tiered.stop(0, StopMode::Stopped);
    copy(&backup, &tiered.data(0));
    format!(
        "recover --data-dir {} --set remote.log.storage.url={} --yes",
        tiered.data(0).display(),
        tiered.url()
    )
}

#[test]
#[ignore = ".ci/run long"]
fn recover_keeps_a_survivor_whose_replacement_is_corrupt() {
    for policy in ["compact", "delete"] {
        let (mut tiered, object) = with_topic(policy);
        let recover = fall_behind(&mut tiered, &[]);
        fs::write(object, "corrupt").unwrap();
        for line in [&recover.replace("--yes", "--dry-run"), &recover] {
            fails(&offline(&tiered), line, 1, "t-0 cannot be downloaded");
        }
        offline(&tiered).ok(&format!("{recover} --ignore-bucket"));
        tiered.start_all();
        assert_eq!(tiered.read("t").listing(), "0:1");
    }
}

#[test]
#[ignore = ".ci/run long"]
fn recover_does_not_read_the_objects_of_released_records() {
    let mut tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 10, 10);
    tiered.wait_until_first_segment_is_deleted(0, "t");
    let released = tiered.objects("t");
    let recover = fall_behind(&mut tiered, &[]);
    for object in released.iter() {
        fs::write(object, "corrupt").unwrap();
    }
    assert_eq!(row(&offline(&tiered), &recover, "t")["end_offset"], 11);
}

#[test]
#[ignore = ".ci/run long"]
fn recover_stores_a_rebuilt_manifest() {
    for is_missing in [true, false] {
        let (mut tiered, object) = with_topic("delete");
        let recover = fall_behind(&mut tiered, &[]);
        let manifest = object.with_file_name("manifest");
        if is_missing { fs::remove_file(manifest) } else { fs::write(manifest, "corrupt") }.unwrap();
        offline(&tiered).ok(&recover);
        tiered.start_all();
        tiered.write("t", "c=3");
        tiered.ok("tier flush");
        assert_eq!(tiered.read("t").listing(), "0:1 1:2 2:3");
    }
}

#[test]
#[ignore = ".ci/run long"]
fn recover_does_not_revive_a_topic_that_was_created_again() {
    let (mut tiered, _) = with_topic("compact");
    let recover = fall_behind(&mut tiered, &["topic delete t --yes", "topic create t -p 1"]);
    let before = files(&tiered.bucket);
    fails(&offline(&tiered), &recover, 1, "topic 't' was deleted and created again");
    assert!(files(&tiered.bucket) == before);
    assert_eq!(start_clone(&tiered, "clone").read("t").listing(), "0:2");
}

#[test]
#[ignore = ".ci/run long"]
fn accept_loss_skips_no_object_for_a_read_error() {
    let (mut tiered, object) = with_topic("compact");
    tiered.stop(0, StopMode::Stopped);
    let good = fs::read(&object).unwrap();
    fs::remove_file(&object).unwrap();
    // A link to itself fails to open, but is not missing.
    std::os::unix::fs::symlink(&object, &object).unwrap();
    let data = tiered.folder.path().join("restored");
    let restore = format!("{} --accept-loss", restore_command(&tiered, &data));
    fails(&offline(&tiered), &restore, 1, "t-0: ");
    fs::remove_file(&object).unwrap();
    fs::write(&object, good).unwrap();
    offline(&tiered).ok(&restore);
    assert_eq!(start_restored(&tiered, data).read("t").listing(), "0:1");
}

#[test]
#[ignore = ".ci/run long"]
fn a_transaction_keeps_its_outcome_if_its_marker_is_lost() {
    for (commits, expected) in [(false, "after"), (true, "before")] {
        let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
        tiered.ok("topic create t -p 1 -c retention.ms=-1 -c retention.wait.for.groups=g");
        let [mut first, mut second] = ["first", "second"].map(|id| tiered.producer(id));
        assert_eq!(tiered.write_in(&mut first, "t", "before"), 0);
        // This open transaction ends the object before the other's marker.
        assert_eq!(tiered.write_in(&mut second, "t", "lost"), 0);
        tiered.end(&first, commits);
        upload(&tiered, 1);
        tiered.end(&second, true);
        let with_markers = upload(&tiered, 4);
        assert_eq!(tiered.write_in(&mut first, "t", "after"), 0);
        tiered.end(&first, !commits);
        upload(&tiered, 6);
        tiered.stop(0, StopMode::Stopped);

        fs::write(with_markers, "corrupt").unwrap();
        let data = tiered.folder.path().join("restored");
        let ran = offline(&tiered).run(&format!("{} --accept-loss", restore_command(&tiered, &data)));
        assert!(ran.success && ran.stderr.contains("1..4 are left out"), "{}", ran.stderr);
        let restored = start_restored(&tiered, data);
        assert_eq!(restored.ok("consume t -e --isolation read_committed --format %v"), expected);
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_clone_reads_despite_a_corrupt_manifest() {
    let mut tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 20, 10);
    tiered.ok("tier flush");
    let manifest = tiered.prefix("t").join("manifest");
    tiered.stop(0, StopMode::Stopped);
    fs::write(manifest, "corrupt").unwrap();
    let before = files(&tiered.bucket);
    assert_eq!(start_clone(&tiered, "clone").read("t").records().len(), 20);
    assert!(files(&tiered.bucket) == before);
}

#[test]
#[ignore = ".ci/run long"]
fn objects_without_a_manifest_stay_until_a_reset() {
    let (mut tiered, object) = with_topic("compact");
    fall_behind(&mut tiered, &[]);
    fs::remove_file(object.with_file_name("manifest")).unwrap();
    tiered.start_all();
    fails(&tiered, "tier flush", 1, "the manifest is missing");
    assert_eq!(start_clone(&tiered, "clone").read("t").listing(), "0:1 1:2");
}

#[test]
#[ignore = ".ci/run long"]
fn damage_of_a_partition_that_is_not_behind_does_not_fail_a_recovery() {
    let (mut tiered, _) = with_topic("compact");
    tiered.ok("topic create other -p 1");
    tiered.write("other", "a=1");
    let other = tiered.prefix("other");
    let recover = fall_behind(&mut tiered, &[]);
    for object in entries(&other).iter() {
        fs::write(object, "corrupt").unwrap();
    }
    offline(&tiered).ok(&recover);
    tiered.start_all();
    assert_eq!(["t", "other"].map(|it| tiered.read(it).listing()), ["0:1 1:2", "0:1"]);
}

#[test]
#[ignore = ".ci/run long"]
fn recover_keeps_a_survivor_with_records_that_a_rebuilt_manifest_lacks() {
    let (mut tiered, object) = with_topic("compact");
    let recover = fall_behind(&mut tiered, &[]);
    fs::remove_file(object.with_file_name("manifest")).unwrap();
    fs::remove_file(object).unwrap();
    fails(&offline(&tiered), &recover, 1, "no objects are found for the offsets 0..1");
    tiered.start_all();
    assert_eq!(tiered.read("t").listing(), "0:1");
}

#[test]
#[ignore = ".ci/run long"]
fn a_clone_without_a_manifest_waits_for_a_missing_object() {
    let (mut tiered, object) = with_topic("delete");
    tiered.write("t", "b=2");
    upload(&tiered, 2);
    tiered.stop(0, StopMode::Stopped);
    let data = tiered.folder.path().join("clone");
    offline(&tiered).ok(&restore_command(&tiered, &data));
    let aside = tiered.folder.path().join("aside");
    fs::remove_file(object.with_file_name("manifest")).unwrap();
    fs::rename(&object, &aside).unwrap();
    let clone = start_restored(&tiered, data);
    wait_for_state(&clone, "t", "conflict");
    fs::rename(aside, object).unwrap();
    wait_for_state(&clone, "t", "read-only");
    assert_eq!(clone.read("t").listing(), "0:1 1:2");
}
