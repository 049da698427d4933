//! Moving the bucket, removing it, and starting a second archive in it.

use std::{fs, path::Path};

use super::{
    checkpoints::restore_notes,
    clients::wait_for_health,
    harness::{self, Tiered, entries},
    operator::{fails, files},
};
use crate::support::{broker::Broker, cluster::StopMode, wait::eventually};

/// Copies like a tool that deletes nothing.
fn copy_bucket(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in entries(from) {
        let target = to.join(entry.file_name().expect("a name"));
        if entry.is_dir() {
            copy_bucket(&entry, &target);
        } else if let Ok(bytes) = fs::read(&entry) {
            fs::write(target, bytes).expect("a copy");
        }
    }
}

fn restart(tiered: &mut Tiered, at: usize) {
    tiered.stop(at, StopMode::Stopped);
    tiered.start_all();
    tiered.ok("cluster health --wait");
}

#[test]
#[ignore = ".ci/run long"]
fn a_rolling_restart_moves_the_bucket_once_the_copy_is_complete() {
    let mut tiered = Tiered::three_nodes(&[]);
    let old = tiered.bucket.clone();
    let new = tiered.folder.path().join("new");
    tiered.create_released("t", 10, 1);
    copy_bucket(&old, &new);
    tiered.append("t", 10..20, 1);
    tiered.wait_until_released("t", 20);

    tiered.ok("tier pause");
    tiered.append("t", 20..30, 1);
    fails(&tiered, "tier status", 6, "paused");
    tiered.arguments = harness::arguments(&new, &[]);
    restart(&mut tiered, 0);
    fails(&tiered, "tier resume", 2, "do not share one bucket");
    restart(&mut tiered, 1);
    restart(&mut tiered, 2);
    let left = files(&old);

    // First the manifest is stale, and then an object is missing.
    fails(&tiered, "tier resume", 6, "released offsets");
    copy_bucket(&old, &new);
    tiered.bucket = new.clone();
    for object in tiered.objects("t") {
        fs::remove_file(object).unwrap();
    }
    fails(&tiered, "tier resume", 6, "stay paused");
    fails(&tiered, "tier flush", 1, "paused");

    copy_bucket(&old, &new);
    tiered.ok("tier resume");
    tiered.wait_until_released("t", 30);
    tiered.assert_log("t", 0..30);
    wait_for_health(&tiered, true);

    // A node that gets the former bucket by mistake uses the cluster's.
    tiered.arguments = harness::arguments(&old, &[]);
    tiered.stop(0, StopMode::Stopped);
    tiered.start_all();
    eventually("health names it", || {
        tiered.run("cluster health").stderr.contains("states remote.log.storage.url")
    });
    tiered.append("t", 30..40, 1);
    tiered.wait_until_released("t", 40);
    assert!(files(&old) == left);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_paused_cluster_is_not_taken_for_lost() {
    let tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 10, 1);
    tiered.ok("tier flush");
    let refusal = || restore_notes(&tiered, "successor", "--take-over --yes").1;

    tiered.ok("tier pause");
    assert!(refusal().contains("it paused its uploads"), "{}", refusal());
    tiered.ok("tier resume");
    assert!(refusal().contains("it wrote to the bucket"), "{}", refusal());
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_needless_resumption_that_fails_pauses_nothing() {
    let mut tiered = Tiered::three_nodes(&[]);
    tiered.create_released("t", 10, 1);
    tiered.stop(2, StopMode::Killed);
    assert!(!tiered.run("tier resume").success);

    tiered.start_all();
    tiered.append("t", 10..20, 1);
    tiered.wait_until_uploaded("t", 20);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_forced_resumption_accepts_a_lost_object() {
    let tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 10, 1);
    tiered.ok("tier pause");
    fs::remove_file(&tiered.objects("t")[0]).unwrap();

    fails(&tiered, "tier resume", 6, "stay paused");
    fails(&tiered, "tier resume --force", 6, "uploads continue");
    tiered.create_released("u", 10, 1);
}

#[test]
#[ignore = ".ci/run long"]
fn a_bucket_without_released_records_is_removed_and_a_new_archive_begins_later() {
    let mut tiered = Tiered::three_nodes(&[]);
    tiered.create_released("t", 10, 1);
    tiered.ok("tier pause");
    tiered.append("t", 10..20, 1);
    fails(&tiered, "tier remove --yes", 5, "t-0 has records that are only in the bucket");
    tiered.ok("topic trim t --before 10 --yes");
    fails(&tiered, "tier remove --yes", 2, "still has remote.log.storage.url");

    let with_url = tiered.arguments.clone();
    tiered.arguments.retain(|argument| !argument.contains("remote.log.storage.url"));
    for at in 0..3 {
        restart(&mut tiered, at);
    }
    tiered.ok("tier remove --dry-run");
    fails(&tiered, "tier remove", 2, "--yes");
    tiered.ok("tier remove --yes");
    fails(&tiered, "tier status", 2, "no bucket");
    tiered.restart();
    tiered.ok("cluster health --wait");
    tiered.assert_log("t", 10..20);

    tiered.arguments = with_url;
    tiered.restart();
    tiered.wait_until_released("t", 20);
    tiered.assert_log("t", 10..20);
    assert_eq!(entries(&tiered.bucket).iter().filter(|archive| archive.join("archive").exists()).count(), 2);
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_empty_node_warns_of_the_archive_that_its_bucket_has() {
    let tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 10, 1);
    tiered.ok("tier flush");
    assert!(!tiered.node(0).log().contains("alluvium restore"));

    let empty = Broker::ephemeral_with(&[&format!("--set=remote.log.storage.url={}", tiered.url())]);
    empty.wait_for_log("alluvium restore");
}
