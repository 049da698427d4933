//! `offsets.new.partitions.from.start`. `clients/new_partitions.rs` has real consumers under load.

use super::{
    history::{commit, offsets, succeed},
    rows, run_with, topic_at,
};
use crate::support::{
    broker::{Broker, REJECTED_RELEASE, earlier, http_get},
    ports::free_addresses,
    wait::eventually,
    wire::Wire,
};

const SETTING: &str = "offsets.new.partitions.from.start";
const SMALL: &str = "--set=offsets.topic.num.partitions=1";

/// What a consumer gets for the first five partitions of `orders`.
fn fetched(at: &str, group: &str) -> Vec<i64> {
    let topic = make!(offset_fetch::OffsetFetchRequestTopic {
        name: "orders".into(),
        partition_indexes: (0..5).collect()
    });
    let request =
        make!(offset_fetch::OffsetFetchRequest { group_id: group.into(), topics: Some(vec![topic]) });
    let response = Wire::open(at).call(&request, 7);
    assert_eq!(response.error_code, 0);
    response.topics[0].partitions.iter().map(|partition| partition.committed_offset).collect()
}

#[test]
fn a_group_can_read_added_partitions_from_their_start() {
    let broker = Broker::ephemeral_with(&[SMALL]);
    let at = &*broker.bootstrap;
    topic_at(at, "orders", 10);
    topic_at(at, "other", 2);
    commit(at, "billing", "orders", &[5]);
    commit(at, "plain", "orders", &[5]);
    commit(at, "unrelated", "other", &[1]);
    succeed(at, &format!("group config plain {SETTING}=false"));

    let hint = succeed(at, "topic add-partitions orders -p 4").stderr;
    assert!(hint.contains("1 group (plain)") && hint.contains(SETTING), "{hint}");
    assert_eq!(
        run_with(at, "produce orders --jsonl", &"{\"value\":\"a\",\"partition\":3}\n".repeat(6)).code,
        0
    );
    succeed(at, "topic trim orders --before 2 --partitions 3 --yes");
    commit(at, "billing", "orders", &[5]);

    // Partition 1 is as old as the group. Partition 4 does not exist.
    assert_eq!(fetched(at, "billing"), [5, -1, 0, 2, -1]);
    assert_eq!(fetched(at, "plain"), [5, -1, -1, -1, -1]);
    assert_eq!(offsets(at, "billing"), [5, 0, 2]);

    let lags = rows(&succeed(at, "group lag billing -O json"));
    assert!(lags.iter().any(|row| row["partition"] == 3 && row["lag"] == 4), "{lags:?}");
    eventually("the metrics have the lag", || {
        let metrics = http_get(&broker.admin, "/metrics");
        metrics
            .lines()
            .any(|line| line.contains("lag") && line.contains("\"billing\"") && line.ends_with(" 4"))
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_first_partition_count_survives_a_restart_but_not_its_topic() {
    let folder = tempfile::tempdir().unwrap();
    let at = &*free_addresses(1).remove(0);
    let settings = [SMALL];
    let mut broker = Broker::restart(folder.path(), at, &settings);
    topic_at(at, "orders", 10);
    commit(at, "billing", "orders", &[5]);
    let stderr = succeed(at, "topic add-partitions orders -p 5").stderr;
    assert!(stderr.lines().count() == 1 && stderr.contains("keys will move"), "{stderr}");
    commit(at, "billing", "orders", &[5, 5, 0, -1]);

    broker.kill();
    let _broker = Broker::restart(folder.path(), at, &settings);
    assert_eq!(offsets(at, "billing"), [5, 5, 0, 0, 0]);

    succeed(at, "topic delete orders --yes");
    succeed(at, "topic create orders -p 5");
    commit(at, "billing", "orders", &[0]);
    assert_eq!(fetched(at, "billing"), [0, -1, -1, -1, -1]);
}

#[test]
#[ignore = ".ci/run system"]
fn offsets_of_an_older_version_count_from_their_next_commit() {
    let folder = tempfile::tempdir().unwrap();
    let at = &*free_addresses(1).remove(0);
    let mut old = Broker::restart_as(&earlier(REJECTED_RELEASE), folder.path(), at, &[SMALL]);
    topic_at(at, "orders", 10);
    commit(at, "billing", "orders", &[4]);
    old.kill();

    let _broker = Broker::restart(folder.path(), at, &[SMALL, &format!("--set=group.{SETTING}=true")]);
    assert_eq!(offsets(at, "billing"), [4]);
    assert_eq!(fetched(at, "billing"), [4, -1, -1, -1, -1]);
    commit(at, "billing", "orders", &[5]);
    succeed(at, "topic add-partitions orders -p 5");
    assert_eq!(fetched(at, "billing"), [5, -1, 0, 0, 0]);
}
