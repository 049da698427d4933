//! Coordinator memory use is bounded.

use kafka_protocol::messages::{GroupId, JoinGroupRequest, join_group_request::JoinGroupRequestProtocol};

use super::{SMALL_BUDGET, run_ok};
use crate::support::{
    broker::Broker,
    peer::{self, Connection},
    wait::eventually,
};

#[test]
fn memory_limit_rejects_new_members_but_not_commits() {
    let settings = ["--set=group.initial.rebalance.delay.ms=0", "--set=offsets.topic.num.partitions=1"];
    let broker = Broker::ephemeral_with(&[SMALL_BUDGET, settings].concat());
    run_ok(&broker, "topic create t", "");
    let open = || Connection::open(&broker.bootstrap).expect("a connection");
    let commits = |offset| {
        let response = open().call(&peer::commit_request("readers", "t", offset), 8).expect("a response");
        response.topics[0].partitions[0].error_code == 0
    };
    eventually("a group commits", || peer::coordinator(&mut open(), "readers").is_ok() && commits(1));
    let protocol =
        JoinGroupRequestProtocol::default().with_name("p".into()).with_metadata(vec![0; 900_000].into());
    let join = |group: usize| {
        let request = JoinGroupRequest::default()
            .with_group_id(GroupId(format!("g{group}").into()))
            .with_session_timeout_ms(600_000)
            .with_rebalance_timeout_ms(600_000)
            .with_protocol_type("other".into())
            .with_protocols(vec![protocol.clone()]);
        open().call(&request, 3).expect("a response").error_code
    };
    let rejected = (0..100).map(join).enumerate().find(|(_, code)| *code != 0);
    assert!(matches!(rejected, Some((50.., 15))), "{rejected:?}");
    broker.wait_for_log("the coordinators' memory");
    assert!(commits(2));
}
