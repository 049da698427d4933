//! Protocol tests for KIP-848 consumer groups. Each group is named after its topic.

use alluvium::protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest as Heartbeat, TopicPartitions,
};

use super::{configure, run, run_ok, topic};
use crate::support::{wait::wait_for, wire::Wire};

fn joining(group: &str, member: &str) -> Heartbeat {
    Heartbeat {
        group_id: group.into(),
        member_id: member.into(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(vec![group.into()]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    }
}

/// Sends a heartbeat and updates `member` so that the next one acknowledges the assignment. Returns the assigned
/// partitions or the error code.
fn send_heartbeat(wire: &mut Wire, member: &mut Heartbeat) -> Result<Vec<i32>, i16> {
    let response = wire.call(member, 1);
    if response.error_code != 0 {
        return Err(response.error_code);
    }
    (member.member_epoch, member.topic_partitions) =
        (response.member_epoch, response.assignment.map(|it| it.topic_partitions));
    Ok(member
        .topic_partitions
        .iter()
        .flatten()
        .flat_map(TopicPartitions::each)
        .map(|(_, index)| index)
        .collect())
}

#[track_caller]
fn wait_for_assignment(wire: &mut Wire, member: &mut Heartbeat, count: usize) -> Vec<i32> {
    wait_for(|| {
        Some(send_heartbeat(wire, member).expect("a heartbeat"))
            .filter(|partitions| partitions.len() == count)
    })
}

pub(crate) fn commit(
    wire: &mut Wire,
    group: &str,
    member: (&str, i32),
    partition_index: i32,
    version: i16,
) -> i16 {
    let partitions = vec![make!(offset_commit::OffsetCommitRequestPartition { partition_index })];
    let topics = vec![make!(offset_commit::OffsetCommitRequestTopic { name: group.into(), partitions })];
    let request = make!(offset_commit::OffsetCommitRequest {
        group_id: group.into(),
        member_id: member.0.into(),
        generation_id_or_member_epoch: member.1,
        topics
    });
    wire.call(&request, version).topics[0].partitions[0].error_code
}

pub(crate) fn partitions_are_reassigned(at: &str) {
    topic(at, "hands", 2);
    let (wire, [a, b]) = (&mut Wire::open(at), &mut ["a", "b"].map(|id| joining("hands", id)));
    wait_for_assignment(wire, a, 2);
    let first = a.member_epoch;
    let short = Heartbeat {
        group_id: "hands".into(),
        member_id: "a".into(),
        member_epoch: first,
        ..Default::default()
    };
    let response = wire.call(&short, 1);
    assert_eq!((response.error_code, response.heartbeat_interval_ms, response.assignment), (0, 5000, None));

    assert_eq!(send_heartbeat(wire, b), Ok(vec![]));
    let kept = wait_for_assignment(wire, a, 1)[0];
    assert_eq!((send_heartbeat(wire, b), a.member_epoch, b.member_epoch), (Ok(vec![]), first, first + 1));
    assert_eq!(commit(wire, "hands", ("a", first), 1 - kept, 9), 0);
    let describe =
        make!(consumer_group_describe::ConsumerGroupDescribeRequest { group_ids: vec!["hands".into()] });
    assert_eq!(&*wire.call(&describe, 0).groups[0].group_state, "Reconciling");
    // Simulate a lost response to the heartbeat that acknowledges the assignment.
    assert_eq!(
        [send_heartbeat(wire, &mut a.clone()), send_heartbeat(wire, a), send_heartbeat(wire, b)],
        [kept, kept, 1 - kept].map(|it| Ok(vec![it]))
    );
    assert_eq!(wire.call(&short, 1).error_code, 110);
    let commits = [(first, kept, 9), (first, 1 - kept, 9), (first + 2, kept, 9), (first + 1, kept, 8)];
    assert_eq!(
        commits.map(|(epoch, index, version)| commit(wire, "hands", ("a", epoch), index, version)),
        [0, 113, 113, 35]
    );
    for (member, member_epoch, code) in
        [(Some("a"), first + 1, 0), (Some("a"), first, 113), (Some("x"), first, 25), (None, -1, 0)]
    {
        let groups = vec![make!(offset_fetch::OffsetFetchRequestGroup {
            group_id: "hands".into(),
            member_id: member.map(Into::into),
            member_epoch
        })];
        assert_eq!(
            wire.call(&make!(offset_fetch::OffsetFetchRequest { groups }), 9).groups[0].error_code,
            code
        );
    }
    let group = wire.call(&describe, 1).groups.remove(0);
    assert_eq!(
        (&*group.group_state, &*group.assignor_name, group.members[0].member_type),
        ("Stable", "uniform", 1)
    );
    assert!(group.members.iter().all(|it| it.assignment == it.target_assignment
        && &*it.assignment.topic_partitions[0].topic_name == "hands"));
    assert_eq!(run_ok(at, "group describe hands -O csv", "").matches("hands,Stable,hands,").count(), 2);

    configure(at, "hands", "consumer.heartbeat.interval.ms=7000");
    wait_for(|| (wire.call(a, 1).heartbeat_interval_ms == 7000).then_some(()));
    assert_eq!(wire.call(&Heartbeat { member_epoch: -1, ..b.clone() }, 1).member_epoch, -1);
    run_ok(at, "topic add-partitions hands --partitions 4", "");
    a.rebalance_timeout_ms = 300;
    wait_for_assignment(wire, a, 4);
    // Member `a` never acknowledges the revocation, so it is removed.
    let c = &mut joining("hands", "c");
    wait_for_assignment(wire, c, 0);
    wait_for_assignment(wire, a, 2);
    wait_for_assignment(wire, c, 4);
    assert_eq!(send_heartbeat(wire, a), Err(25));
}

pub(crate) fn invalid_requests(at: &str) {
    topic(at, "wrong", 1);
    let (wire, join) = (&mut Wire::open(at), || joining("wrong", "a"));
    for (request, code) in [
        (joining("", "a"), 42),
        (joining("wrong", ""), 42),
        (Heartbeat { rebalance_timeout_ms: -1, ..join() }, 42),
        (Heartbeat { topic_partitions: None, ..join() }, 42),
        (Heartbeat { subscribed_topic_names: None, ..join() }, 42),
        (Heartbeat { member_epoch: -2, ..join() }, 42),
        (Heartbeat { member_epoch: -3, ..join() }, 42),
        (Heartbeat { member_epoch: 1, ..join() }, 69),
        (Heartbeat { server_assignor: Some("sticky".into()), ..join() }, 112),
        (Heartbeat { subscribed_topic_regex: Some("[".into()), ..join() }, 128),
        (Heartbeat { server_assignor: Some("range".into()), ..join() }, 0),
        (Heartbeat { member_epoch: 9, ..join() }, 110),
        (join(), 0),
        (joining("wrong", "b"), 0),
    ] {
        assert_eq!(wire.call(&request, 1).error_code, code, "{request:?}");
    }
    assert!(wire.call(&joining("wrong", ""), 0).member_id.is_some_and(|id| !id.is_empty()));
    assert_eq!(wire.call(&joining("wrong", "fourth"), 1).error_code, 81);
    assert_eq!(
        wire.call(&make!(describe_groups::DescribeGroupsRequest { groups: vec!["wrong".into()] }), 6).groups
            [0]
        .error_code,
        69
    );
    for setting in [
        "consumer.session.timeout.ms=1",
        "share.delivery.count.limit=11",
        "share.auto.offset.reset=soon",
        "no.such=1",
    ] {
        assert!(
            run(at, &format!("group config wrong {setting}"), "").stderr.contains("INVALID_CONFIG"),
            "{setting}"
        );
    }
}

pub(crate) fn static_members(at: &str) {
    topic(at, "static", 2);
    let wire = &mut Wire::open(at);
    let [old, new] =
        &mut ["old", "new"].map(|id| Heartbeat { instance_id: Some("one".into()), ..joining("static", id) });
    wait_for_assignment(wire, old, 2);
    assert_eq!(send_heartbeat(wire, new), Err(111));
    assert_eq!(wire.call(&Heartbeat { member_epoch: -2, ..old.clone() }, 1).member_epoch, -2);
    assert_eq!((send_heartbeat(wire, new).map(|it| it.len()), new.member_epoch), (Ok(2), old.member_epoch));
    assert_eq!(send_heartbeat(wire, old), Err(82));
    assert_eq!(wire.call(&Heartbeat { member_epoch: -1, ..new.clone() }, 1).error_code, 0);
    wait_for_assignment(wire, &mut joining("static", "other"), 2);
}

pub(crate) fn patterns(at: &str) {
    for name in ["pattern-1", "no-pattern-1"] {
        topic(at, name, 1);
    }
    let (wire, member) = (
        &mut Wire::open(at),
        &mut Heartbeat { subscribed_topic_regex: Some(r"pattern-\d".into()), ..joining("patterns", "a") },
    );
    wait_for_assignment(wire, member, 1);
    member.subscribed_topic_regex = None;
    topic(at, "pattern-2", 2);
    wait_for_assignment(wire, member, 3);
}
