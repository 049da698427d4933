//! `group seek --to-committed` and `--undo`, and the history behind them.

use std::{
    thread::sleep,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use alluvium::protocol::messages::offset_commit::OffsetCommitRequest;
use serde_json::{Value, json};

use super::{CliOutput, Running, run_with, topic_at};
use crate::{
    console::{PASSWORD, call_as, start_secured},
    support::{
        broker::{Broker, LAST_RELEASE, earlier, program},
        cluster::{Cluster, StopMode},
        http::{ok, send_json},
        ports::free_addresses,
        wait::{eventually, wait_for},
        wire::Wire,
    },
};

const OFTEN: &str = "--set=offsets.history.interval.ms=100";
const SMALL: &str = "--set=offsets.topic.num.partitions=3";
const HTTP: &str = "--set=http.listen=127.0.0.1:0";

#[track_caller]
pub(super) fn succeed(at: &str, line: &str) -> CliOutput {
    let ran = run_with(at, line, "");
    assert_eq!(ran.code, 0, "{line}: {ran:?}");
    ran
}

#[track_caller]
fn assert_fails(at: &str, line: &str, code: i32, text: &str) {
    let ran = run_with(at, line, "");
    assert!(ran.code == code && ran.stderr.contains(text), "{line}: {ran:?}");
}

/// The group's offsets, in the order of topics and partitions.
pub(super) fn offsets(at: &str, group: &str) -> Vec<i64> {
    let exported = succeed(at, &format!("group export {group}")).stdout;
    exported
        .lines()
        .map(|line| line.rsplit(' ').next().expect("a field").parse().expect("an offset"))
        .collect()
}

fn commit_request(group: &str, topic: &str, offsets: &[i64]) -> OffsetCommitRequest {
    let mut partitions = Vec::new();
    for (partition_index, &committed_offset) in (0..).zip(offsets) {
        partitions
            .push(make!(offset_commit::OffsetCommitRequestPartition { partition_index, committed_offset }));
    }
    let topics = vec![make!(offset_commit::OffsetCommitRequestTopic { name: topic.into(), partitions })];
    make!(offset_commit::OffsetCommitRequest { group_id: group.into(), topics })
}

/// Commits in the first partitions, as a consumer that calls `assign()` does. `at` lists the nodes.
pub(super) fn commit(at: &str, group: &str, topic: &str, offsets: &[i64]) {
    let request = commit_request(group, topic, offsets);
    let find = make!(find_coordinator::FindCoordinatorRequest { key: group.into() });
    eventually("the commit succeeds", || {
        at.split(',').filter_map(Wire::try_open).any(|mut wire| {
            wire.call(&find, 3);
            wire.call(&request, 8).topics[0].partitions.iter().all(|partition| partition.error_code == 0)
        })
    });
}

/// A time after everything that has happened, and before everything that follows.
fn now_ms() -> i64 {
    sleep(Duration::from_millis(20));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a time");
    sleep(Duration::from_millis(20));
    now.as_millis() as i64
}

fn offsets_in(reply: &Value) -> Vec<i64> {
    reply["offsets"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|item| item["offset"].as_i64().expect("an offset"))
        .collect()
}

/// Waits until the history has these offsets, and returns a time at which it has them.
#[track_caller]
fn recorded(http: &str, group: &str, expected: &[i64]) -> i64 {
    wait_for(|| {
        let time_ms = now_ms();
        let (_, reply) =
            send_json(http, &format!("GET /v1/groups/{group}/history?at={time_ms}"), Value::Null);
        (offsets_in(&reply) == expected).then_some(time_ms)
    })
}

fn history_end(http: &str) -> i64 {
    let (_, topic) = send_json(http, "GET /v1/topics/__offset_history", Value::Null);
    topic["partitions"][0]["end"].as_i64().unwrap_or(0)
}

#[test]
fn a_group_returns_to_its_earlier_offsets_and_a_seek_is_undone() {
    let broker = Broker::ephemeral_with(&[OFTEN, SMALL, HTTP]);
    let at = &*broker.bootstrap;
    topic_at(at, "orders", 40);
    commit(at, "billing", "orders", &[3, 4]);
    let good_ms = recorded(&broker.http, "billing", &[3, 4]);
    commit(at, "billing", "orders", &[15, 16]);
    recorded(&broker.http, "billing", &[15, 16]);
    assert_fails(at, "group seek billing --undo", 3, "no seek has moved group 'billing'");

    let back = succeed(at, &format!("group seek billing --to-committed @{good_ms}"));
    assert!(back.stderr.contains("using the offsets that were recorded at 20"), "{back:?}");
    assert_eq!(offsets(at, "billing"), [3, 4]);

    succeed(at, "group seek billing --undo --yes");
    assert_eq!(offsets(at, "billing"), [15, 16]);
    assert_fails(at, "group seek billing --undo", 2, "the undo replays 24 records");
    assert_eq!(offsets(at, "billing"), [15, 16], "a script must confirm an undo");
    succeed(at, "group seek billing --undo --yes");
    assert_eq!(offsets(at, "billing"), [3, 4], "the second undo takes back the first");

    // The consumer goes on after a seek of one partition.
    succeed(at, "group seek billing --to start --topics orders:1");
    commit(at, "billing", "orders", &[9, 2]);
    succeed(at, "group seek billing --undo --yes");
    assert_eq!(offsets(at, "billing"), [9, 4]);

    assert_fails(at, "group seek billing --to-committed @-1h", 3, "the offset history begins at");
    assert_fails(at, "group seek billing --to-committed @2999-01-01T00:00Z", 2, "is in the future");
    assert_fails(at, "group seek billing --to-committed end", 2, "not a time");
    assert_fails(at, "group seek other --to-committed @-0s", 3, "no record of group 'other'");
    assert_eq!(offsets(at, "billing"), [9, 4]);
}

#[test]
#[ignore = ".ci/run long"]
fn a_running_consumer_reads_on_from_its_earlier_offsets() {
    let broker = Broker::ephemeral_with(&[OFTEN, SMALL, HTTP, "--set=group.initial.rebalance.delay.ms=0"]);
    let at = &*broker.bootstrap;
    topic_at(at, "orders", 8);
    commit(at, "billing", "orders", &[3, 4]);
    let good_ms = recorded(&broker.http, "billing", &[3, 4]);

    let mut consumer = Running::start(at, r"consume orders -g billing -f %v\n");
    assert_eq!(consumer.line(), "value 6");
    recorded(&broker.http, "billing", &[4, 4]);
    succeed(at, &format!("group seek billing --to-committed @{good_ms} --live"));
    assert_eq!(consumer.line(), "value 6");

    // The consumer never sees the first seek, until the second undo restores it.
    succeed(at, "group pause billing");
    succeed(at, "group seek billing --to 0 --topics orders:1");
    succeed(at, "group seek billing --undo --yes");
    assert_eq!(offsets(at, "billing"), [4, 4]);
    succeed(at, "group resume billing");
    succeed(at, "group seek billing --undo --live --yes");
    assert_eq!(consumer.line(), "value 1");
}

#[test]
#[ignore = ".ci/run cluster"]
fn history_follows_deletions_and_added_partitions() {
    let broker = Broker::ephemeral_with(&[OFTEN, SMALL, HTTP]);
    let (at, http) = (&*broker.bootstrap, &*broker.http);
    topic_at(at, "orders", 40);
    topic_at(at, "refunds", 40);
    commit(at, "billing", "orders", &[3]);
    commit(at, "billing", "refunds", &[5, 6]);
    let good_ms = recorded(http, "billing", &[3, 5, 6]);
    let back = format!("group seek billing --to-committed @{good_ms} --yes");

    // Partition 1 had no offset, and partition 2 did not exist.
    succeed(at, "topic add-partitions orders -p 3");
    assert_eq!(run_with(at, "produce orders --jsonl", "{\"value\":\"a\",\"partition\":2}\n").code, 0);
    succeed(at, "topic delete refunds --yes");
    topic_at(at, "refunds", 40);
    commit(at, "billing", "orders", &[10, 11, 1]);
    commit(at, "billing", "refunds", &[12, 13]);
    let warning = succeed(at, &back).stderr;
    assert!(
        warning.contains("not moving 3 partitions") && warning.contains("orders-1, refunds-0"),
        "{warning}"
    );
    assert_eq!(offsets(at, "billing"), [3, 11, 0, 12, 13]);
    assert_fails(at, &format!("{back} --topics refunds"), 3, "had no offset in these partitions");

    // The deletion records the last commit, even if no interval has ended since.
    commit(at, "billing", "orders", &[7]);
    succeed(at, "group delete billing --yes");
    let refusal = wait_for(|| {
        let ran = run_with(at, "group seek billing --to-committed @-0s --dry-run", "");
        ran.stderr.contains("they were deleted at").then_some(ran)
    });
    assert_eq!(refusal.code, 3);
    succeed(at, &back);
    assert_eq!(offsets(at, "billing"), [3]);
    assert_fails(at, "group seek billing --undo", 3, "replaced no offset");

    // Retention has overtaken the offset.
    commit(at, "billing", "orders", &[18]);
    succeed(at, "topic trim orders --before 8 --partitions 0 --yes");
    assert!(succeed(at, &back).stderr.contains("so 3 becomes 8"));

    for query in ["", "at=soon", "before=lunch", "at=-1m&before=seek"] {
        assert_eq!(send_json(http, &format!("GET /v1/groups/billing/history?{query}"), Value::Null).0, 400);
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn seeks_are_recorded_at_once_and_other_commits_each_interval() {
    let broker = Broker::ephemeral_with(&["--set=offsets.history.interval.ms=600000", SMALL, HTTP]);
    let (at, http) = (&*broker.bootstrap, &*broker.http);
    topic_at(at, "orders", 40);
    // As for the other internal topics, asking for it creates it.
    let topics = Some(vec![make!(metadata::MetadataRequestTopic { name: Some("__offset_history".into()) })]);
    let request = make!(metadata::MetadataRequest { topics, allow_auto_topic_creation: true });
    assert!(Wire::open(at).call(&request, 9).topics[0].is_internal);

    for offset in (10..20).rev() {
        commit(at, "billing", "orders", &[offset, offset]);
    }
    ok(http, "POST /v1/groups/billing/seek", json!({"topic": "orders", "to": "2"}));
    recorded(http, "billing", &[2, 2]);
    assert_eq!(history_end(http), 2, "one record before the seek, and one after it");

    // A tool that commits all the time.
    let mut tool = Wire::open_as(at, "adminclient-1");
    for offset in 0..100 {
        tool.call(&commit_request("billing", "orders", &[offset]), 8);
    }
    commit(at, "other", "orders", &[1]);
    succeed(at, "group seek other --to 0");
    recorded(http, "other", &[0]);
    assert_eq!(history_end(http), 22);
    assert_eq!(offsets_in(&ok(http, "GET /v1/groups/billing/history?before=seek", Value::Null)), [98]);
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_history_is_internal_and_expires() {
    let broker = Broker::ephemeral_with(&[OFTEN, SMALL, HTTP, "--set=log.retention.check.interval.ms=100"]);
    let (at, http) = (&*broker.bootstrap, &*broker.http);
    topic_at(at, "orders", 40);
    let features = succeed(at, "cluster features").stdout;
    commit(at, "billing", "orders", &[3, 4]);
    let good_ms = recorded(http, "billing", &[3, 4]);

    assert_eq!(succeed(at, "cluster features").stdout, features, "a downgrade is still possible");
    for line in ["topic list", "cluster export"] {
        assert!(!succeed(at, line).stdout.contains("__offset_history"), "{line}");
    }
    for line in ["produce __offset_history x", "topic add-partitions __offset_history -p 2"] {
        assert_ne!(run_with(at, line, "").code, 0, "{line}");
    }
    assert_eq!(history_end(http), 1, "unchanged offsets are not recorded again");

    succeed(at, "topic config set __offset_history retention.ms=1 --yes");
    eventually("the record expires", || {
        send_json(http, &format!("GET /v1/groups/billing/history?at={good_ms}"), Value::Null).0 == 404
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn history_needs_the_permissions_of_offset_fetch() {
    let broker = start_secured(&[OFTEN]);
    let at = &*broker.bootstrap;
    assert_eq!(run_with(at, "user create ann", PASSWORD).code, 0);
    for topic in ["orders", "secret"] {
        topic_at(at, topic, 10);
        commit(at, "billing", topic, &[3]);
    }
    succeed(at, "group seek billing --to 1");
    let get = |user, path: &str| call_as(&broker, user, &format!("GET /v1/{path}"), Value::Null);
    let paths = ["groups/billing/history?at=-0s", "groups/billing/history?before=seek"];
    eventually("the seek is recorded", || offsets_in(&get("admin", paths[0]).1) == [1, 1]);

    assert_eq!(paths.map(|path| get("ann", path).0), [403, 403]);
    succeed(at, "acl create ann describe group:billing topic:orders");
    for (path, offset) in paths.into_iter().zip([1, 3]) {
        let (_, reply) = get("ann", path);
        assert_eq!(reply["offsets"], json!([{"topic": "orders", "partition": 0, "offset": offset}]));
        assert_eq!(reply["without_offset"], json!([]));
    }

    let records = "topics/__offset_history/records?offset=start";
    succeed(at, "acl create ann read topic:__offset_history");
    assert_eq!(get("ann", records).0, 403);
    succeed(at, "acl create ann read topic:__consumer_offsets");
    assert_eq!(get("ann", records).0, 200);
}

fn node_settings() -> Vec<String> {
    [OFTEN, SMALL, HTTP].map(str::to_owned).into()
}

fn http_of(cluster: &Cluster, node: usize) -> String {
    cluster.nodes[node].as_ref().expect("a running node").http.clone()
}

/// Each node is killed in turn, so that the coordinator and the history's leader both fail.
#[test]
#[ignore = ".ci/run long"]
fn undo_and_history_survive_failovers() {
    let mut cluster = Cluster::start(&mut node_settings);
    let at = &*cluster.brokers();
    topic_at(at, "orders", 40);
    commit(at, "billing", "orders", &[3, 4]);
    let good_ms = recorded(&http_of(&cluster, 0), "billing", &[3, 4]);

    for node in 0..3 {
        let position = 10 + node as i64;
        commit(at, "billing", "orders", &[position, position]);
        ok(&http_of(&cluster, node), "POST /v1/groups/billing/seek", json!({"topic": "orders", "to": "1"}));
        cluster.end(node, StopMode::Killed);

        succeed(at, "group seek billing --undo --yes");
        assert_eq!(offsets(at, "billing"), [position, position]);
        recorded(&http_of(&cluster, (node + 1) % 3), "billing", &[position, position]);
        succeed(at, &format!("group seek billing --to-committed @{good_ms}"));
        assert_eq!(offsets(at, "billing"), [3, 4]);

        cluster.start_all(&mut node_settings);
        succeed(at, "cluster health --wait");
    }
}

#[test]
#[ignore = ".ci/run system"]
fn nodes_of_two_versions_share_the_history() {
    let mut cluster = Cluster::start(&mut node_settings);
    let at = &*cluster.brokers();
    cluster.end(0, StopMode::Stopped);
    cluster.program = earlier(LAST_RELEASE);
    cluster.start_all(&mut node_settings);
    succeed(at, "cluster health --wait");

    topic_at(at, "orders", 40);
    let groups = ["a", "b", "c"];
    for group in groups {
        commit(at, group, "orders", &[3, 4]);
        ok(
            &http_of(&cluster, 1),
            &format!("POST /v1/groups/{group}/seek"),
            json!({"topic": "orders", "to": "2"}),
        );
    }
    for group in groups {
        recorded(&http_of(&cluster, 1), group, &[2, 2]);
    }

    cluster.end(0, StopMode::Stopped);
    cluster.program = program();
    cluster.start_all(&mut node_settings);
    for group in groups {
        recorded(&http_of(&cluster, 0), group, &[2, 2]);
        succeed(at, &format!("group seek {group} --to 1"));
    }

    cluster.program = earlier(LAST_RELEASE);
    for node in 0..3 {
        cluster.end(node, StopMode::Stopped);
        cluster.start_all(&mut node_settings);
        succeed(at, "cluster health --wait");
    }
    for group in groups {
        assert_eq!(offsets(at, group), [1, 1]);
    }
}

/// After a restart, the first interval records every group. The measurement begins two seconds before the first record, and
/// includes the broker's other work, so it is an upper bound. One percent of a core is 600 ms per default interval.
#[test]
#[ignore = ".ci/run timing"]
fn history_of_ten_thousand_offsets_costs_under_one_percent_of_a_core() {
    for (groups, partitions) in [(100, 100), (10_000, 1)] {
        let folder = tempfile::tempdir().unwrap();
        let at = &*free_addresses(1).remove(0);
        let mut broker = Broker::restart(folder.path(), at, &["--set=offsets.history.interval.ms=0", SMALL]);
        succeed(at, &format!("topic create orders -p {partitions}"));
        commit(at, "service-0", "orders", &[0]);

        let mut wire = Wire::open(at);
        let mut random: i64 = 1;
        for group in 0..groups {
            let mut offsets = Vec::new();
            for _ in 0..partitions {
                random = random * 48_271 % 2_147_483_647;
                offsets.push(random);
            }
            let response = wire.call(&commit_request(&format!("service-{group}"), "orders", &offsets), 8);
            assert_eq!(response.topics[0].partitions[0].error_code, 0);
        }
        broker.kill();

        let broker =
            Broker::restart(folder.path(), at, &["--set=offsets.history.interval.ms=15000", SMALL, HTTP]);
        assert_eq!(history_end(&broker.http), 0);
        let mut readings = vec![broker.cpu_time()];
        eventually("all groups are recorded", || {
            sleep(Duration::from_millis(500));
            let end = history_end(&broker.http);
            if end == 0 {
                readings.push(broker.cpu_time());
            }
            end >= groups
        });

        let cpu_before = readings[readings.len().saturating_sub(5)];
        let (cpu_time, bytes) = (broker.cpu_time() - cpu_before, history_bytes(at));
        println!(
            "{groups} groups with {partitions} offsets each: {cpu_time:?} and {bytes} bytes per interval"
        );
        assert!(cpu_time < Duration::from_millis(600) && bytes < 300_000);
    }
}

fn history_bytes(at: &str) -> i64 {
    let topics = vec![make!(describe_log_dirs::DescribableLogDirTopic {
        topic: "__offset_history".into(),
        partitions: vec![0]
    })];
    let response =
        Wire::open(at).call(&make!(describe_log_dirs::DescribeLogDirsRequest { topics: Some(topics) }), 2);
    response.results[0].topics[0].partitions[0].partition_size
}
