//! Uploaded records that `doctor --repair` has replaced by empty batches stay in the bucket.

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt, symlink},
    path::Path,
    process::Command,
};

use super::{
    harness::{Tiered, numbered},
    operator::{
        MANUAL_UPLOADS, fails, offline, restore_command, start_clone, start_restored, wait_for_state,
    },
    repair::{EAGER_CLEANER, create_two_segments, lose_segment, repair_without_checkpoint, write_large},
    restore::TAKE_OVER,
};
use crate::support::{cluster::StopMode, toolchain::run_checked, wait::eventually};

/// A segment has room for one batch of such values.
const VALUE_BYTES: usize = 60_000;

/// Uploads 30 records, as three segments and three objects.
fn create(tiered: &Tiered, topic: &str) {
    tiered.ok(&format!("topic create {topic} -p 1 -r 1 -c retention.ms=-1 -c segment.bytes=1048576"));
    for first in [0, 10, 20] {
        tiered.append(topic, first..first + 10, VALUE_BYTES);
        tiered.ok(&format!("tier flush {topic}"));
    }
}

pub(super) fn repair_and_start(tiered: &mut Tiered, at: usize) {
    offline(tiered).ok(&format!("doctor --data-dir {} --repair --yes", tiered.data(at).display()));
    tiered.start_all();
}

fn release(tiered: &Tiered, topic: &str, end: i64) {
    tiered.ok(&format!("tier flush {topic}"));
    tiered.ok(&format!("topic config set {topic} local.retention.ms=100"));
    tiered.wait_until_released(topic, end);
}

#[test]
#[ignore = ".ci/run long"]
fn a_release_brings_back_a_lost_middle_segment() {
    let mut tiered = Tiered::three_nodes(&[MANUAL_UPLOADS]);
    create(&tiered, "t");
    let at = tiered.leader_at("t");
    for at in 0..3 {
        tiered.stop(at, StopMode::Stopped);
    }
    lose_segment(&tiered, at, "t", 10);
    repair_and_start(&mut tiered, at);
    assert_eq!(tiered.read("t").records().len(), 20);
    release(&tiered, "t", 30);
    tiered.assert_log("t", 0..30);
}

#[test]
#[ignore = ".ci/run long"]
fn a_release_brings_back_the_uploaded_part_of_a_lost_end() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    create(&tiered, "t");
    tiered.append("t", 30..40, VALUE_BYTES);
    tiered.stop_without_flush(0);
    for base in [20, 30] {
        lose_segment(&tiered, 0, "t", base);
    }
    repair_and_start(&mut tiered, 0);
    tiered.append("t", 40..50, 10);
    release(&tiered, "t", 50);
    let offsets = Vec::from_iter(tiered.read("t").records().iter().map(|it| it.0));
    assert_eq!(offsets, Vec::from_iter((0..30).chain(40..50)));
}

#[test]
#[ignore = ".ci/run long"]
fn only_the_objects_after_a_corrupt_batch_are_merged() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    create(&tiered, "t");
    tiered.stop(0, StopMode::Stopped);
    let segment = tiered.data(0).join(format!("t-0/{:020}.log", 10));
    File::options().write(true).open(segment).unwrap().write_all_at(b"corrupt", 1000).unwrap();
    repair_and_start(&mut tiered, 0);
    for offset in 30..100 {
        tiered.append("t", offset..offset + 1, 10);
        tiered.ok("tier flush t");
    }
    assert!(tiered.objects("t").len() < 20, "the small objects are not merged");
    release(&tiered, "t", 100);
    tiered.assert_log("t", 0..100);
}

#[test]
#[ignore = ".ci/run long"]
fn a_lost_trim_does_not_replace_the_object_of_a_lost_segment() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    create(&tiered, "t");
    tiered.ok("topic trim t --before 5 --yes");
    tiered.ok("tier flush t");
    tiered.stop(0, StopMode::Stopped);
    lose_segment(&tiered, 0, "t", 10);
    repair_without_checkpoint(&tiered);
    tiered.start_all();
    release(&tiered, "t", 30);
    tiered.assert_log("t", 5..30);
}

#[test]
#[ignore = ".ci/run long"]
fn failed_requests_do_not_replace_the_objects_of_lost_segments() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    create(&tiered, "t");
    tiered.stop(0, StopMode::Stopped);
    for base in [10, 20] {
        lose_segment(&tiered, 0, "t", base);
    }
    repair_and_start(&mut tiered, 0);
    tiered.append("t", 30..40, 10);
    tiered.ok("tier flush t");
    let objects = Vec::from_iter(tiered.objects("t").into_iter().map(|it| (fs::read(&it).unwrap(), it)));
    for (_, path) in &objects {
        // A link to itself cannot be opened.
        fs::remove_file(path).unwrap();
        symlink(path, path).unwrap();
    }
    let verified = tiered.run("tier verify t");
    for offsets in ["offsets 10..20", "offsets 20..30"] {
        assert!(verified.stderr.contains(offsets), "{}{}", verified.stdout, verified.stderr);
    }
    for (bytes, path) in objects.iter().filter(|it| it.1.is_symlink()) {
        let copy = tiered.folder.path().join("object");
        fs::write(&copy, bytes).unwrap();
        fs::rename(copy, path).unwrap();
    }
    release(&tiered, "t", 40);
    tiered.assert_log("t", 0..40);
}

#[test]
#[ignore = ".ci/run long"]
fn a_bad_object_is_rebuilt_from_its_intact_blocks_and_the_log() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    tiered.ok("topic create t -p 1 -c retention.ms=-1 -c segment.bytes=1048576");
    for first in [0, 10, 20] {
        tiered.append("t", first..first + 10, VALUE_BYTES);
    }
    tiered.ok("tier flush t");
    let object = File::options().write(true).open(&tiered.objects("t")[0]).unwrap();
    tiered.stop(0, StopMode::Stopped);
    object.write_all_at(b"corrupt", object.metadata().unwrap().len() - 100).unwrap();
    lose_segment(&tiered, 0, "t", 10);
    repair_and_start(&mut tiered, 0);
    release(&tiered, "t", 30);
    tiered.assert_log("t", 0..30);
}

#[test]
#[ignore = ".ci/run long"]
fn records_that_are_lost_twice_do_not_block_releases() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    create(&tiered, "t");
    let earlier = tiered.objects("t");
    tiered.append("t", 30..40, VALUE_BYTES);
    tiered.ok("tier flush t");
    let lost = tiered.objects("t").into_iter().find(|it| !earlier.contains(it)).unwrap();
    tiered.append("t", 40..50, VALUE_BYTES);
    tiered.ok("tier flush t");
    tiered.stop(0, StopMode::Stopped);
    File::options().write(true).open(&lost).unwrap().write_all_at(b"index", 90).unwrap();
    for base in [20, 30, 40] {
        lose_segment(&tiered, 0, "t", base);
    }
    repair_and_start(&mut tiered, 0);
    assert!(tiered.run("tier verify t").stderr.contains("offsets 30..40"));
    fs::remove_file(lost).expect("an object with intact blocks stays until the operator removes it");
    tiered.append("t", 50..60, 10);
    release(&tiered, "t", 60);
    let offsets = Vec::from_iter(tiered.read("t").records().iter().map(|it| it.0));
    assert_eq!(offsets, Vec::from_iter((0..30).chain(40..60)));
    tiered.node(0).wait_for_log("the offsets 30..40 are lost");
}

#[test]
#[ignore = ".ci/run long"]
fn a_topic_with_a_key_index_keeps_the_backup_of_its_lost_start() {
    for has_checkpoint in [true, false] {
        let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
        tiered.ok("topic create t -p 1 -c key.index.enable=true -c segment.bytes=1048576");
        tiered.write("t", "trimmed=1");
        for key in ["a", "b"] {
            write_large(&tiered, "t", key);
        }
        tiered.ok("topic trim t --before 1 --yes");
        tiered.ok("tier flush");
        if has_checkpoint {
            // The gap gets a later leader epoch than the uploaded records.
            tiered.restart();
            tiered.ok("tier flush");
        }
        tiered.stop(0, StopMode::Stopped);
        lose_segment(&tiered, 0, "t", 0);
        if has_checkpoint {
            lose_segment(&tiered, 0, "t", 2);
        } else {
            repair_without_checkpoint(&tiered);
        }
        repair_and_start(&mut tiered, 0);
        assert_eq!(tiered.write("t", "c=1"), 3);
        tiered.ok("tier flush");
        assert_eq!(tiered.offset("t", -2), 1);
        let records = start_clone(&tiered, "clone").read("t").records();
        assert_eq!(Vec::from_iter(records.iter().map(|it| it.0)), [1, 2, 3]);
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_take_over_continues_the_uploads_of_a_log_that_ends_in_a_gap() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    tiered.ok("topic create t -p 1 -c key.index.enable=true -c segment.bytes=1048576");
    write_large(&tiered, "t", "a");
    tiered.restart();
    write_large(&tiered, "t", "b");
    tiered.ok("tier flush");
    write_large(&tiered, "t", "c");
    tiered.stop_without_flush(0);
    for base in [1, 2] {
        lose_segment(&tiered, 0, "t", base);
    }
    repair_and_start(&mut tiered, 0);
    tiered.ok("tier flush");
    tiered.stop(0, StopMode::Stopped);

    let data = tiered.folder.path().join("restored");
    offline(&tiered).ok(&format!("{} {TAKE_OVER}", restore_command(&tiered, &data)));
    let restored = start_restored(&tiered, data);
    restored.write("t", "d=1");
    restored.ok("tier flush");
    assert_eq!(Vec::from_iter(restored.read("t").records().iter().map(|it| it.0)), [0, 1, 3]);
}

#[test]
#[ignore = ".ci/run long"]
fn a_corrupt_block_keeps_its_intact_batches_that_the_log_has_lost() {
    // The batches have ten records each. The log loses those from 10 to 40.
    for (corrupt, lost) in [(4, 0..0), (2, 20..30)] {
        let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
        tiered.ok("topic create t -p 1 -c retention.ms=-1");
        tiered.append("t", 0..50, 100);
        tiered.ok("tier flush t");
        let object = tiered.objects("t").remove(0);
        tiered.stop(0, StopMode::Stopped);
        let size = numbered(0..10, 100).size() as u64;
        let corrupt_at = |path: &Path, at| {
            File::options().write(true).open(path).unwrap().write_all_at(b"corrupt", at).unwrap()
        };
        corrupt_at(&object, object.metadata().unwrap().len() - (5 - corrupt) * size + 100);
        for batch in 1..4 {
            corrupt_at(&tiered.segments(0, "t")[0], batch * size + 100);
        }
        repair_and_start(&mut tiered, 0);
        assert!(tiered.run("tier verify t --records").stderr.contains("uploaded again"));
        release(&tiered, "t", 50);
        let offsets = Vec::from_iter(tiered.read("t").records().iter().map(|it| it.0));
        assert_eq!(offsets, Vec::from_iter((0..50).filter(|it| !lost.contains(it))));
        if !lost.is_empty() {
            tiered.node(0).wait_for_log("the offsets 20..30 are lost");
        }
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_lost_end_does_not_hide_a_conflict_before_it() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    let append = |tiered: &Tiered| {
        for offsets in [30..40, 40..50] {
            tiered.append("t", offsets, VALUE_BYTES);
        }
    };
    let backup = tiered.folder.path().join("backup");
    create(&tiered, "t");
    tiered.stop(0, StopMode::Stopped);
    run_checked(Command::new("cp").arg("-R").args([&tiered.data(0), &backup]), "");
    tiered.start_all();
    append(&tiered);
    tiered.ok("tier flush t");
    tiered.stop(0, StopMode::Stopped);
    fs::remove_dir_all(tiered.data(0)).unwrap();
    fs::rename(backup, tiered.data(0)).unwrap();
    tiered.start_all();
    wait_for_state(&tiered, "t", "conflict");
    tiered.restart();
    append(&tiered);
    tiered.stop(0, StopMode::Stopped);
    lose_segment(&tiered, 0, "t", 40);
    repair_and_start(&mut tiered, 0);
    fails(&tiered, "tier flush t", 1, "different records");
}

/// Follows the manual for a topic from `create_two_segments` that has lost its second segment.
fn resolve_conflict(tiered: &Tiered) {
    fails(tiered, "tier flush t", 1, "a repair has lost the offsets 3..");
    wait_for_state(tiered, "t", "conflict");
    assert!(start_clone(tiered, "before").read("t").records().iter().any(|it| it.0 == 3));
    tiered.ok("tier reset t --yes");
    let last = tiered.write("t", "last=1");
    tiered.ok("tier flush t");
    let records = start_clone(tiered, "after").read("t").records();
    assert!(records.contains(&(last, "1".to_owned())) && records.iter().all(|it| it.0 != 3));
}

#[test]
#[ignore = ".ci/run long"]
fn a_compaction_on_another_node_does_not_replace_the_object_of_a_lost_segment() {
    let mut tiered = Tiered::three_nodes(&EAGER_CLEANER);
    create_two_segments(&tiered, "t", "compact");
    write_large(&tiered, "t", "a");
    tiered.ok("tier flush");
    let at = tiered.leader_at("t");
    for at in 0..3 {
        tiered.stop(at, StopMode::Stopped);
    }
    lose_segment(&tiered, at, "t", 3);
    repair_and_start(&mut tiered, at);
    let other = (at + 1) % 3;
    tiered.ok(&format!("cluster reassign t 0:{}", other + 1));
    eventually("the partition has moved", || tiered.leader_at("t") == other);
    tiered.ok("topic config set t min.compaction.lag.ms=0 segment.ms=500");
    eventually("the batch before the loss is emptied", || {
        tiered.write("t", "roll=1");
        tiered.read("t").records().iter().all(|it| it.0 != 2)
    });
    tiered.ok("topic config set t cleanup.policy=delete");
    wait_for_state(&tiered, "t", "conflict");
    tiered.restart();
    resolve_conflict(&tiered);
}

#[test]
#[ignore = ".ci/run long"]
fn the_lost_end_of_a_compacted_topic_is_a_conflict_only_if_it_was_uploaded() {
    let mut tiered = Tiered::one_node(&EAGER_CLEANER);
    let topics = ["t", "local"];
    for topic in topics {
        create_two_segments(&tiered, topic, "compact");
    }
    for topic in topics {
        write_large(&tiered, topic, "c");
    }
    tiered.stop_without_flush(0);
    for topic in topics {
        lose_segment(&tiered, 0, topic, 4);
    }
    lose_segment(&tiered, 0, "t", 3);
    repair_and_start(&mut tiered, 0);
    tiered.ok("tier flush local");
    resolve_conflict(&tiered);
}
