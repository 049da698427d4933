//! When a leader redirects a consumer to a follower in its rack (KIP-392).

use alluvium::protocol::{
    ErrorCode,
    messages::fetch::{FetchRequest, PartitionRecords},
};
use rustix::process::Signal;
use uuid::Uuid;

use super::{
    cluster::start,
    failover::create_on,
    requests::{batch, describe, fetch_from, produce},
};
use crate::support::{wait::eventually, wire::Wire};

/// Fetches as a consumer in the rack of node 2.
fn fetch(leader: &mut Wire, id: Uuid, offset: i64, last_fetched_epoch: i32) -> PartitionRecords {
    let mut request = FetchRequest { rack_id: "b".into(), ..fetch_from(id, 0, offset, 0) };
    request.topics[0].partitions[0].last_fetched_epoch = last_fetched_epoch;
    leader.call(&request, 13).responses.remove(0).partitions.remove(0)
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_leader_validates_a_position_before_it_redirects() {
    let cluster = start();
    let id = create_on(&cluster, "near", &[0, 1, 2]);
    let leader = &mut Wire::open(&cluster.bootstrap[0]);
    let partitions = vec![make!(delete_records::DeleteRecordsPartition { offset: 1 })];
    let topics = vec![make!(delete_records::DeleteRecordsTopic { name: "near".into(), partitions })];
    leader.call(&make!(delete_records::DeleteRecordsRequest { topics, timeout_ms: 30_000 }), 2);
    let epoch = describe(leader, "near").partitions[0].leader_epoch;
    eventually("a valid position is redirected", || fetch(leader, id, 1, epoch).preferred_read_replica == 2);
    for offset in [0, 500] {
        let outside = fetch(leader, id, offset, -1);
        assert_eq!(
            (outside.error_code, outside.preferred_read_replica),
            (ErrorCode::OffsetOutOfRange.number(), -1),
            "offset {offset}"
        );
    }
    let diverged = fetch(leader, id, 500, epoch);
    assert_eq!(
        (diverged.diverging_epoch.end_offset, diverged.preferred_read_replica),
        (diverged.high_watermark, -1)
    );
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_consumer_is_redirected_only_to_a_follower_that_has_its_offset() {
    let cluster = start();
    let id = create_on(&cluster, "near", &[0, 1, 2]);
    let leader = &mut Wire::open(&cluster.bootstrap[0]);
    let follower = cluster.nodes[1].as_ref().expect("a node");
    // The paused follower stays in the ISR for a moment.
    follower.signal(Signal::STOP);
    let [_, offset] = ["a", "b"].map(|value| produce(leader, 9, "near", id, 0, batch(&[value])).base_offset);
    let ahead = fetch(leader, id, offset, -1);
    follower.signal(Signal::CONT);
    assert_eq!((ahead.error_code, ahead.preferred_read_replica), (0, -1));
    eventually("the follower has caught up", || fetch(leader, id, offset, -1).preferred_read_replica == 2);
}

/// Without a redirect, the follower learns of the last commit after 250 ms. `kcat -e` would stop before that record.
#[test]
#[ignore = ".ci/run timing"]
fn a_redirected_consumer_finds_the_latest_record_on_the_follower() {
    let cluster = start();
    // Other heartbeats may happen to carry the commit, so one attempt proves little.
    for name in ["a", "b", "c", "d", "e"] {
        let id = create_on(&cluster, name, &[0, 1, 2]);
        let leader = &mut Wire::open(&cluster.bootstrap[0]);
        let offset = produce(leader, 9, name, id, 0, batch(&["last"])).base_offset;
        eventually("the consumer is redirected", || {
            fetch(leader, id, offset, -1).preferred_read_replica == 2
        });
        let request = FetchRequest { rack_id: "b".into(), ..fetch_from(id, 0, offset, 50) };
        let response = Wire::open(&cluster.bootstrap[1]).call(&request, 13);
        assert_eq!(response.responses[0].partitions[0].high_watermark, offset + 1);
    }
}
