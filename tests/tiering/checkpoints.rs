//! The checkpoint of the offsets: a restored group may repeat work, but skips none.

use serde_json::{Value, json};

use super::{
    harness::{Tiered, entries},
    operator::{MANUAL_UPLOADS, offline, restore_command, start_clone, start_restored},
    restore::TAKE_OVER,
};
use crate::{
    mirrors::site::{Node, Site},
    support::{
        broker::{LAST_RELEASE, earlier, program},
        cluster::StopMode,
        http::ok,
        toolchain::run_checked,
        wait::eventually,
    },
};

fn status(site: &Site) -> Value {
    ok(&site.urls[0], "GET /v1/tier", json!(null))
}

fn next_of_queue(site: &Site, queue: &str) -> String {
    site.ok(&format!("consume in --share-group {queue} -n 1 --ack --format %o"))
}

/// What a restore with these flags prints besides its table, and whether it has succeeded.
pub(super) fn restore_notes(tiered: &Tiered, directory: &str, flags: &str) -> (bool, String) {
    let line = format!("{} {flags}", restore_command(tiered, &tiered.folder.path().join(directory)));
    let ran = offline(tiered).run(line.trim_end());
    (ran.code == Some(0), ran.stderr)
}

pub(super) fn take_over(tiered: &Tiered, directory: &str) -> Node {
    let (has_succeeded, notes) = restore_notes(tiered, directory, TAKE_OVER);
    assert!(has_succeeded, "{notes}");
    start_restored(tiered, tiered.folder.path().join(directory))
}

fn snapshots(tiered: &Tiered) -> Vec<std::path::PathBuf> {
    let mut objects = entries(
        &entries(&tiered.bucket).into_iter().find(|path| path.join("cluster").exists()).expect("an archive"),
    );
    objects
        .retain(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("offsets-")));
    objects
}

#[test]
fn groups_and_queues_repeat_the_work_whose_results_were_not_uploaded() {
    let tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    tiered.ok("topic create in out -p 1");
    tiered.ok("topic create scratch -p 1 -c remote.storage.enable=false");
    tiered.write("scratch", "never uploaded");
    tiered.write("in", "a b c d e");
    tiered.write("out", "A B");
    for group in ["job", "sought"] {
        tiered.commit(group, "in", 2);
    }
    for queue in ["queue", "late-queue"] {
        tiered.ok(&format!("group config {queue} share.auto.offset.reset=earliest"));
    }
    tiered.ok("consume in --share-group queue -n 2 --ack");
    tiered.ok("tier flush");

    // The bucket gets the later commits, but not their results.
    tiered.write("out", "C D");
    tiered.commit("job", "in", 4);
    tiered.commit("late", "in", 4);
    tiered.commit("sought", "in", 1);
    tiered.ok("consume in --share-group queue -n 2 --ack");
    tiered.ok("consume in --share-group late-queue -n 2 --ack");
    tiered.ok("tier flush in");

    let (_, notes) = restore_notes(&tiered, "described", "");
    for expected in [
        "offsets of groups and queues are as of 20",
        "uploads of 1 topic: scratch",
        "2 groups: late, late-queue",
    ] {
        assert!(notes.contains(expected), "{notes}");
    }
    let clone = start_clone(&tiered, "clone");
    assert_eq!(clone.read("out").end, 2);
    assert_eq!(["job", "late", "sought"].map(|group| clone.committed(group, "in").0), [2, 0, 1]);
    assert_eq!([next_of_queue(&clone, "queue"), next_of_queue(&clone, "late-queue")], ["2", "0"]);
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_first_commit_of_a_group_is_uploaded_at_once() {
    let tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    tiered.ok("topic create in -p 1");
    tiered.write("in", "a");
    tiered.commit("old", "in", 1);
    tiered.ok("tier flush");

    tiered.commit("new", "in", 1);
    let mut attempts = 0..;
    eventually("a restore knows the group", || {
        let directory = format!("clone-{}", attempts.next().expect("a number"));
        restore_notes(&tiered, &directory, "").1.contains("1 group: new")
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_partition_without_a_commit_is_read_from_its_start_if_it_has_later_records() {
    let tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    tiered.ok("topic create in -p 3");
    tiered.write("in", "a");
    tiered.commit("job", "in", 1);
    tiered.ok("tier flush");
    tiered.ok("produce in --partition 1 late");
    tiered.ok("tier flush in");

    let clone = start_clone(&tiered, "clone");
    let described: Value = serde_json::from_str(&clone.ok("group describe job -O json")).expect("JSON");
    let rows = described["data"].as_array().expect("rows");
    let offsets: Vec<_> = rows.iter().map(|row| json!([row["partition"], row["committed"]])).collect();
    assert_eq!(offsets, [json!([0, 1]), json!([1, 0]), json!([2, null])], "{described}");
}

#[test]
#[ignore = ".ci/run long"]
fn a_restored_cluster_is_restored_again_with_the_same_offsets() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    tiered.ok("topic create in -p 1");
    tiered.write("in", "a b c d");
    tiered.commit("job", "in", 1);
    tiered.ok("tier flush");
    tiered.commit("job", "in", 3);
    tiered.ok("tier flush in");
    tiered.stop(0, StopMode::Killed);

    let mut first = take_over(&tiered, "first");
    assert_eq!(first.committed("job", "in").0, 1);
    first.commit("job", "in", 2);
    first.ok("tier flush in");
    first.broker.kill();

    let second = take_over(&tiered, "second");
    assert_eq!(second.committed("job", "in").0, 1);
    second.commit("job", "in", 4);
    second.ok("tier flush");
    assert_eq!(snapshots(&tiered).len(), 1);
    assert_eq!(start_clone(&tiered, "third").committed("job", "in").0, 4);
}

#[test]
#[ignore = ".ci/run long"]
fn a_failing_partition_holds_the_checkpoint_back_until_it_is_no_longer_uploaded() {
    let tiered = Tiered::three_nodes(&[]);
    tiered.ok("topic create in out -p 1");
    tiered.write("in", "a b c");
    tiered.write("out", "A");
    tiered.commit("job", "in", 1);
    tiered.ok("tier flush");

    // A file in the place of its directory fails each upload.
    let prefix = tiered.prefix("out");
    std::fs::rename(&prefix, prefix.with_extension("away")).expect("moving the directory");
    std::fs::write(&prefix, "").expect("writing a file");
    tiered.write("out", "B");
    tiered.commit("job", "in", 2);
    eventually("the status names the partition", || {
        status(&tiered)["checkpoint_problem"].as_str().is_some_and(|problem| problem.contains("out-0"))
    });
    let held_ms = status(&tiered)["checkpoint_ms"].as_i64().expect("a checkpoint");

    tiered.ok("topic config set out remote.log.copy.disable=true");
    eventually("the checkpoint is renewed", || {
        let status = status(&tiered);
        status["checkpoint_problem"].is_null() && status["checkpoint_ms"].as_i64() > Some(held_ms)
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_lost_snapshot_is_a_loss_until_the_next_checkpoint() {
    let tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    tiered.ok("topic create in -p 1");
    tiered.write("in", "a");
    tiered.commit("job", "in", 1);
    tiered.ok("tier flush");
    let before = snapshots(&tiered);
    tiered.ok("tier flush");
    assert_eq!(snapshots(&tiered), before, "an unchanged partition is not uploaded again");

    std::fs::remove_file(&before[0]).expect("removing the snapshot");
    let (has_succeeded, notes) = restore_notes(&tiered, "unused", "--dry-run");
    assert!(!has_succeeded && notes.contains("--accept-loss"), "{notes}");
    let (has_succeeded, notes) = restore_notes(&tiered, "unused", "--dry-run --accept-loss");
    assert!(has_succeeded && notes.contains("has no checkpoint"), "{notes}");

    tiered.ok("tier flush");
    assert_eq!(start_clone(&tiered, "clone").committed("job", "in").0, 1);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_schema_is_in_the_bucket_when_its_registration_returns() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    tiered.ok("tier flush");
    run_checked(&mut tiered.command("schema register orders -"), r#""string""#);
    run_checked(&mut tiered.command("schema register payments -"), r#""long""#);
    let registered = tiered.ok("schema list");
    tiered.stop(0, StopMode::Killed);

    assert_eq!(start_clone(&tiered, "clone").ok("schema list"), registered);
}

#[test]
#[ignore = ".ci/run system"]
fn checkpoints_continue_through_an_upgrade() {
    let mut tiered = Tiered::before_upgrade(earlier(LAST_RELEASE));
    tiered.ok("cluster health --wait");
    tiered.restart();
    tiered.ok("cluster health --wait");
    tiered.ok("topic create in -p 1");
    tiered.write("in", "a b c");

    tiered.cluster.program = program();
    for at in 0..3 {
        tiered.stop(at, StopMode::Stopped);
        tiered.start_all();
        tiered.ok("cluster health --wait");
        let offset = at as i64 + 1;
        tiered.commit("job", "in", offset);
        tiered.ok("tier flush");

        let directory = format!("clone-{at}");
        let (has_succeeded, notes) = restore_notes(&tiered, &directory, "");
        assert!(has_succeeded && !notes.contains("has no checkpoint"), "node {at}: {notes}");
        let clone = start_restored(&tiered, tiered.folder.path().join(directory));
        assert_eq!(clone.committed("job", "in").0, offset);
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_restore_accepts_the_environment_of_a_secured_node() {
    let tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 10, 1);
    tiered.ok("tier flush");

    let mut restore = std::process::Command::new(program());
    restore
        .args(["restore", "--dry-run", "--from", &tiered.url(), "--data-dir"])
        .arg(tiered.folder.path().join("new"));
    run_checked(restore.env("ALLUVIUM_ADMIN_PASSWORD", "long enough password"), "");
}
