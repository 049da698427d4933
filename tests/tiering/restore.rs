//! `alluvium restore`: what it brings back, and what it must not touch.

use std::{fs, process::Stdio};

use serde_json::json;

use super::{
    harness::{Tiered, entries},
    operator::{
        MANUAL_UPLOADS, fails, files, offline, restore_command, row, start_clone, start_restored,
        wait_for_state,
    },
};
use crate::{
    mirrors::site::{Node, Site},
    support::{broker::Broker, cluster::StopMode, http::ok, toolchain::run_checked, wait::eventually},
};

pub(super) const TAKE_OVER: &str = "--take-over --force --yes";

pub(super) fn cluster_id(site: &Site) -> String {
    ok(&site.urls[0], "GET /v1/cluster", json!(null))["id"].as_str().expect("an ID").to_owned()
}

#[test]
fn a_clone_has_the_topics_offsets_schemas_jobs_and_users() {
    let tiered = Tiered::one_node(&[
        "authorizer.class.name=StandardAuthorizer",
        "super.users=User:ANONYMOUS",
        "http.listen=127.0.0.1:0",
    ]);
    tiered.create_released("t", 30, 100);
    tiered.commit("g", "t", 12);
    tiered.ok("topic create table -p 1 -c cleanup.policy=compact");
    tiered.write("table", "a=1 b=2");
    tiered.ok("topic create payments -p 1");
    tiered.write_transactions("payments");
    run_checked(&mut tiered.command("schema register orders -"), r#""string""#);
    run_checked(&mut tiered.command("user create ann"), "a-long-password");
    tiered.ok("acl create ann read topic:t");
    tiered.ok("queue create reports --jobs --partitions 1");
    tiered.ok("job submit reports yearly --id first");
    tiered.ok("tier flush");

    let unused = tiered.folder.path().join("unused");
    let planned = row(&tiered, &format!("{} --dry-run", restore_command(&tiered, &unused)), "t");
    assert_eq!((&planned["end_offset"], &planned["records"]), (&json!(30), &json!("remote")));
    assert!(!unused.exists());
    let clone = start_clone(&tiered, "clone");
    assert_ne!(cluster_id(&clone), cluster_id(&tiered));
    for topic in ["t", "table", "payments"] {
        assert!(clone.wait_until_stable(topic) == tiered.wait_until_stable(topic), "{topic}");
    }
    assert_eq!(clone.committed("g", "t"), tiered.committed("g", "t"));
    for line in ["schema list", "user list", "acl list", "topic config get t local.retention.ms"] {
        assert_eq!(clone.ok(line), tiered.ok(line), "{line}");
    }
    clone.ok("work reports --exit -- cat");
    assert!(clone.ok("job wait reports first").contains("yearly"));
    assert_eq!(clone.write("t", "new"), 30);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_restored_node_keeps_the_values_for_which_it_has_no_line() {
    let mut tiered = Tiered::one_node(&["num.partitions=7", "group.max.size=7"]);
    tiered.ok("tier flush");
    tiered.arguments.retain(|line| !line.ends_with("=7"));
    tiered.arguments.push("--set=group.max.size=8".to_owned());

    let clone = start_clone(&tiered, "clone");
    let values = clone.ok("cluster config get num.partitions group.max.size -O jsonl");
    assert!(values.contains(r#""value":"7""#) && values.contains(r#""value":"8""#), "{values}");
}

#[test]
#[ignore = ".ci/run cluster"]
fn groups_and_queues_beyond_a_restored_end_skip_no_new_record() {
    let tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    tiered.ok("topic create t -p 1");
    tiered.write("t", "a b");
    tiered.ok("tier flush");
    tiered.ok("topic config set t remote.log.copy.disable=true");
    tiered.write("t", "lost lost lost");
    tiered.commit("ahead", "t", 5);
    tiered.commit("behind", "t", 1);
    tiered.ok("group config busy share.auto.offset.reset=earliest");
    tiered.ok("consume t --share-group busy -n 5 --ack");
    tiered.ok("queue seek unused t --to end --create");
    tiered.ok("tier flush");

    let clone = start_clone(&tiered, "clone");
    assert_eq!(clone.write("t", "c d e f"), 2);
    assert_eq!(clone.committed("ahead", "t"), (2, -1, "at 5".to_owned()));
    assert_eq!(clone.committed("behind", "t").0, 1);
    for queue in ["busy", "unused"] {
        assert_eq!(
            clone.ok(&format!("consume t --share-group {queue} -n 1 --ack --format %o")),
            "2",
            "{queue}"
        );
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_bucket_has_no_secret_and_a_restored_mirror_resumes_or_fails_over() {
    let source = Node::start(&[]);
    let mut tiered = Tiered::one_node(&[]);
    source.ok("topic create t -p 1");
    source.write("t", "a");
    tiered.mirror(&source);
    let secrets = json!({"settings": {"sasl.password": "canary-1", "ssl.keystore.key": "canary-2"}});
    ok(&tiered.urls[0], "PATCH /v1/mirrors/m", secrets.clone());
    run_checked(&mut tiered.command("user create ann"), "canary-of-a-password");
    let key = tiered.json("user key create ann")["data"][0].take();
    tiered.wait_for_copy(&source, "t", 1);
    tiered.ok("tier flush");
    tiered.stop(0, StopMode::Killed);
    source.write("t", "b");

    let mut failed_over = start_clone(&tiered, "failed-over");
    assert_eq!(failed_over.status()["paused"], true);
    failed_over.fail_over();
    assert_eq!(failed_over.write("t", "ours"), 1);
    failed_over.broker.kill();
    // The restored files would show a secret that the bucket has in a compressed form.
    for (path, bytes) in files(&tiered.bucket).into_iter().chain(files(&failed_over.data)) {
        let text = String::from_utf8_lossy(&bytes);
        assert!(
            !text.contains("canary") && !text.contains(key["secret"].as_str().expect("a secret")),
            "{path:?}"
        );
    }

    let resumed = start_clone(&tiered, "resumed");
    resumed.ok("mirror resume m");
    fails(&resumed, "mirror status", 6, "sasl.password, ssl.keystore.key: a restored mirror has no secrets");
    ok(&resumed.urls[0], "PATCH /v1/mirrors/m", secrets);
    resumed.wait_for_copy(&source, "t", 1);
}

#[test]
#[ignore = ".ci/run cluster"]
fn nodes_join_a_restored_node_and_topics_regain_their_replicas() {
    let mut tiered = Tiered::three_nodes(&[]);
    tiered.create_released("t", 30, 100);
    tiered.commit("g", "t", 12);
    tiered.ok("tier flush");
    let id = cluster_id(&tiered);
    for at in 0..3 {
        tiered.stop(at, StopMode::Killed);
        fs::remove_dir_all(tiered.data(at)).expect("removing a directory");
    }
    offline(&tiered).ok(&format!("{} --node-id 2 {TAKE_OVER}", restore_command(&tiered, &tiered.data(1))));
    tiered.cluster.start_nodes(&[1], &mut || tiered.arguments.clone());
    tiered.start_all();
    assert_eq!(cluster_id(&tiered), id);
    for topic in ["t", "__consumer_offsets"] {
        eventually("three replicas are in sync", || {
            row(&tiered, &format!("topic describe {topic}"), topic)["isr"].as_array().expect("the ISR").len()
                == 3
        });
    }
    eventually("no replica moves", || tiered.json("cluster moves")["data"] == json!([]));
    tiered.ok("cluster health --wait");
    tiered.stop(1, StopMode::Stopped);
    tiered.append("t", 30..40, 100);
    tiered.wait_until_released("t", 40);
    tiered.assert_log("t", 0..40);
    assert_eq!(tiered.committed("g", "t").0, 12);
    tiered.ok("tier verify --records");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_drill_changes_no_byte_of_the_bucket() {
    let mut tiered = Tiered::one_node(&["remote.log.delete.delay.ms=0"]);
    let topics = ["trimmed", "deleted", "expired", "disabled"];
    for topic in topics {
        tiered.create_released(topic, 20, 100);
    }
    tiered.ok("tier flush");
    tiered.stop(0, StopMode::Stopped);
    let before = files(&tiered.bucket);

    let mut clone = start_clone(&tiered, "clone");
    assert_eq!(clone.write("trimmed", "a b"), 20);
    clone.ok("topic trim trimmed --before 21 --yes");
    clone.ok("topic delete deleted --yes");
    clone.ok("topic config set disabled remote.storage.enable=false remote.log.delete.on.disable=true");
    clone.ok("topic config set expired retention.ms=1000");
    clone.ok("topic create new -p 1");
    clone.write("new", "a");
    eventually("retention has run", || clone.read("expired").start == 20);
    fails(&clone, "tier flush", 2, "is a clone");
    fails(&clone, "tier reset --yes", 2, "is a clone");
    clone.restart();
    wait_for_state(&clone, "new", "read-only");
    clone.ok("tier verify --records");
    assert_eq!(clone.read("trimmed").listing(), "21:b");
    clone.ok("cluster health --wait");
    drop(clone);
    assert!(files(&tiered.bucket) == before);
    tiered.start_all();
    for topic in topics {
        tiered.assert_log(topic, 0..20);
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_take_over_beside_the_running_cluster_needs_force_and_fences_it() {
    let tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 20, 100);
    tiered.ok("tier flush");
    let data = tiered.folder.path().join("successor");
    let restore = restore_command(&tiered, &data);
    fails(&tiered, &format!("{restore} --take-over --yes"), 1, "--force");
    fails(&tiered, &format!("{restore} --take-over --force"), 2, "--yes");
    tiered.append("t", 20..30, 100);
    tiered.ok("tier flush");

    tiered.ok(&format!("{restore} {TAKE_OVER}"));
    eventually("the cluster knows", || tiered.run("tier status").stderr.contains("taken the archive over"));
    fails(&tiered, "tier flush", 1, "t-0: ");
    fails(&tiered, "tier status", 6, "taken the archive over");
    fails(&tiered, "tier reset --yes", 1, "taken the archive over");
    let successor = start_restored(&tiered, data);
    assert_eq!(successor.write("t", "new"), 30);
    successor.ok("tier flush");
    successor.ok("tier verify --records");
    assert!(start_clone(&tiered, "clone").read("t") == successor.read("t"));
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_interrupted_restore_cannot_start_and_can_be_repeated() {
    let mut tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 20, 100);
    tiered.ok("topic create table -p 100 -c cleanup.policy=compact");
    tiered.write("table", "a=1");
    tiered.ok("tier flush");
    let object = tiered.objects("table").remove(0);
    tiered.stop(0, StopMode::Stopped);
    let site = offline(&tiered);
    let original = files(&tiered.data(0));
    fails(&site, &restore_command(&tiered, &tiered.data(0)), 1, "empty");
    assert!(files(&tiered.data(0)) == original);

    let data = tiered.folder.path().join("restored");
    let restore = format!("{} {TAKE_OVER}", restore_command(&tiered, &data));
    // With a corrupt object, no attempt can finish before it is killed.
    let hidden = tiered.folder.path().join("hidden");
    fs::rename(&object, &hidden).expect("hiding an object");
    fs::write(&object, "corrupt").expect("an object");
    let mut killed = site.command(&restore).stderr(Stdio::null()).spawn().expect("a process");
    eventually("the restore has begun", || !entries(&data).is_empty());
    killed.kill().and_then(|()| killed.wait()).expect("killing the restore");
    fails(&site, &restore, 1, &object.file_name().expect("a name").to_string_lossy());
    let url = format!("--set=remote.log.storage.url={}", tiered.url());
    let refused = Broker::try_start(&["--data-dir", &data.to_string_lossy(), &url]).err().expect("no start");
    assert!(refused.log.contains("alluvium restore"), "{}", refused.log);

    fs::rename(&hidden, &object).expect("returning the object");
    site.ok(&restore);
    let restored = start_restored(&tiered, data);
    assert_eq!(
        (restored.read("t").records().len(), restored.read("table").listing()),
        (20, "0:1".to_owned())
    );
    restored.ok("tier flush");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_tombstone_that_expires_during_an_outage_is_not_undone() {
    let tiered = Tiered::one_node(&["log.cleaner.backoff.ms=100"]);
    let eager = "-c delete.retention.ms=1 -c segment.ms=100 -c min.cleanable.dirty.ratio=0.01";
    tiered.ok(&format!("topic create table -p 1 -c cleanup.policy=compact {eager}"));
    tiered.write("table", "deleted=secret kept=1");
    tiered.ok("tier flush");
    tiered.begin_outage();
    run_checked(&mut tiered.command("produce table --key deleted --tombstone"), "\n");
    assert_eq!(tiered.read("table").end, 3);
    eventually("the value and its tombstone are gone", || {
        tiered.write("table", "filler=x");
        tiered.read("table").records().iter().all(|(offset, _)| ![0, 2].contains(offset))
    });
    tiered.end_outage();
    eventually("a flush succeeds", || tiered.run("tier flush").success);
    let restored = start_clone(&tiered, "clone").read("table");
    assert_eq!(restored.records()[0], (1, "1".to_owned()));
    assert_eq!(restored.end, tiered.read("table").end);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_restore_rebuilds_a_manifest_and_leaves_records_out_only_if_allowed() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    tiered.ok("topic create t -p 1");
    tiered.ok("topic create table -p 1 -c cleanup.policy=compact");
    let [middle, middle_of_table] = ["t", "table"].map(|topic| {
        let [_, middle, _] = ["a=1", "b=2", "c=3"].map(|record| {
            let earlier = tiered.objects(topic);
            tiered.write(topic, record);
            tiered.ok("tier flush");
            tiered.objects(topic).into_iter().find(|it| !earlier.contains(it)).expect("a new object")
        });
        middle
    });
    tiered.stop(0, StopMode::Stopped);
    fs::write(middle.with_file_name("manifest"), "corrupt").expect("a manifest");
    let site = offline(&tiered);
    let whole = tiered.folder.path().join("whole");
    site.ok(&format!("{} {TAKE_OVER}", restore_command(&tiered, &whole)));
    assert_eq!(start_restored(&tiered, whole).read("t").listing(), "0:1 1:2 2:3");

    let data = tiered.folder.path().join("restored");
    let restore = restore_command(&tiered, &data);
    fs::write(middle_of_table, "corrupt").expect("an object");
    fails(&site, &restore, 1, "table-0: ");
    fs::remove_file(middle.with_file_name("manifest")).expect("removing a manifest");
    fs::remove_file(middle).expect("removing an object");
    let before = files(&tiered.bucket);
    fails(&site, &format!("{restore} {TAKE_OVER}"), 1, "--accept-loss");
    assert!(files(&tiered.bucket) == before);
    let ran = site.run(&format!("{restore} {TAKE_OVER} --accept-loss"));
    assert!(
        ran.success && [" t-0: ", " table-0: "].iter().all(|it| ran.stderr.contains(it)),
        "{}",
        ran.stderr
    );
    let restored = start_restored(&tiered, data);
    assert_eq!(["t", "table"].map(|it| restored.read(it).listing()), ["0:1 2:3", "0:1 2:3"]);
}

#[test]
#[ignore = ".ci/run cluster"]
fn released_records_are_not_downloaded_for_a_group_that_the_topic_waits_for() {
    let tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 20, 100);
    tiered.ok("topic config set t retention.wait.for.groups=g");
    tiered.append("t", 20..30, 100);
    tiered.ok("tier flush");
    let clone = start_clone(&tiered, "clone");
    assert_eq!(clone.read("t").records().len(), 30);
    assert_eq!(row(&clone, "tier status", "t")["local_bytes"], 0);
}
