//! `topic undelete` and `--purge` on one node. Unless a test says otherwise, only a deletion uploads.

use serde_json::{Value, json};

use super::{
    harness::{EARLIEST, Tiered, entries},
    operator::{MANUAL_UPLOADS, fails, start_clone},
};
use crate::support::{
    http::{each, ok},
    wait::eventually,
};

pub(super) fn wait_for_archive(tiered: &Tiered) {
    eventually("the archive exists", || tiered.run("tier flush").success);
}

fn start() -> Tiered {
    let tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    wait_for_archive(&tiered);
    tiered
}

fn create(tiered: &Tiered, topic: &str, records: i64) {
    tiered.ok(&format!("topic create {topic} -p 2 -c retention.ms=-1"));
    tiered.append(topic, 0..records, 1);
}

fn deleted(tiered: &Tiered, field: &str) -> Value {
    each(&tiered.json("topic list --deleted")["data"], field)
}

/// What the broker's preview says about undoing a change.
fn prospect(tiered: &Tiered, change: Value) -> Value {
    ok(&tiered.urls[0], "POST /v1/preview", json!({"changes": [change]}))["undo"].clone()
}

#[test]
fn a_deleted_topic_returns_with_its_records_settings_and_offsets() {
    let mut tiered = start();
    create(&tiered, "t", 30);
    tiered.commit("g", "t", 20);
    fails(&tiered, "topic delete t", 2, "can be undeleted until");
    tiered.ok("topic delete t --yes");
    assert_eq!(deleted(&tiered, "missing"), json!([null]));
    eventually("its size is listed", || deleted(&tiered, "bytes")[0].as_u64() > Some(0));

    tiered.ok("topic undelete t");
    tiered.assert_log("t", 0..30);
    assert_eq!(tiered.committed("g", "t"), (20, -1, "at 20".to_owned()));
    assert_eq!(tiered.json("topic config get t retention.ms")["data"][0]["value"], "-1");
    assert_eq!(deleted(&tiered, "name"), json!([]));

    tiered.append("t", 30..40, 1);
    tiered.ok("produce t other --partition 1");
    tiered.ok("tier flush");
    tiered.restart();
    tiered.assert_log("t", 0..40);
    tiered.ok("tier verify --records");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_name_is_deleted_twice_and_exists_again() {
    let tiered = start();
    for records in [10, 20] {
        create(&tiered, "t", records);
        tiered.ok("topic delete t --yes");
    }
    create(&tiered, "t", 5);
    let ids = deleted(&tiered, "id");

    fails(&tiered, "topic undelete t", 1, "--as NEW");
    fails(&tiered, "topic undelete t --as __consumer_offsets", 2, "internal");
    fails(&tiered, "topic undelete never", 3, "no such deletion");
    tiered.ok("topic undelete t --as second");
    tiered.ok(&format!("topic undelete t --as first --id {}", ids[0].as_str().unwrap()));
    for (topic, end) in [("first", 10), ("second", 20), ("t", 5)] {
        tiered.assert_log(topic, 0..end);
    }

    tiered.append("first", 10..20, 1);
    tiered.ok("topic delete first --yes");
    tiered.ok("topic undelete first");
    tiered.assert_log("first", 0..20);
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_delay_erases_a_deleted_topic_and_not_an_undeleted_one() {
    let mut tiered = Tiered::one_node(&[]);
    wait_for_archive(&tiered);
    create(&tiered, "kept", 10);
    create(&tiered, "gone", 10);
    let [kept, gone] = ["kept", "gone"].map(|topic| tiered.prefix(topic));
    tiered.ok("topic delete kept gone --yes");
    tiered.ok("topic undelete kept");

    tiered.ok("cluster config set remote.log.delete.delay.ms=1000");
    eventually("the deleted topic leaves the bucket", || deleted(&tiered, "name") == json!([]));
    assert!(entries(&gone).is_empty());
    tiered.restart();
    tiered.assert_log("kept", 0..10);

    tiered.ok("topic delete kept --yes");
    eventually("its directory is erased at last", || entries(kept.parent().unwrap()).is_empty());
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_purge_erases_at_once() {
    let tiered = start();
    create(&tiered, "now", 10);
    create(&tiered, "later", 10);
    let prefixes = ["now", "later"].map(|topic| tiered.prefix(topic));
    tiered.ok("topic delete later --yes");

    fails(&tiered, "topic delete now later --purge", 2, "cannot be restored");
    tiered.ok("topic delete now later --purge --dry-run");
    assert_eq!(deleted(&tiered, "name"), json!(["later"]));
    tiered.ok("topic delete now later --purge --yes");
    for prefix in prefixes {
        assert!(entries(prefix.parent().unwrap()).is_empty(), "{}", prefix.display());
    }
    fails(&tiered, "topic undelete later", 3, "no such deletion");
}

#[test]
#[ignore = ".ci/run long"]
fn a_deletion_during_an_outage_is_rejected_until_the_last_records_are_uploaded() {
    let tiered = start();
    create(&tiered, "t", 10);
    tiered.ok("tier flush");
    tiered.append("t", 10..20, 1);
    tiered.commit("g", "t", 20);

    tiered.begin_outage();
    let ran = tiered.run("topic delete t --yes");
    assert!(!ran.success && ran.stderr.contains("could not be uploaded"), "{}", ran.stderr);
    tiered.append("t", 20..30, 1);
    tiered.end_outage();

    tiered.ok("topic delete t --yes");
    tiered.ok("topic undelete t");
    tiered.assert_log("t", 0..30);
    assert_eq!(tiered.committed("g", "t").0, 20);
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_preview_says_which_deletions_an_outage_refuses() {
    let tiered = start();
    create(&tiered, "t", 10);
    tiered.ok("topic create local -p 1 -c remote.storage.enable=false");
    tiered.ok("tier flush");
    tiered.append("t", 10..20, 1);
    let delete = |topic: &str| prospect(&tiered, json!({"delete_topic": {"topic": topic}}));
    let trim = |before: i64| prospect(&tiered, json!({"trim": {"topic": "t", "before": {"0": before}}}));
    assert_eq!(delete("t")["outcome"], "undoable");
    assert_eq!(delete("local"), json!({"outcome": "final", "text": "Deleted records cannot be restored."}));

    tiered.begin_outage();
    assert_eq!(delete("t")["outcome"], "refused");
    assert_eq!(trim(11)["outcome"], "refused");
    assert_eq!(trim(10)["outcome"], "undoable");
    for line in ["topic delete t", "topic trim t -p 0 --before 11"] {
        fails(&tiered, line, 2, "The deletion is refused");
    }
    fails(&tiered, "topic delete t --purge", 2, "cannot be restored");
    tiered.end_outage();
}

#[test]
#[ignore = ".ci/run long"]
fn a_topic_returns_even_if_its_controller_was_lost_during_the_outage() {
    let mut tiered = start();
    create(&tiered, "t", 10);
    tiered.ok("tier flush");
    tiered.begin_outage();
    tiered.ok("topic delete t --yes");
    tiered.restart();
    tiered.end_outage();

    tiered.ok("topic undelete t");
    tiered.assert_log("t", 0..10);
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_open_transaction_is_aborted_and_the_records_behind_it_survive() {
    let tiered = start();
    tiered.ok("topic create t -p 1");
    let [mut open, mut committed] = ["open", "committed"].map(|id| tiered.producer(id));
    assert_eq!(tiered.write_in(&mut open, "t", "aborted"), 0);
    assert_eq!(tiered.write_in(&mut committed, "t", "committed"), 0);
    tiered.end(&committed, true);
    tiered.ok("produce t plain");

    tiered.ok("topic delete t --yes");
    tiered.ok("topic undelete t");
    assert_eq!(tiered.ok("consume t -e --isolation read_committed --format %v\n"), "committed\nplain\n");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_job_queue_and_a_compacted_topic_return() {
    let tiered = start();
    tiered.ok("queue create jobs --jobs --partitions 1");
    tiered.ok("job submit jobs first --id done");
    tiered.ok("work jobs --exit -- cat");
    tiered.ok("job submit jobs second --id waiting");
    tiered.ok("topic create table -p 1 -c cleanup.policy=compact");
    tiered.ok("produce table value --key a");

    tiered.ok("topic delete jobs table --yes");
    tiered.ok("topic undelete table");
    assert_eq!(tiered.read("table").listing(), "0:value");

    tiered.ok("topic undelete jobs --as renamed");
    let ran = tiered.folder.path().join("ran");
    tiered.ok(&format!("work renamed --exit -- tee -a {}", ran.display()));
    assert_eq!(std::fs::read_to_string(ran).unwrap(), "second");
    assert!(tiered.ok("job wait renamed done").contains("first"));
}

#[test]
#[ignore = ".ci/run cluster"]
fn trimmed_and_expired_records_return_as_another_topic_unless_they_are_purged() {
    let tiered = start();
    create(&tiered, "t", 30);
    fails(&tiered, "topic trim t --before 20", 2, "can be undeleted until");
    let ran = tiered.run("topic trim t -p 0 --before 20 --yes");
    assert!(ran.success && !ran.stderr.contains("not uploaded"), "{}", ran.stderr);
    assert_eq!(deleted(&tiered, "kind"), json!(["records"]));
    fails(&tiered, "topic undelete t", 1, "--as NEW");
    tiered.ok("topic undelete t --as trimmed");
    tiered.assert_log("trimmed", 0..20);
    tiered.assert_log("t", 20..30);

    tiered.ok("topic trim t -p 0 --before 20 --purge --yes");
    assert_eq!(deleted(&tiered, "kind"), json!([]));
    tiered.assert_log("trimmed", 0..20);

    for topic in ["lowered", "purged"] {
        create(&tiered, topic, 10);
    }
    tiered.ok("topic config set lowered retention.ms=1");
    tiered.ok("topic config set purged retention.ms=1 --purge");
    assert!(tiered.objects("purged").is_empty());
    eventually("the records expire", || tiered.read("lowered").start == 10);
    assert_eq!(deleted(&tiered, "name"), json!(["lowered"]));
    tiered.ok("topic undelete lowered --as expired");
    tiered.assert_log("expired", 0..10);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_deletion_outside_the_bucket_is_final() {
    let tiered = start();
    tiered.ok("topic create t -p 1 -c remote.storage.enable=false");
    fails(&tiered, "topic delete t", 2, "cannot be restored");
    tiered.ok("topic delete t --yes");
    fails(&tiered, "topic undelete t", 3, "cannot be undeleted");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_restore_finds_an_undeleted_topic_in_its_old_directory() {
    let tiered = start();
    create(&tiered, "t", 10);
    tiered.commit("g", "t", 5);
    tiered.ok("topic delete t --yes");
    tiered.ok("topic undelete t");
    tiered.append("t", 10..20, 1);
    tiered.ok("tier flush");

    let clone = start_clone(&tiered, "clone");
    assert_eq!(clone.read("t").records(), tiered.read("t").records());
    assert_eq!(clone.committed("g", "t").0, 5);
    fails(&clone, "topic delete t", 2, "cannot be restored");
}

#[test]
#[ignore = ".ci/run cluster"]
fn what_a_lowered_default_retention_deletes_is_brought_back() {
    let tiered = start();
    tiered.ok("topic create t -p 1");
    tiered.append("t", 0..20, 1);

    tiered.ok("cluster config set log.retention.ms=1 --yes");
    tiered.wait_until_reached("t", EARLIEST, 20);

    tiered.ok("topic undelete t --as saved");
    tiered.assert_log("saved", 0..20);
}

#[test]
#[ignore = ".ci/run long"]
fn records_that_expire_right_after_an_undelete_can_still_be_brought_back() {
    let tiered = start();
    tiered.ok("topic create t -p 1 -c retention.ms=4000");
    tiered.append("t", 0..10, 1);
    tiered.ok("topic delete t --yes");
    tiered.ok("topic undelete t");
    tiered.wait_until_reached("t", EARLIEST, 10);
    tiered.ok("tier flush");

    tiered.ok("topic undelete t --as saved");
    tiered.assert_log("saved", 0..10);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_lost_object_fails_an_undelete_unless_the_loss_is_accepted() {
    let tiered = start();
    tiered.ok("topic create t -p 1 -c cleanup.policy=compact");
    tiered.ok("produce t lost --key a");
    tiered.ok("tier flush");
    let lost = tiered.objects("t").remove(0);
    tiered.ok("produce t kept --key b");
    tiered.ok("topic delete t --yes");
    std::fs::remove_file(lost).unwrap();

    let refused = tiered.run("topic undelete t");
    assert!(!refused.success && refused.stderr.contains("offsets 0..1 of partition 0"), "{}", refused.stderr);
    tiered.ok("topic undelete t --accept-loss");
    assert_eq!(tiered.read("t").listing(), "1:kept");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_trim_within_a_batch_is_undone_and_purged_record_by_record() {
    let tiered = start();
    tiered.ok("topic create t -p 1 -c retention.ms=-1");
    tiered.write("t", "secret-0 secret-1 public-2");
    tiered.ok("topic trim t --before 2 --yes");
    tiered.ok("topic undelete t --as saved");
    assert_eq!(tiered.read("saved").listing(), "0:secret-0 1:secret-1");

    tiered.ok("topic trim t --before 2 --purge --yes");
    let objects: Vec<u8> =
        tiered.objects("t").iter().flat_map(|object| std::fs::read(object).unwrap()).collect();
    let text = String::from_utf8_lossy(&objects);
    assert!(text.contains("public-2") && !text.contains("secret"), "{text}");
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_remote_records_of_a_topic_that_has_left_the_bucket_are_brought_back() {
    let tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 10, 1);
    tiered.ok("topic config set t remote.storage.enable=false remote.log.delete.on.disable=true");
    tiered.wait_until_reached("t", EARLIEST, 10);

    tiered.ok("topic undelete t --as saved");
    tiered.assert_log("saved", 0..10);
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_deletion_of_a_queue_says_how_to_undo_all_of_it() {
    let tiered = start();
    tiered.ok("queue create q");
    let deletion = tiered.run("queue delete q --yes");
    assert!(deletion.success && deletion.stderr.contains("can be undeleted until"), "{}", deletion.stderr);

    let undeletion = tiered.run("topic undelete q");
    assert!(undeletion.success && !undeletion.stderr.contains("dead-letter"), "{}", undeletion.stderr);
    assert_eq!(deleted(&tiered, "name"), json!([]));
    tiered.ok("topic describe q.dead");

    tiered.ok("queue delete q --yes");
    tiered.ok("topic delete q.dead --purge --yes");
    let undeletion = tiered.run("topic undelete q");
    assert!(
        undeletion.success && undeletion.stderr.contains("dead-letter topic 'q.dead' is missing"),
        "{}",
        undeletion.stderr
    );
}

#[test]
#[ignore = ".ci/run cluster"]
fn no_undo_is_promised_while_uploads_are_paused() {
    let tiered = start();
    create(&tiered, "t", 10);
    tiered.ok("tier pause");

    fails(&tiered, "topic delete t", 2, "Uploads are paused");
    fails(&tiered, "topic delete t --purge --yes", 1, "nothing was deleted");
    let deletion = tiered.run("topic delete t --yes");
    assert!(deletion.success && deletion.stderr.contains("uploads are paused"), "{}", deletion.stderr);
    for line in ["topic list --deleted", "topic undelete t"] {
        let refused = tiered.run(line);
        assert!(!refused.success && refused.stderr.contains("out of reach"), "{}", refused.stderr);
    }
}
