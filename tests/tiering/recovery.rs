//! Replicas that have fewer records than the bucket: old backups and unclean elections.

use std::fs;

use serde_json::json;

use super::{
    harness::{RELEASING, Tiered},
    operator::{fails, files, offline, row, start_clone, wait_for_state},
};
use crate::{
    mirrors::site::Site,
    support::{
        cluster::{StopMode, copy},
        wait::eventually,
    },
};

fn place(tiered: &Tiered, topic: &str, flags: &str, nodes: &str) {
    tiered.ok(&format!("topic create {topic} -p 1 {flags}"));
    tiered.ok(&format!("cluster reassign {topic} 0:{nodes}"));
    eventually("no replica moves", || tiered.json("cluster moves")["data"] == json!([]));
}

/// Leaves node 3 stopped, with half of `lagging` and `table`, and nothing of `absent`. The bucket has everything.
fn leave_behind(tiered: &mut Tiered, [first, second]: [i32; 2]) {
    let nodes = format!("3,{first},{second}");
    place(tiered, "lagging", RELEASING, &nodes);
    place(tiered, "table", "-c cleanup.policy=compact", &nodes);
    place(tiered, "absent", RELEASING, &first.to_string());
    for topic in ["lagging", "table"] {
        eventually("node 3 leads", || tiered.leader_at(topic) == 2);
    }
    tiered.append("lagging", 0..10, 10);
    tiered.write("table", "a=1");
    tiered.stop(2, StopMode::Stopped);
    tiered.append("lagging", 10..20, 10);
    tiered.append("absent", 0..20, 10);
    tiered.write("table", "b=2");
    tiered.ok("tier flush");
    for node in [first, second] {
        tiered.stop(node as usize - 1, StopMode::Killed);
    }
}

fn start_node(tiered: &mut Tiered, at: usize) -> Site {
    tiered.cluster.start_nodes(&[at], &mut || tiered.arguments.clone());
    Site { brokers: vec![tiered.node(at).bootstrap.clone()], urls: vec![tiered.node(at).http.clone()] }
}

fn recover_command(tiered: &Tiered) -> String {
    format!("recover --data-dir {} --set remote.log.storage.url={}", tiered.data(2).display(), tiered.url())
}

fn assert_nothing_is_lost(site: &Site) {
    for topic in ["lagging", "absent"] {
        assert_eq!(site.read(topic).records().len(), 20, "{topic}");
        assert_eq!(site.write(topic, "next"), 20, "{topic}");
    }
    site.write("table", "c=3");
    assert_eq!(site.read("table").listing(), "0:1 1:2 2:3");
    site.ok("tier flush");
    site.ok("tier verify --records");
}

fn assert_reset_ends_conflict(site: &Site) {
    assert_eq!(site.write("lagging", "next"), 10);
    wait_for_state(site, "lagging", "conflict");
    site.ok("tier reset lagging --yes");
    assert_eq!(row(site, "tier flush lagging", "lagging")["uploaded_end"], 11);
    assert_eq!(site.read("lagging").records().len(), 11);
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_old_backup_conflicts_until_a_reset() {
    let mut tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 10, 10);
    tiered.ok("topic config set t deletion.protection=true");
    tiered.stop(0, StopMode::Stopped);
    let backup = tiered.folder.path().join("backup");
    copy(&tiered.data(0), &backup);
    tiered.start_all();
    tiered.append("t", 10..30, 10);
    tiered.create_released("later", 10, 10);
    tiered.ok("tier flush");
    let later = tiered.prefix("later");
    tiered.stop(0, StopMode::Stopped);
    let before = files(&tiered.bucket);

    copy(&backup, &tiered.data(0));
    tiered.start_all();
    tiered.append("t", 10..15, 20);
    wait_for_state(&tiered, "t", "conflict");
    eventually("the health check fails", || tiered.run("cluster health").code == Some(6));
    fails(&tiered, "tier flush", 1, "the metadata: ");
    fails(&tiered, "tier reset --yes", 1, "deletion.protection");
    assert!(files(&tiered.bucket) == before);

    tiered.ok("topic config set t deletion.protection=false");
    fails(&tiered, "tier reset", 2, "ONLY COPY");
    let reset = row(&tiered, "tier reset --yes", "t");
    assert_eq!((&reset["discarded"], &reset["lost_offsets"]), (&json!([10, 30]), &json!(0)));
    eventually("the reset leaves one trace", || {
        let logs: String = tiered.cluster.nodes.iter().flatten().map(|node| node.log()).collect();
        logs.matches("user 'ANONYMOUS' reset t-0 in the bucket").count() == 1
    });
    tiered.ok("tier flush");
    tiered.ok("cluster health --wait");
    tiered.assert_log("t", 0..15);
    assert!(start_clone(&tiered, "clone").read("t") == tiered.read("t"));
    assert!(later.join("manifest").exists(), "an unknown topic stays in the bucket");
}

#[test]
#[ignore = ".ci/run cluster"]
fn recover_continues_a_lagging_and_a_missing_replica_from_the_bucket() {
    let mut tiered = Tiered::three_nodes(&[]);
    leave_behind(&mut tiered, [1, 2]);
    let before = files(&tiered.bucket);
    for topic in ["lagging", "absent"] {
        let preview = row(&offline(&tiered), &format!("{} --dry-run", recover_command(&tiered)), topic);
        assert_eq!(preview["end_offset"], 20, "{preview}");
    }
    assert!(files(&tiered.bucket) == before);
    offline(&tiered).ok(&format!("{} --yes", recover_command(&tiered)));
    assert_nothing_is_lost(&start_node(&mut tiered, 2));
}

#[test]
#[ignore = ".ci/run long"]
fn recover_needs_the_bucket_unless_it_is_ignored() {
    let mut tiered = Tiered::three_nodes(&[]);
    leave_behind(&mut tiered, [1, 2]);
    let site = offline(&tiered);
    let without_url = format!("recover --data-dir {} --yes", tiered.data(2).display());
    fails(&site, &without_url, 1, "remote.log.storage.url");
    tiered.begin_outage();
    fails(&site, &format!("{} --yes", recover_command(&tiered)), 1, "--ignore-bucket");
    site.ok(&format!("{} --yes --ignore-bucket", recover_command(&tiered)));
    tiered.end_outage();
    assert_reset_ends_conflict(&start_node(&mut tiered, 2));
}

#[test]
#[ignore = ".ci/run long"]
fn recover_does_not_check_the_objects_of_another_survivor() {
    let mut tiered = Tiered::three_nodes(&[]);
    place(&tiered, "table", "-c cleanup.policy=compact", "2");
    tiered.write("table", "a=1");
    tiered.ok("tier flush");
    let objects = tiered.objects("table");
    for at in 0..3 {
        tiered.stop(at, StopMode::Killed);
    }
    for object in objects.iter() {
        fs::write(object, "corrupt").unwrap();
    }
    let recovered =
        row(&offline(&tiered), &format!("{} --survivors 3,2 --yes", recover_command(&tiered)), "table");
    assert_eq!((&recovered["partition"], &recovered["end_offset"]), (&json!(0), &json!(null)));
}

fn five_nodes() -> Tiered {
    let mut tiered = Tiered::one_node(&[]);
    for _ in 1..5 {
        tiered.add_node();
    }
    tiered
}

/// Five nodes, of which the last two are lost, so that the controller keeps its quorum.
fn lose_two_of_five() -> (Tiered, Site) {
    let mut tiered = five_nodes();
    leave_behind(&mut tiered, [4, 5]);
    let site = start_node(&mut tiered, 2);
    eventually("an election is possible", || site.run("cluster recover lagging table --dry-run").success);
    (tiered, site)
}

#[test]
#[ignore = ".ci/run long"]
fn an_unclean_election_continues_a_lagging_and_an_empty_replica_from_the_bucket() {
    let (mut tiered, site) = lose_two_of_five();
    assert!(site.run("cluster recover lagging --dry-run").stderr.contains("the bucket has more records"));
    site.ok("cluster recover lagging table --yes");
    fs::remove_dir_all(tiered.data(3)).expect("removing a directory");
    start_node(&mut tiered, 3);
    eventually("the empty replica can lead", || site.run("cluster recover absent --dry-run").success);
    assert_eq!(row(&site, "cluster recover absent --yes", "absent")["end_offset"], 20);
    assert_nothing_is_lost(&site);
}

#[test]
#[ignore = ".ci/run long"]
fn an_unclean_election_checks_the_objects_and_stores_a_rebuilt_manifest() {
    let mut tiered = five_nodes();
    place(&tiered, "kept", "-c retention.ms=-1", "3,4,5");
    eventually("node 3 leads", || tiered.leader_at("kept") == 2);
    tiered.append("kept", 0..10, 10);
    tiered.stop(2, StopMode::Stopped);
    tiered.append("kept", 10..20, 10);
    tiered.ok("tier flush");
    let prefix = tiered.prefix("kept");
    let objects = tiered.objects("kept");
    for at in 3..5 {
        tiered.stop(at, StopMode::Killed);
    }
    let site = start_node(&mut tiered, 2);
    eventually("an election is possible", || site.run("cluster recover kept --dry-run").success);

    let good = files(&prefix);
    for object in objects.iter() {
        fs::write(object, "corrupt").unwrap();
    }
    for flag in ["--dry-run", "--yes"] {
        fails(&site, &format!("cluster recover kept {flag}"), 1, "kept-0 cannot be downloaded");
    }
    for object in objects.iter() {
        fs::write(object, &good[object]).unwrap();
    }
    fs::remove_file(prefix.join("manifest")).unwrap();
    site.ok("cluster recover kept --yes");
    assert_eq!(site.write("kept", "next"), 20);
    site.ok("tier flush kept");
    assert_eq!(site.read("kept").records().len(), 21);
}

#[test]
#[ignore = ".ci/run long"]
fn an_unclean_election_without_a_manifest_waits_for_a_released_object() {
    let mut tiered = five_nodes();
    place(&tiered, "t", RELEASING, "3,4,5");
    eventually("node 3 leads", || tiered.leader_at("t") == 2);
    tiered.append("t", 0..10, 10);
    tiered.wait_until_released("t", 10);
    tiered.wait_until_first_segment_is_deleted(2, "t");
    let released = tiered.objects("t").remove(0);
    tiered.stop(2, StopMode::Stopped);
    tiered.append("t", 10..20, 10);
    tiered.ok("tier flush");
    for at in 3..5 {
        tiered.stop(at, StopMode::Killed);
    }
    let site = start_node(&mut tiered, 2);
    eventually("an election is possible", || site.run("cluster recover t --dry-run").success);

    let aside = tiered.folder.path().join("aside");
    fs::remove_file(released.with_file_name("manifest")).unwrap();
    fs::rename(&released, &aside).unwrap();
    fails(&site, "cluster recover t --yes", 1, "no objects are found for the offsets 0..10");
    fs::rename(aside, released).unwrap();
    site.ok("cluster recover t --yes");
    assert_eq!(site.read("t").records().len(), 20);
}

#[test]
#[ignore = ".ci/run long"]
fn an_unclean_election_needs_the_bucket_unless_it_is_ignored() {
    let (tiered, site) = lose_two_of_five();
    tiered.begin_outage();
    fails(&site, "cluster recover lagging --yes", 1, "--ignore-bucket");
    assert_eq!(row(&site, "cluster recover lagging --yes --ignore-bucket", "lagging")["end_offset"], 10);
    tiered.end_outage();
    assert_reset_ends_conflict(&site);
}

#[test]
#[ignore = ".ci/run long"]
fn recover_does_not_bring_back_a_topic_whose_directory_another_has_taken() {
    let mut tiered = Tiered::three_nodes(&[]);
    tiered.ok("topic create old -p 1");
    tiered.append("old", 0..10, 10);
    eventually("node 3 has the topic", || tiered.data(2).join("old-0").exists());
    tiered.stop(2, StopMode::Stopped);

    tiered.ok("topic delete old --yes");
    tiered.ok("topic undelete old --as new");
    tiered.ok("tier flush");
    for at in 0..2 {
        tiered.stop(at, StopMode::Killed);
    }

    let ran = offline(&tiered).run(&format!("{} --yes", recover_command(&tiered)));
    assert!(!ran.success && ran.stderr.contains("was deleted and undeleted as 'new'"), "{}", ran.stderr);
}

#[test]
#[ignore = ".ci/run cluster"]
fn recover_takes_later_topics_and_settings_from_the_bucket() {
    let mut tiered = Tiered::three_nodes(&[]);
    tiered.ok("topic create kept -p 1 -c retention.ms=1000");
    eventually("node 3 has the topic", || tiered.data(2).join("kept-0").exists());
    tiered.stop(2, StopMode::Stopped);
    tiered.ok("topic config set kept retention.ms=-1");
    // Until then, the controller may place one of the two replicas there.
    for at in 0..2 {
        tiered.node(at).wait_for_log("node 3 is down");
    }
    tiered.ok("topic create late -p 1 -r 2 -c retention.ms=-1");
    for topic in ["late", "kept"] {
        tiered.append(topic, 0..20, 10);
    }
    tiered.ok("tier flush");
    for at in 0..2 {
        tiered.stop(at, StopMode::Killed);
    }
    offline(&tiered).ok(&format!("{} --yes", recover_command(&tiered)));
    let site = start_node(&mut tiered, 2);
    assert!(site.ok("topic config get kept retention.ms").contains("-1"));
    site.ok("tier flush");
    let clone = start_clone(&tiered, "clone");
    for topic in ["late", "kept"] {
        assert_eq!([&site, &*clone].map(|it| it.read(topic).records().len()), [20; 2], "{topic}");
    }
}
