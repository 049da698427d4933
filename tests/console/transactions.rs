//! Listing and aborting transactions over HTTP.

use std::collections::HashSet;

use alluvium::protocol::messages::{
    add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnTopic},
    find_coordinator::FindCoordinatorRequest,
    init_producer_id::InitProducerIdRequest,
};
use serde_json::{Value, json};

use super::{PASSWORD, base_of, call_as, get, items, run, start_secured, with_http};
use crate::support::{
    cluster::Cluster,
    http::{each, ok},
    wait::{eventually, wait_for},
    wire::Wire,
};

/// Leaves a transaction open in partition 0 of `topic`.
pub(super) fn begin(bootstrap: &str, id: &str, topic: &str) {
    let find = FindCoordinatorRequest { key: id.into(), key_type: 1, ..Default::default() };
    let init = InitProducerIdRequest {
        transactional_id: Some(id.into()),
        transaction_timeout_ms: 600_000,
        ..Default::default()
    };

    eventually("the transaction has begun", || {
        let found = Wire::open(bootstrap).call(&find, 2);
        if found.error_code != 0 {
            return false;
        }
        let mut coordinator = Wire::open(&format!("{}:{}", found.host, found.port));
        let producer = coordinator.call(&init, 1);
        if producer.error_code != 0 {
            return false;
        }

        let add = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: id.into(),
            v3_and_below_producer_id: producer.producer_id,
            v3_and_below_producer_epoch: producer.producer_epoch,
            v3_and_below_topics: vec![AddPartitionsToTxnTopic { name: topic.into(), partitions: vec![0] }],
            ..Default::default()
        };
        coordinator.call(&add, 3);
        run(bootstrap, "transaction list --unfinished -O name", "").lines().any(|line| line == id)
    });
}

#[test]
fn a_transaction_is_listed_and_aborted_under_acls() {
    let broker = start_secured(&[]);
    let list = |user: &str| call_as(&broker, user, "GET /v1/transactions", Value::Null).1;
    let abort = |user: &str, body: Value| call_as(&broker, user, "POST /v1/transactions/billing/abort", body);
    assert_eq!(list("admin"), json!({"total": 0, "complete": true, "transactions": []}));
    assert_eq!(abort("admin", json!({})).0, 404);

    run(&broker.bootstrap, "topic create orders", "");
    run(&broker.bootstrap, "user create ann", PASSWORD);
    run(&broker.bootstrap, "produce orders --tx=archive done", "");
    begin(&broker.bootstrap, "billing", "orders");
    assert_eq!(list("ann")["total"], 0);
    assert_eq!(abort("ann", json!({})).0, 403);

    let listed =
        wait_for(|| Some(list("admin")).filter(|list| list["transactions"][1]["state"] == "CompleteCommit"));
    assert_eq!(each(&listed["transactions"], "id"), json!(["billing", "archive"]));
    let open = &listed["transactions"][0];
    assert_eq!(open["partitions"], json!([{"topic": "orders", "partition": 0}]));

    assert_eq!(abort("admin", json!({"started_ms": 1})).1, json!({"aborted": false}));
    assert_eq!(abort("admin", json!({"started_ms": open["started_ms"]})).1, json!({"aborted": true}));
    eventually("it is aborted", || list("admin")["transactions"][1]["state"] == "CompleteAbort");
    assert_eq!(abort("admin", json!({})).1, json!({"aborted": false}));
}

#[test]
#[ignore = ".ci/run cluster"]
fn any_node_lists_and_aborts_the_transactions_of_all_coordinators() {
    let partitions = "--set=transaction.state.log.num.partitions=6".to_owned();
    let cluster = Cluster::start(&mut || [with_http(), vec![partitions.clone()]].concat());
    let base = &base_of(&cluster, 0);
    run(&cluster.brokers(), "topic create orders", "");
    let ids = ["f", "e", "d", "c", "b", "a"];
    for id in ids {
        begin(&cluster.bootstrap[0], id, "orders");
    }

    let listed = wait_for(|| Some(get(base, "transactions")).filter(|list| list["complete"] == true));
    assert_eq!(each(&listed["transactions"], "id"), json!(ids));
    let transactions = items(&listed["transactions"]);
    let coordinators: HashSet<_> = transactions.iter().map(|listed| listed["coordinator"].as_i64()).collect();
    assert!(coordinators.len() > 1, "{listed}");
    assert_eq!(each(&get(base, "transactions?filter=E")["transactions"], "id"), json!(["e"]));

    for id in ids {
        assert_eq!(ok(base, &format!("POST /v1/transactions/{id}/abort"), json!({}))["aborted"], true);
    }
    eventually("all are aborted", || {
        each(&get(base, "transactions")["transactions"], "state") == json!(vec!["CompleteAbort"; ids.len()])
    });
}
