//! The topic settings of tiered storage, and what mirrors and exported definitions do with them.

use serde_json::Value;

use super::harness::{Tiered, arguments};
use crate::{
    mirrors::site::{Node, Site},
    support::{broker::Broker, cluster::StopMode, wait::eventually},
};

const DISCARDING: &str = "remote.storage.enable=false remote.log.delete.on.disable=true";

#[track_caller]
fn assert_rejected(site: &Site, command: &str, words: &str) {
    let ran = site.run(command);
    let printed = ran.stdout + &ran.stderr;
    assert!(!ran.success && printed.contains(words), "{command}: {printed}");
}

fn setting(site: &Site, topic: &str, name: &str) -> Value {
    let row = site.ok(&format!("topic config get {topic} {name} -O jsonl"));
    serde_json::from_str::<Value>(&row).expect("JSON")["value"].take()
}

#[test]
fn a_tiered_topic_follows_kafkas_rules() {
    let site = Tiered::one_node(&["remote.log.cache.bytes=33554432"]);
    site.ok("topic create t -c retention.ms=1000 -c retention.bytes=1000 -c local.retention.ms=1000");
    assert_eq!(setting(&site, "t", "remote.storage.enable"), "true");
    assert_eq!(
        site.node(0).metric(r#"alluvium_memory_pool_bytes{pool="remote_cache",kind="limit"}"#),
        32 << 20
    );
    for (command, words) in [
        ("topic create u -c local.retention.ms=-1", "keeps more than retention.ms=604800000"),
        ("topic config set t local.retention.ms=1001", "keeps more than retention.ms=1000"),
        ("topic config set t local.retention.bytes=1001", "keeps more than retention.bytes=1000"),
        ("topic config set t remote.storage.enable=false", "remote.log.delete.on.disable=true"),
    ] {
        assert_rejected(&site, command, words);
    }
    for command in [
        "topic config set t retention.ms=500",
        "topic create local -c remote.storage.enable=false -c local.retention.ms=-1",
        "topic create backup -c cleanup.policy=compact -c remote.storage.enable=true",
        &format!("topic config set t {DISCARDING}"),
        "cluster config set log.cleanup.policy=compact log.local.retention.ms=7",
        "topic config set t remote.storage.enable=true",
    ] {
        site.ok(command);
    }
    assert_eq!(setting(&site, "backup", "local.retention.ms"), "7");
}

#[test]
fn enabling_a_topic_needs_a_bucket() {
    let enabling =
        ["topic create u -c remote.storage.enable=true", "topic config set t remote.storage.enable=TRUE"];
    let mut site = Tiered::one_node(&["remote.log.storage.url="]);
    site.ok("topic create t -c local.retention.ms=-1");
    assert_eq!(setting(&site, "t", "remote.storage.enable"), "false");
    site.ok("topic config set t remote.storage.enable=false cleanup.policy=compact");
    for command in enabling {
        assert_rejected(&site, command, "set remote.log.storage.url");
        assert_rejected(&site, &format!("{command} --dry-run"), "set remote.log.storage.url");
    }

    // A hold does not delay tiered storage.
    site.ok("cluster config set feature.levels.hold=true");
    site.arguments = arguments(&site.bucket, &[]);
    site.restart();
    for command in enabling.iter() {
        site.ok(command);
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_node_without_the_url_keeps_the_rules_and_does_not_start_with_released_records() {
    let mut site = Tiered::one_node(&[]);
    site.ok("topic create t -c deletion.protection=true");
    site.ok("topic create u");
    site.ok("tier flush");
    site.arguments = arguments(&site.bucket, &["remote.log.storage.url="]);
    site.restart();
    assert_rejected(
        &site,
        "topic config set u remote.storage.enable=false",
        "remote.log.delete.on.disable=true",
    );
    assert_rejected(&site, &format!("topic config set t {DISCARDING}"), "could delete records");
    assert_eq!(setting(&site, "u", "remote.storage.enable"), "true");

    site.arguments = arguments(&site.bucket, &[]);
    site.restart();
    site.create_released("cold", 10, 10);
    site.stop(0, StopMode::Stopped);
    let mut without_url = site.cluster.arguments(0);
    without_url.push(format!("--data-dir={}", site.data(0).display()));
    let failure =
        Broker::try_start(&Vec::from_iter(without_url.iter().map(String::as_str))).err().expect("no start");
    assert!(failure.log.contains(&format!("set remote.log.storage.url={}", site.url())), "{}", failure.log);
}

#[test]
#[ignore = ".ci/run cluster"]
fn released_records_in_a_compacted_topic_are_reported_until_they_are_trimmed() {
    let mut site = Tiered::one_node(&[]);
    site.create_released("t", 10, 10);
    // No request can reject a change of the broker's file.
    site.arguments = arguments(&site.bucket, &["log.cleanup.policy=compact"]);
    site.restart();
    eventually("the status has the problem", || {
        let status = site.run("tier status t -O json");
        !status.success && status.stdout.contains("trim the topic to its local start")
    });
    site.assert_log("t", 0..10);
    site.ok("topic config set t cleanup.policy=compact,delete retention.ms=-1");
    site.ok("topic trim t --before 10 --yes");
    eventually("the problem is gone", || site.run("tier status t").success);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_mirror_leaves_tiering_to_each_cluster() {
    let tiered = Tiered::one_node(&[]);
    let plain = Node::start(&[]);
    tiered.ok("topic create cold -p 1 -c remote.storage.enable=true -c local.retention.ms=60000");
    assert!(tiered.ok("cluster export").contains("remote.storage.enable"));
    plain.mirror(&tiered);
    plain.wait_for_topic("cold", |it| it["lag"] == 0);
    assert_eq!(setting(&plain, "cold", "remote.storage.enable"), "false");
    assert_eq!(setting(&plain, "cold", "local.retention.ms"), "-2");

    let source = Node::start(&[]);
    source.ok("topic create warm -p 1");
    tiered.mirror(&source);
    tiered.wait_for_topic("warm", |it| it["lag"] == 0);
    assert_eq!(setting(&tiered, "warm", "remote.storage.enable"), "true");
    tiered.ok("topic config set warm local.retention.ms=100");
    source.write("warm", "k=1");
    tiered.wait_until_released("warm", 1);
    source.ok("topic config set warm cleanup.policy=compact");
    tiered.wait_for_status(|it| it.to_string().contains("cannot become compacted"));
    assert_eq!(setting(&tiered, "warm", "cleanup.policy"), "delete");
}
