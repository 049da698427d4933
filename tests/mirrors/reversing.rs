//! `mirror reverse`: the first site follows the second one after a failover, and keeps the records that both have.

use std::{fs, path::Path};

use serde_json::{Value, json};

use super::{
    POLICY_VIOLATION, batch,
    site::{Node, Site},
};
use crate::support::{
    http::{each, ok, send_json},
    toolchain::{self, Printed},
    wait::eventually,
};

pub(super) fn reverse_line(source: &Site, options: &str) -> String {
    format!("mirror reverse m --from {} --set consumer.offset.sync.ms=100 {options}", source.bootstrap())
}

fn reverse(site: &Site, source: &Site, options: &str) -> Printed {
    site.run(&reverse_line(source, options))
}

pub(super) fn saved(file: &Path) -> Vec<Value> {
    let text = fs::read_to_string(file).expect("the saved records");
    text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

#[track_caller]
fn assert_fails(ran: &Printed, code: i32, words: &str) {
    assert!(ran.code == Some(code) && ran.stderr.contains(words), "{:?}: {}", ran.code, ran.stderr);
}

/// Two sites, of which the second has taken `t` over after the records `a b`. Then the first one has got `lost`.
fn after_failover() -> (Node, Node) {
    let first = Node::start(&[]);
    let second = Node::start(&[]);
    first.ok("topic create t -p 1");
    first.write("t", "a b");
    second.mirror(&first);
    second.wait_for_copy(&first, "t", 1);
    second.fail_over();
    first.write("t", "lost");
    second.write("t", "c d");
    (first, second)
}

#[test]
fn the_first_site_saves_what_only_it_has_and_copies_what_is_new() {
    let first = Node::start(&[]);
    let second = Node::start(&[]);
    first.ok("topic create t -p 1 -c deletion.protection=true");
    first.ok("topic create quiet -p 1");
    first.write("t", &"x".repeat(100_000));
    first.write("quiet", "a b");
    first.commit("g", "quiet", 1);
    second.mirror(&first);
    second.wait_for_offset("g", "quiet", 1);

    // The failover aborts this transaction, and the first site commits it.
    let mut producer = first.producer("spanning");
    assert_eq!(first.write_in(&mut producer, "t", "spanning"), 0);
    second.wait_for_topic("t", |topic| topic["open_transactions"] == 1);
    second.fail_over();
    first.end(&producer, true);
    first.wait_until_stable("t");
    first.write_transactions("t");
    first.write("t", "k=late");
    first.commit("g", "t", 8);
    first.commit("g", "quiet", 2);
    first.commit("local", "t", 8);

    second.write("t", "new");
    second.write("quiet", "c");
    second.commit("g", "t", 1);
    second.ok("topic add-partitions quiet --partitions 2");
    second.ok("topic create added -p 1");
    second.write("added", "a");
    second.ok("mirror delete m --yes");

    let preview = first.ok(&reverse_line(&second, "--dry-run -O csv"));
    assert!(preview.contains("\nt,3,1,0,would be adopted,"), "{preview}");
    assert_fails(&reverse(&first, &second, "--yes"), 2, "only this cluster has 4 records");
    assert_eq!(first.status(), Value::Null);

    let file = first.folder.path().join("lost.jsonl");
    let options = format!("--yes --save-to {}", file.display());
    first.ok(&reverse_line(&second, &options));
    let records = Value::from(saved(&file));
    assert_eq!(each(&records, "value"), json!(["spanning", "committed", "aborted", "late"]));
    assert_eq!(each(&records, "uncommitted"), json!([null, null, "aborted", null]));

    for (topic, partitions) in [("t", 1), ("quiet", 2), ("added", 1)] {
        first.wait_for_copy(&second, topic, partitions);
    }
    assert!(first.metric("copied_bytes_total").is_some_and(|bytes| bytes < 1000.0));
    first.wait_for_offset("g", "t", 1);
    first.wait_for_offset("g", "quiet", 1);
    assert_eq!(first.committed("local", "t").0, 2);
    assert_eq!(first.produce("t", 0, &batch("a")).0, POLICY_VIOLATION);
    first.ok("mirror status m");
    eventually("the spare topic is deleted", || !first.ok("topic list").contains("__reverse"));

    first.ok(&reverse_line(&second, &options));
    assert_eq!(saved(&file).len(), 4);

    first.fail_over();
    first.ok(&format!("produce t --jsonl -F {}", file.display()));
    assert_eq!(first.read("t").records().last(), Some(&(7, "late".to_owned())));
    assert!(!first.run("topic delete t --yes").success);
}

#[test]
#[ignore = ".ci/run long"]
fn the_sites_change_places_again_and_again() {
    let (first, second) = after_failover();
    let file = first.folder.path().join("lost.jsonl");
    first.ok(&reverse_line(&second, &format!("--yes --save-to {}", file.display())));
    assert_fails(&reverse(&second, &first, "--yes"), 6, "Promote it or fail it over there");

    let mut sites = [&first, &second];
    for round in 0..3 {
        let [standby, active] = sites;
        standby.wait_for_copy(active, "t", 1);
        standby.ok("mirror promote m");
        standby.write("t", &format!("round{round}"));

        // The site that has the newer records must not give them up.
        assert_fails(&reverse(standby, active, "--yes"), 6, "reverse at the source instead");
        active.ok(&reverse_line(standby, "--yes"));
        sites.reverse();
    }
    second.wait_for_copy(&first, "t", 1);
    assert_eq!(second.read("t").listing(), "0:a 1:b 2:c 3:d 4:round0 5:round1 6:round2");
}

#[test]
#[ignore = ".ci/run long"]
fn nothing_is_truncated_without_proof_a_new_file_and_stopped_groups() {
    let (mut first, second) = after_failover();
    let file = first.folder.path().join("lost.jsonl");
    let options = format!("--yes --save-to {}", file.display());

    for site in [&first, &second] {
        site.ok("topic create namesake -p 1");
    }
    assert_fails(&reverse(&first, &second, &options), 6, "topic 'namesake' cannot be mirrored");
    first.ok("topic delete namesake --yes");

    first.commit("g", "t", 1);
    let member = super::Running::start(&mut first.command("consume t -g g"));
    eventually("the member has joined", || first.committed("g", "t").0 == 3);
    assert_fails(&reverse(&first, &second, &options), 1, "group 'g' is consuming topic 't'");
    drop(member);
    eventually("the member has left", || reverse(&first, &second, "--dry-run").success);
    assert_eq!(first.status(), Value::Null);

    // The topics stay blocked, also across a restart, until the operator gives up.
    fs::write(&file, "an earlier save\n").expect("a file");
    assert_fails(&reverse(&first, &second, &options), 2, "has other contents");
    assert_eq!(fs::read_to_string(&file).expect("the file"), "an earlier save\n");
    first.restart();
    assert_eq!(first.produce("t", 0, &batch("x")).0, POLICY_VIOLATION);
    assert_fails(&first.run("mirror status m"), 6, "repeat that command");

    ok(&first.urls[0], "POST /v1/mirrors/m/adopt", json!({"ends": {"t": [2]}}));
    first.wait_for_status(|status| status["skipped"]["t"].as_str().is_some_and(|it| it.contains("repeat")));
    assert_eq!(send_json(&first.urls[0], "POST /v1/mirrors/m/adopt", json!({"ends": {"t": []}})).0, 400);

    first.ok("mirror failover m --yes");
    eventually("the topic is released", || first.produce("t", 0, &batch("more")).0 == 0);
    assert_eq!(first.read("t").listing(), "0:a 1:b 2:lost 3:more");
}

#[test]
#[ignore = ".ci/run long"]
fn the_copy_goes_on_where_the_second_site_has_trimmed_its_log() {
    let (first, second) = after_failover();
    second.ok("topic trim t --before 3 --yes");
    first.ok("topic add-partitions t --partitions 2");
    assert_eq!(first.produce("t", 1, &batch("elsewhere")).0, 0);

    let file = first.folder.path().join("lost.jsonl");
    let printed = first.ok(&reverse_line(&second, &format!("--yes --save-to {} -O csv", file.display())));
    assert!(printed.contains("\nt,2,0,1,adopted,"), "{printed}");
    assert_eq!(each(&saved(&file).into(), "value"), json!(["lost", "elsewhere"]));
    let status = first.wait_for_topic("t", |topic| topic["lag"] == 0);
    assert_eq!((&status["partitions"], &status["missed"]), (&json!(1), &json!(1)));
    assert_eq!(first.read("t").records().last(), Some(&(3, "d".to_owned())));
}

#[test]
#[ignore = ".ci/run long"]
fn a_value_that_a_truncated_record_has_replaced_comes_back() {
    let first = Node::start(&["log.cleaner.backoff.ms=100"]);
    let second = Node::start(&["log.cleaner.backoff.ms=100"]);
    first.ok(
        "topic create t -p 1 -c cleanup.policy=compact -c segment.ms=100 -c min.cleanable.dirty.ratio=0.01",
    );
    first.write("t", "k=kept");
    first.write("t", "other=a");
    second.mirror(&first);
    second.wait_for_copy(&first, "t", 1);
    second.fail_over();
    eventually("the value is compacted away", || {
        first.write("t", "k=lost");
        !first.read("t").listing().contains("kept")
    });
    first.ok("topic config set t min.compaction.lag.ms=3600000");

    let file = first.folder.path().join("lost.jsonl");
    first.ok(&reverse_line(&second, &format!("--yes --save-to {}", file.display())));
    eventually("the partition is copied again", || first.read("t").listing() == "0:kept 1:a");
}

#[test]
#[ignore = ".ci/run long"]
fn a_tiered_topic_is_truncated_after_its_last_records_were_uploaded() {
    let bucket = tempfile::tempdir().expect("a directory");
    let url = format!("remote.log.storage.url=file://{}", bucket.path().display());
    let first = Node::start(&[&url, "log.retention.check.interval.ms=100"]);
    let second = Node::start(&[]);
    first.ok("topic create t -p 1 -c remote.storage.enable=true -c local.retention.ms=1 -c segment.ms=100");
    first.write("t", "a b");
    second.mirror(&first);
    second.wait_for_copy(&first, "t", 1);
    second.fail_over();
    first.write("t", "lost");
    first.ok("tier flush t");
    second.write("t", "c");

    let file = first.folder.path().join("lost.jsonl");
    first.ok(&reverse_line(&second, &format!("--yes --save-to {}", file.display())));
    first.wait_for_copy(&second, "t", 1);
    first.ok("tier flush t");
    first.ok("tier verify t");
    assert_eq!(first.read("t").listing(), "0:a 1:b 2:c");
}

#[test]
#[ignore = ".ci/run long"]
fn schemas_and_amqp_queues_outlast_the_truncation() {
    let first = Node::start(&[]);
    let second = Node::start(&[]);
    let register = |site: &Site, subject: &str, schema: &str| {
        let ran = toolchain::run(&mut site.command(&format!("schema register {subject} -")), schema);
        assert!(ran.success, "{}", ran.stderr);
    };
    register(&first, "shared", "\"int\"");
    first.ok("queue create mail --protocol amqp");
    first.write("mail", "a");
    second.mirror(&first);
    for topic in ["_schemas", "mail"] {
        second.wait_for_copy(&first, topic, 1);
    }
    second.ok("mirror promote m");
    register(&first, "lost", "\"long\"");
    register(&second, "new", "\"string\"");
    first.write("mail", "lost");
    second.write("mail", "b");

    let file = first.folder.path().join("lost.jsonl");
    first.ok(&reverse_line(&second, &format!("--yes --save-to {}", file.display())));
    first.ok("mirror promote m");
    register(&first, "last", "\"float\"");
    assert_eq!(ok(&first.urls[0], "GET /subjects", Value::Null), json!(["last", "new", "shared"]));

    let queues = ok(&first.urls[0], "GET /v1/amqp/queues", Value::Null);
    assert_eq!(each(&queues["queues"], "name"), json!(["mail"]));
    assert_eq!(first.read("mail").listing(), "0:a 1:b");
}

#[test]
#[ignore = ".ci/run long"]
fn a_reversal_leaves_a_providers_topics_alone() {
    let (first, second) = after_failover();
    first.ok("topic create __metrics -p 1");
    first.write("__metrics", "here");
    second.ok("topic create __metrics _confluent-metrics -p 1");

    let preview = reverse(&first, &second, "--dry-run -O name");
    assert!(preview.success, "{}", preview.stderr);
    assert_eq!(preview.stdout, "t\n");
    assert!(preview.stderr.contains("left out: __metrics, _confluent-metrics"), "{}", preview.stderr);
}
