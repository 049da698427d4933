//! The checks before and after a cutover: exit code 0 means that it is safe to go on.

use log_store::batch::{BatchBuilder, TRANSACTIONAL_BIT, marker::Marker};
use serde_json::{Value, json};

use super::{
    Running, batch, batch_with,
    scripted::Scripted,
    site::{Node, Site},
};
use crate::support::{
    http::{each, ok},
    peer::now_ms,
    wait::eventually,
};

const KAFKA_STORAGE_ERROR: i16 = 56;
const NO_REBALANCE_DELAY: &str = "group.initial.rebalance.delay.ms=0";

/// Runs a command, and checks its exit code and a part of its output.
#[track_caller]
pub(super) fn expect(site: &Site, line: &str, code: i32, words: &str) {
    let ran = site.run(line);
    let printed = format!("{}{}", ran.stdout, ran.stderr);
    assert!(ran.code == Some(code) && printed.contains(words), "{line}: {:?}\n{printed}", ran.code);
}

fn wait_for_uncopied(site: &Site, groups: Value) {
    site.wait_for_status(|status| {
        status["uncopied_groups"].is_array() && each(&status["uncopied_groups"], "group") == groups
    });
}

/// The topic `t` has five records, and the group `g` is at offset 1 in both clusters.
fn with_copied_group(source: &Site, target: &Site) {
    source.ok("topic create t");
    source.write("t", "a b c d e");
    source.commit("g", "t", 1);
    target.mirror(source);
    target.wait_for_offset("g", "t", 1);
}

#[test]
#[ignore = ".ci/run long"]
fn a_wait_ends_with_the_offsets_of_a_later_reading() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("topic create t");
    source.write("t", "a b c");
    let settings = "--exclude-groups other --set consumer.offset.sync.ms=3600000";
    target.ok(&format!("mirror create m --from {} {settings}", source.bootstrap()));
    expect(&target, "mirror wait m", 0, "caught up");
    assert_eq!(target.read("t").end, 3);

    for offset in [1, 3] {
        source.commit("g", "t", offset);
        expect(&target, "mirror wait m --group g", 0, "stopped and equal");
        assert_eq!(target.committed("g", "t").0, offset);
    }
    expect(&target, "mirror wait m --group absent", 3, "no such group");
    expect(&target, "mirror wait m --group other", 3, "groups.exclude");
    expect(&target, "mirror wait absent", 3, "no mirror");
    target.ok("mirror pause m");
    expect(&target, "mirror wait m --group g --wait 1s", 6, "");
}

#[test]
#[ignore = ".ci/run long"]
fn an_open_transaction_holds_up_no_other_topic_or_group() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    with_copied_group(&source, &target);
    source.ok("topic create other");
    let mut producer = source.producer("job");
    assert_eq!(source.write_in(&mut producer, "other", "a"), 0);
    target.wait_for_topic("other", |topic| topic["open_transactions"] == 1 && topic["behind_ms"].is_i64());

    source.commit("g", "t", 3);
    target.wait_for_offset("g", "t", 3);
    source.commit("g", "t", 5);
    target.ok("mirror promote m t");
    assert_eq!(target.committed("g", "t").0, 5);
    assert_eq!(target.status()["groups_ahead"], json!([]));
}

/// The group `g` reads `in` and writes `out`. Its offset is committed, and the marker of `out` is still being written.
#[test]
#[ignore = ".ci/run long"]
fn an_offset_waits_for_the_marker_of_its_output() {
    let source = Scripted::start();
    let target = Node::start(&[]);
    source.script().topic("in").write("a b").committed = Some(1);
    source.script().topic("out").write("A");
    target.mirror(&source);
    target.wait_for_copy(&source, "out", 1);
    target.wait_for_offset("g", "in", 1);

    {
        let mut script = source.script();
        let transactional = BatchBuilder::default().producer(7, 0, 0).attributes(TRANSACTIONAL_BIT);
        script.topic("out").append(batch_with(transactional, "B"));
        script.topic("in").committed = Some(2);
    }
    target.wait_for_topic("out", |topic| topic["open_transactions"] == 1);
    let marker = Marker { commits: true, coordinator_epoch: 0 }.into_batch(7, 0, now_ms());
    source.script().topic("out").append(marker).is_throttled = true;
    target.wait_for_status(|status| status["offsets_age_ms"].as_i64() > Some(8000));
    assert_eq!(target.committed("g", "in").0, 1);

    source.script().topic("out").is_throttled = false;
    target.wait_for_offset("g", "in", 2);
}

#[test]
#[ignore = ".ci/run long"]
fn a_stopped_group_passes_a_partition_with_an_error_and_a_failover_names_it() {
    let source = Scripted::start();
    let mut target = Node::start(&[]);
    source.script().topic("in").write("a b c").committed = Some(1);
    source.script().topic("broken").write("A");
    target.mirror(&source);
    target.wait_for_copy(&source, "broken", 1);
    target.wait_for_offset("g", "in", 1);

    source.script().topic("broken").write("B").error_code = KAFKA_STORAGE_ERROR;
    source.script().topic("in").committed = Some(2);
    target.wait_for_offset("g", "in", 2);
    assert_eq!(target.status()["groups_ahead"], json!(["g"]));
    source.script().topic("broken").error_code = 0;
    target.wait_for_status(|status| status["groups_ahead"] == json!([]));

    source.script().topic("broken").write("C").error_code = KAFKA_STORAGE_ERROR;
    source.script().topic("in").committed = Some(3);
    target.ok("mirror promote m in");
    assert_eq!(target.committed("g", "in").0, 3);
    drop(source);
    target.restart();
    expect(&target, "mirror failover m --dry-run", 0, "group 'g' got its last offsets while");
}

#[test]
#[ignore = ".ci/run long"]
fn a_group_that_returns_to_the_source_fails_the_checks_until_it_is_copied_again() {
    let source = Node::start(&[]);
    let mut target = Node::start(&[]);
    with_copied_group(&source, &target);
    // The source stays below the trial's commit, so only its history shows that the group has moved on.
    target.commit("g", "t", 4);
    source.commit("g", "t", 2);
    eventually("the status fails", || target.run("mirror status m").code == Some(6));

    target.restart();
    expect(&target, "mirror wait m --group g --wait 3s", 6, "mirror recopy m g");
    assert_eq!(target.metric("uncopied_groups"), Some(1.0));
    for line in ["mirror status m", "mirror promote m", "mirror promote m t --dry-run"] {
        expect(&target, line, 6, "mirror recopy m g");
    }
    assert_promotion_times_out(&target);
    expect(&target, "mirror failover m --dry-run", 0, "group 'g' resumes");

    expect(&target, "mirror recopy m g", 2, "--yes");
    expect(&target, "mirror recopy m g --dry-run", 0, "would be replaced");
    assert_eq!(target.committed("g", "t").0, 4);
    expect(&target, "mirror recopy m g --yes", 0, "replaced");
    assert_eq!(target.committed("g", "t").0, 2);
    target.ok("mirror status m");
    source.commit("g", "t", 3);
    target.wait_for_offset("g", "t", 3);
}

/// The brokers hold a promotion up themselves, for a client that does not look at the status.
fn assert_promotion_times_out(target: &Site) {
    ok(&target.urls[0], "POST /v1/mirrors/m/promote", json!({"timeout_ms": 2000}));
    target.wait_for_topic("t", |topic| {
        topic["state"] == "mirroring" && topic["note"].as_str().is_some_and(|note| note.contains("group 'g'"))
    });
}

#[test]
#[ignore = ".ci/run long"]
fn a_moved_group_is_fine_and_one_with_members_in_the_way_is_not() {
    let source = Node::start(&[]);
    let mut target = Node::start(&[NO_REBALANCE_DELAY]);
    with_copied_group(&source, &target);
    // It has moved, and seeks back here.
    target.commit("g", "t", 0);
    expect(&target, "mirror wait m --group g --wait 3s", 6, "has committed other offsets here");
    target.restart();
    target.ok("mirror wait m");

    target.ok("topic create local");
    let member = Running::start(&mut target.command("consume local -g joined"));
    eventually("the group has a member", || target.ok("group list").contains("Stable"));
    source.commit("joined", "t", 2);
    wait_for_uncopied(&target, json!(["joined"]));
    expect(&target, "mirror recopy m joined --yes", 1, "stop them first");
    drop(member);

    target.ok("mirror set m groups.exclude=joined");
    target.ok("mirror status m");
    target.ok("mirror promote m");
    assert_eq!(target.committed("g", "t").0, 0);
}

#[test]
#[ignore = ".ci/run long"]
fn a_share_group_can_be_awaited_and_copied_again() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    let finish = |site: &Site, limit: u32| {
        let receive = format!("POST /v1/queues/q/receive?topic=jobs&limit={limit}&wait=20");
        let records = ok(&site.urls[0], &receive, Value::Null)["records"].take();
        ok(&site.urls[0], "POST /v1/queues/q/ack", json!({"receipts": each(&records, "receipt")}));
        each(&records, "value")
    };
    source.ok("topic create jobs");
    source.ok("group config q share.auto.offset.reset=earliest");
    source.write("jobs", "a b c d e");
    assert_eq!(finish(&source, 1), json!(["a"]));
    target.mirror(&source);
    target.ok("mirror wait m --group q --wait 120s");

    target.ok("queue seek q jobs --to 4 --yes");
    assert_eq!(finish(&source, 1), json!(["b"]));
    wait_for_uncopied(&target, json!(["q"]));
    target.ok("mirror recopy m q --yes");
    target.fail_over();
    assert_eq!(finish(&target, 10), json!(["c", "d", "e"]));
}

#[test]
#[ignore = ".ci/run long"]
fn a_dry_run_lists_all_that_a_promotion_would_wait_for() {
    let source = Node::start(&[NO_REBALANCE_DELAY]);
    let target = Node::start(&[]);
    with_copied_group(&source, &target);
    target.ok("topic create taken");
    source.ok("topic create open busy consumed taken");
    let mut producer = source.producer("p");
    assert_eq!(source.write_in(&mut producer, "open", "a"), 0);
    source.commit("reader", "consumed", 0);
    let _member = Running::start(&mut source.command("consume consumed -g reader"));
    eventually("the group has a member", || source.ok("group list").contains("Stable"));
    target.wait_for_copy(&source, "open", 1);

    expect(&target, "mirror promote m t --dry-run", 0, "would succeed");
    expect(&target, "mirror wait m --group reader --wait 3s", 6, "still has members");
    target.commit("g", "t", 2);
    source.commit("g", "t", 3);
    let ran = std::thread::scope(|scope| {
        let dry_run = scope.spawn(|| target.run("mirror promote m --dry-run -O json"));
        eventually("the dry run ends", || source.write("busy", "more") >= 0 && dry_run.is_finished());
        dry_run.join().expect("a result")
    });
    assert_eq!(ran.code, Some(6), "{}", ran.stderr);
    let listed = &serde_json::from_str::<Value>(&ran.stdout).expect("JSON")["data"];
    let kinds = json!(["missing_topic", "uncopied_group", "active_group", "open_transaction", "writes"]);
    assert_eq!(each(listed, "kind"), kinds, "{listed:#}");
    assert_eq!(each(listed, "topics"), json!([["taken"], ["t"], ["consumed"], ["open"], ["busy"]]));
    assert_eq!(each(&target.status()["topics"], "state"), Value::from(vec!["mirroring"; 4]));
}

#[test]
#[ignore = ".ci/run long"]
fn a_providers_topics_are_copied_only_by_name() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("topic create t _schemas __metrics _confluent-metrics");
    expect(
        &target,
        &format!("mirror create m --from {}", source.bootstrap()),
        0,
        "__metrics, _confluent-metrics",
    );
    target.ok("mirror wait m");
    assert_eq!(each(&target.status()["topics"], "name"), json!(["_schemas", "t"]));

    // A copy that has begun goes on, like that of an earlier release.
    target.ok("mirror set m topics=.*,__metrics");
    target.wait_for_copy(&source, "__metrics", 1);
    target.ok("mirror set m --unset topics");
    let mut producer = source.producer("p");
    assert_eq!(source.write_in(&mut producer, "__metrics", "a"), 0);
    target.wait_for_topic("__metrics", |topic| topic["open_transactions"] == 1);

    let remedy = "mirror failover m __metrics --yes";
    expect(&target, "mirror promote m --wait 3s", 6, remedy);
    target.ok(remedy);
    source.end(&producer, true);
    target.ok("mirror promote m");
    target.ok("mirror status m");
    target.ok("mirror delete m");
}

#[test]
#[ignore = ".ci/run long"]
fn late_writes_fail_the_checks_and_make_a_deletion_ask() {
    let mut source = Node::start(&[]);
    let target = Node::start(&[]);
    with_copied_group(&source, &target);
    target.fail_over();
    target.write("t", "ours");
    target.ok("mirror verify m");

    source.write("t", "late later");
    expect(&target, "mirror delete m", 2, "2 offsets");
    expect(&target, "mirror verify m", 6, "2 offsets");
    let topic = target.wait_for_topic("t", |topic| topic["lag"] == 2);
    assert_eq!(topic["ends"], json!([5]));
    expect(&target, "mirror status m", 6, "2 offsets");
    assert_eq!(target.metric("late_offsets"), Some(2.0));

    source.broker.kill();
    expect(&target, "mirror delete m", 2, "2 offsets");
    expect(&target, "mirror delete m --dry-run", 0, "would be deleted");
    target.ok("mirror delete m --yes");
}

#[test]
#[ignore = ".ci/run long"]
fn neither_a_source_that_follows_nor_a_lost_one_keeps_a_mirror() {
    let mut source = Node::start(&[]);
    let target = Node::start(&[]);
    with_copied_group(&source, &target);
    target.fail_over();
    let ours = batch("ours too");
    for site in [&target, &source] {
        assert_eq!(site.produce("t", 0, &ours), (0, 5));
    }
    target.write("t", "newest");
    let counts = ok(&target.urls[0], "GET /v1/mirrors/m/late-writes", Value::Null);
    assert_eq!(counts, json!({"topics": {"t": 0}}));

    source.broker.kill();
    expect(&target, "mirror delete m", 0, "cannot be checked");
}

#[test]
#[ignore = ".ci/run long"]
fn the_checks_work_through_every_node() {
    let source = Node::start(&[]);
    let (_nodes, target) = Site::three_nodes();
    with_copied_group(&source, &target);
    let through =
        |node: usize| Site { brokers: target.brokers.clone(), urls: vec![target.urls[node].clone()] };

    for (node, offset) in [(0, 2), (1, 3), (2, 4)] {
        target.commit("g", "t", 5);
        source.commit("g", "t", offset);
        wait_for_uncopied(&through(node), json!(["g"]));
        through(node).ok("mirror recopy m g --yes");
        through(node).ok("mirror wait m --group g");
        assert_eq!(target.committed("g", "t").0, offset);
    }
    target.ok("mirror promote m");
    target.write("t", "ours");
    source.write("t", "late");
    for node in 0..3 {
        expect(&through(node), "mirror verify m", 6, "1 offset");
    }
}
