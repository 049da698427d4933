//! A missing object fails a restore before it changes anything, and becomes a gap once that loss is accepted.

use std::{fs, path::PathBuf};

use super::{
    checkpoints::restore_notes,
    harness::{RELEASING, Tiered},
    operator::{MANUAL_UPLOADS, fails, files, row, start_restored},
    restore::TAKE_OVER,
};
use crate::{
    mirrors::site::Node,
    support::{cluster::StopMode, wait::eventually},
};

/// Uploads and releases `t` up to `end`, and returns the new object.
fn release(tiered: &Tiered, end: i64) -> PathBuf {
    let earlier = tiered.objects("t");
    tiered.ok("tier flush t");
    tiered.wait_until_released("t", end);
    tiered.objects("t").into_iter().find(|path| !earlier.contains(path)).expect("a new object")
}

/// A node whose topic `t` has released the values 1 to 4, and their objects.
fn with_four_objects() -> (Tiered, Vec<PathBuf>) {
    let tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    tiered.ok(&format!("topic create t -p 1 {RELEASING}"));
    let mut objects = Vec::new();
    for value in 1..=4 {
        tiered.write("t", &format!("key={value}"));
        objects.push(release(&tiered, value));
    }
    tiered.ok("tier flush");
    (tiered, objects)
}

#[track_caller]
fn restore_with_loss(tiered: &Tiered, directory: &str, flags: &str) -> Node {
    let (has_succeeded, notes) = restore_notes(tiered, directory, &format!("--accept-loss {flags}"));
    assert!(has_succeeded && notes.contains("are missing"), "{notes}");
    start_restored(tiered, tiered.folder.path().join(directory))
}

#[test]
#[ignore = ".ci/run long"]
fn a_restore_finds_missing_objects_and_leaves_gaps_only_if_allowed() {
    let (mut tiered, objects) = with_four_objects();
    tiered.stop(0, StopMode::Killed);
    for lost in [1, 3] {
        fs::remove_file(&objects[lost]).expect("removing an object");
    }

    let before = files(&tiered.bucket);
    for flags in ["", "--dry-run", TAKE_OVER] {
        let (has_succeeded, notes) = restore_notes(&tiered, "unused", flags);
        assert!(
            !has_succeeded && notes.contains("t-0: the objects of the offsets 1..2, 3..4 are missing"),
            "{notes}"
        );
    }
    assert_eq!(restore_with_loss(&tiered, "clone", "").read("t").listing(), "0:1 2:3");
    assert!(files(&tiered.bucket) == before);

    let restored = restore_with_loss(&tiered, "restored", TAKE_OVER);
    assert_eq!(restored.write("t", "key=5"), 4);
    assert_eq!(restored.read("t").listing(), "0:1 2:3 4:5");
    restored.ok("tier flush");
    restored.ok("tier verify --records");
    assert!(restore_notes(&tiered, "unused", "--dry-run").0);
}

#[test]
#[ignore = ".ci/run long"]
fn each_reset_turns_one_run_of_lost_objects_into_a_gap() {
    let (tiered, objects) = with_four_objects();
    for lost in [1, 3] {
        fs::remove_file(&objects[lost]).expect("removing an object");
    }
    fails(&tiered, "tier verify t", 6, "offsets 1..2");

    let preview = row(&tiered, "tier reset t --dry-run", "t");
    assert!(
        preview["lost_offsets"] == 1 && preview["reason"].to_string().contains("repeat the reset for 3..4"),
        "{preview}"
    );
    tiered.ok("topic config set t deletion.protection=true");
    assert!(!tiered.run("tier reset t --yes").success);
    tiered.ok("topic config set t deletion.protection=false");
    fails(&tiered, "tier verify t", 6, "offsets 1..2");

    tiered.ok("tier reset t --yes");
    fails(&tiered, "tier verify t", 6, "offsets 3..4");
    tiered.ok("tier reset t --yes");
    tiered.ok("tier verify --records t");
    tiered.write("t", "key=5");
    assert_eq!(tiered.read("t").listing(), "0:1 2:3 4:5");
}

#[test]
#[ignore = ".ci/run long"]
fn a_reset_that_rebuilds_the_manifest_keeps_the_records_before_a_hole() {
    let (tiered, objects) = with_four_objects();
    fs::remove_file(objects[2].with_file_name("manifest")).expect("removing the manifest");
    fs::remove_file(&objects[2]).expect("removing an object");

    assert_eq!(row(&tiered, "tier reset t --yes", "t")["lost_offsets"], 1);
    tiered.ok("tier verify --records t");
    assert_eq!(tiered.read("t").listing(), "0:1 1:2 3:4");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_gap_ends_the_aborted_transaction_whose_marker_it_replaces() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    tiered.ok("topic create t -p 1 -c retention.ms=-1");
    let [mut first, mut second] = ["first", "second"].map(|id| tiered.producer(id));
    assert_eq!(tiered.write_in(&mut first, "t", "aborted"), 0);
    // This open transaction ends the object before the other's marker.
    assert_eq!(tiered.write_in(&mut second, "t", "lost"), 0);
    tiered.end(&first, false);

    let upload = |end: i64| {
        let earlier = tiered.objects("t");
        eventually("the records are uploaded", || {
            tiered.run("tier flush t");
            row(&tiered, "tier status", "t")["uploaded_end"] == end
        });
        tiered.objects("t").into_iter().find(|path| !earlier.contains(path)).expect("a new object")
    };
    upload(1);
    tiered.end(&second, true);
    let with_markers = upload(4);
    assert_eq!(tiered.write_in(&mut first, "t", "committed"), 0);
    tiered.end(&first, true);
    upload(6);
    tiered.ok("tier flush");

    tiered.stop(0, StopMode::Killed);
    fs::remove_file(with_markers).expect("removing an object");
    let restored = restore_with_loss(&tiered, "restored", TAKE_OVER);
    assert_eq!(restored.ok("consume t -e --isolation read_committed --format %v"), "committed");
}
