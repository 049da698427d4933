//! After a loss, groups and queues continue with the first new record, even if the log has passed their old offsets.

use kafka_protocol::{
    messages::{
        AddOffsetsToTxnRequest, ConsumerGroupHeartbeatRequest, EndTxnRequest, FindCoordinatorRequest,
        GroupId, InitProducerIdRequest, InitProducerIdResponse, OffsetCommitRequest, OffsetFetchRequest,
        TopicName, TransactionalId, TxnOffsetCommitRequest,
        offset_fetch_response::OffsetFetchResponsePartition,
        txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
    },
    protocol::{Request, StrBytes},
};
use serde_json::{Value, json};

use super::{CACHING, Nodes};
use crate::support::{
    http::{each, ok},
    peer::{self, Connection},
    wait::{eventually, wait_for},
};

/// The records below this offset are synced.
const SURVIVING_END: i64 = 3;
const OLD_END: i64 = 6;

#[derive(Clone, Copy)]
enum Coordinator<'a> {
    Group(&'a str),
    Transaction(&'a str),
}

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// Repeats a request until its coordinator has accepted it.
fn call<R: Request>(
    nodes: &Nodes,
    coordinator: Coordinator<'_>,
    request: &R,
    version: i16,
    error_of: fn(&R::Response) -> i16,
) -> R::Response {
    let lookup = match coordinator {
        Coordinator::Group(id) => FindCoordinatorRequest::default().with_key(text(id)),
        Coordinator::Transaction(id) => FindCoordinatorRequest::default().with_key(text(id)).with_key_type(1),
    };
    wait_for(|| {
        let found = Connection::open(&nodes.node(1).bootstrap).ok()?.call(&lookup, 3).ok()?;
        let mut connection = Connection::open(&format!("{}:{}", found.host, found.port)).ok()?;
        let response = connection.call(request, version).ok()?;
        (error_of(&response) == 0).then_some(response)
    })
}

fn commit(nodes: &Nodes, request: &OffsetCommitRequest, version: i16) {
    let group = Coordinator::Group(&request.group_id);
    call(nodes, group, request, version, |response| response.topics[0].partitions[0].error_code);
}

fn commit_request(group: &str, offset: i64, leader_epoch: i32) -> OffsetCommitRequest {
    let mut request = peer::commit_request(group, "cached", offset);
    request.topics[0].partitions[0].committed_leader_epoch = leader_epoch;
    request
}

/// Joins a KIP-848 group, and commits as its member.
fn commit_as_member(nodes: &Nodes, group: &str, leader_epoch: i32) {
    let join = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(GroupId(text(group)))
        .with_rebalance_timeout_ms(60_000)
        .with_subscribed_topic_names(Some(vec![TopicName(text("cached"))]))
        .with_topic_partitions(Some(Vec::new()));
    let joined = call(nodes, Coordinator::Group(group), &join, 0, |response| response.error_code);

    let request = commit_request(group, OLD_END, leader_epoch)
        .with_member_id(joined.member_id.expect("a member ID"))
        .with_generation_id_or_member_epoch(joined.member_epoch);
    commit(nodes, &request, 9);
}

/// Commits an offset in a transaction that has the group's name, and leaves that open.
fn commit_in_transaction(nodes: &Nodes, group: &str, offset: i64) -> InitProducerIdResponse {
    let (id, coordinator) = (TransactionalId(text(group)), Coordinator::Transaction(group));
    let init = InitProducerIdRequest::default()
        .with_transactional_id(Some(id.clone()))
        .with_transaction_timeout_ms(600_000);
    let producer = call(nodes, coordinator, &init, 2, |response| response.error_code);

    let add = AddOffsetsToTxnRequest::default()
        .with_transactional_id(id.clone())
        .with_producer_id(producer.producer_id)
        .with_producer_epoch(producer.producer_epoch)
        .with_group_id(GroupId(text(group)));
    call(nodes, coordinator, &add, 3, |response| response.error_code);

    let partition = TxnOffsetCommitRequestPartition::default().with_committed_offset(offset);
    let topic = TxnOffsetCommitRequestTopic::default()
        .with_name(TopicName(text("cached")))
        .with_partitions(vec![partition]);
    let request = TxnOffsetCommitRequest::default()
        .with_transactional_id(id)
        .with_producer_id(producer.producer_id)
        .with_producer_epoch(producer.producer_epoch)
        .with_group_id(GroupId(text(group)))
        .with_topics(vec![topic]);
    call(nodes, Coordinator::Group(group), &request, 3, |response| {
        response.topics[0].partitions[0].error_code
    });
    producer
}

fn end_transaction(nodes: &Nodes, id: &str, producer: &InitProducerIdResponse) {
    let request = EndTxnRequest::default()
        .with_transactional_id(TransactionalId(text(id)))
        .with_producer_id(producer.producer_id)
        .with_producer_epoch(producer.producer_epoch)
        .with_committed(true);
    call(nodes, Coordinator::Transaction(id), &request, 3, |response| response.error_code);
}

/// The group's one offset, once no transaction has another.
fn committed(nodes: &Nodes, group: &str) -> i64 {
    fetch(nodes, group).committed_offset
}

pub(super) fn fetch(nodes: &Nodes, group: &str) -> OffsetFetchResponsePartition {
    let request = OffsetFetchRequest::default()
        .with_group_id(GroupId(text(group)))
        .with_topics(None)
        .with_require_stable(true);
    let response =
        call(nodes, Coordinator::Group(group), &request, 7, |response| match response.topics.first() {
            Some(topic) => topic.partitions[0].error_code,
            None => -1,
        });
    response.topics[0].partitions[0].clone()
}

fn receive(nodes: &Nodes, queue: &str) -> Value {
    let line = format!("POST /v1/queues/{queue}/receive?topic=cached&limit=99&wait=20");
    ok(&nodes.node(1).http, &line, Value::Null)["records"].take()
}

fn assert_groups_are_lowered(count: usize) {
    let mut nodes = Nodes::start(count);
    nodes.create("cached", CACHING);
    nodes.create("plain", "");
    nodes.write("cached", "a");
    nodes.sync("cached");
    nodes.write("cached", "x y z");

    let epoch = nodes.leader("cached").epoch;
    commit(&nodes, &commit_request("no-epoch", OLD_END, -1), 8);
    commit(&nodes, &commit_request("epoch", OLD_END, epoch), 8);
    commit(&nodes, &commit_request("expiring", OLD_END, -1).with_retention_time_ms(3_600_000), 2);
    commit_as_member(&nodes, "member-no-epoch", -1);
    commit_as_member(&nodes, "member-epoch", epoch);
    let producer = commit_in_transaction(&nodes, "transaction", OLD_END);
    end_transaction(&nodes, "transaction", &producer);
    commit(&nodes, &commit_request("open", 1, -1), 8);
    let open = commit_in_transaction(&nodes, "open", OLD_END);
    commit(&nodes, &commit_request("behind", 1, epoch), 8);
    commit(&nodes, &peer::commit_request("elsewhere", "plain", 99), 8);

    nodes.kill_and_restart_all();
    assert_eq!(committed(&nodes, "no-epoch"), SURVIVING_END, "the first response after the start");
    assert_eq!(nodes.end("cached"), SURVIVING_END);
    nodes.write("cached", "1 2 3 4 5");
    for group in ["epoch", "expiring", "member-no-epoch", "member-epoch", "transaction"] {
        assert_eq!(committed(&nodes, group), SURVIVING_END, "{group}");
    }
    assert_eq!([committed(&nodes, "behind"), committed(&nodes, "elsewhere")], [1, 99]);

    let trace = |group: &str| {
        format!("lowered the offsets of group '{group}' in topic 'cached': partition 0 from 6 to 3")
    };
    let events =
        |nodes: &Nodes| ok(&nodes.node(1).http, "GET /v1/events?kind=change", Value::Null).to_string();
    eventually("the stored offset is lowered", || events(&nodes).contains(&trace("expiring")));
    end_transaction(&nodes, "open", &open);
    assert_eq!(committed(&nodes, "open"), SURVIVING_END);
    eventually("also that of the open transaction", || events(&nodes).contains(&trace("open")));

    // Some clients keep committing the epoch that they have fetched. Their new offsets must stay, until the next loss.
    assert_eq!(fetch(&nodes, "behind").committed_leader_epoch, -1);
    commit(&nodes, &commit_request("epoch", 8, fetch(&nodes, "epoch").committed_leader_epoch), 8);
    assert_eq!(committed(&nodes, "epoch"), 8);
    nodes.sync("cached");
    nodes.write("cached", "x");
    commit(&nodes, &commit_request("no-epoch", 11, -1), 8);

    nodes.kill_and_restart_all();
    nodes.write("cached", "6 7");
    assert_eq!(
        ["epoch", "no-epoch", "expiring"].map(|group| committed(&nodes, group)),
        [8, 10, SURVIVING_END]
    );
}

fn assert_queues_are_lowered(count: usize) {
    let mut nodes = Nodes::start(count);
    nodes.create("cached", CACHING);
    nodes.write("cached", "a");
    nodes.sync("cached");
    nodes.write("cached", "x y z");

    let acknowledge = |nodes: &Nodes, queue: &str, records: &Value| {
        let receipts = json!({"receipts": each(records, "receipt")});
        crate::support::http::send_json(
            &nodes.node(1).http,
            &format!("POST /v1/queues/{queue}/ack"),
            receipts,
        )
        .0
    };
    let finished = receive(&nodes, "finished");
    assert_eq!(each(&finished, "value"), json!(["a", "synced", "x", "y", "z"]));
    assert!(acknowledge(&nodes, "finished", &finished) < 300);
    let mut held = receive(&nodes, "locked").as_array().expect("records").clone();
    let lost = Value::from(held.split_off(2));
    assert!(acknowledge(&nodes, "locked", &held.into()) < 300);
    // No leader loads this queue before the power cut.
    nodes.ok("queue seek unread cached --to end --yes --create");

    nodes.kill_and_restart_all();
    nodes.write("cached", "1 2 3 4 5");
    let events = || ok(&nodes.node(1).http, "GET /v1/events?kind=change", Value::Null).to_string();
    for queue in ["finished", "locked", "unread"] {
        if queue == "unread" {
            eventually("a queue without consumers is lowered", || {
                events().contains("offsets of group 'unread'")
            });
        }
        let records = receive(&nodes, queue);
        assert_eq!(each(&records, "value"), json!(["1", "2", "3", "4", "5"]), "{queue}");
        assert_eq!(each(&records, "delivery_count"), json!([1, 1, 1, 1, 1]), "{queue}");
        assert!(acknowledge(&nodes, queue, &lost) >= 400, "{queue}");
    }
}

#[test]
#[ignore = ".ci/run long"]
fn groups_on_one_node_are_lowered_after_a_loss() {
    assert_groups_are_lowered(1);
}

#[test]
#[ignore = ".ci/run long"]
fn groups_on_three_nodes_are_lowered_after_a_loss() {
    assert_groups_are_lowered(3);
}

#[test]
#[ignore = ".ci/run long"]
fn a_late_commit_of_a_lost_offset_is_lowered() {
    let mut nodes = Nodes::start(1);
    nodes.create("cached", CACHING);
    nodes.write("cached", "a");
    nodes.write("cached", "x y z");
    let old_epoch = nodes.leader("cached").epoch;

    nodes.kill_and_restart_all();
    nodes.write("cached", "1 2 3 4 5");
    commit(&nodes, &commit_request("late", 4, old_epoch), 8);
    commit(&nodes, &commit_request("current", 4, nodes.leader("cached").epoch), 8);
    assert_eq!(["late", "current"].map(|group| committed(&nodes, group)), [1, 4]);

    eventually("the stored offset is lowered", || {
        let events = ok(&nodes.node(1).http, "GET /v1/events?kind=change", Value::Null).to_string();
        events.contains("group 'late' in topic 'cached': partition 0 from 4 to 1")
    });
}

#[test]
#[ignore = ".ci/run long"]
fn queues_on_one_node_are_lowered_after_a_loss() {
    assert_queues_are_lowered(1);
}

#[test]
#[ignore = ".ci/run long"]
fn queues_on_three_nodes_are_lowered_after_a_loss() {
    assert_queues_are_lowered(3);
}
