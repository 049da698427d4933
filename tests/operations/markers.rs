//! Transaction markers that are delayed, or whose coordinator has stale metadata.

use alluvium::protocol::messages::metadata::MetadataRequest;

use super::Site;
use crate::{
    conformance::transactions::Transactional,
    support::{
        peer::{self, Connection},
        wait::eventually,
        wire::Wire,
    },
};

/// An abort marker is delayed on the link from the coordinator to the partition leader. The coordinator retries, and
/// the third node relays the retry. The producer then starts its next transaction with the same epoch. When the
/// original marker finally arrives, it must not abort that transaction.
#[test]
#[ignore = ".ci/run cluster"]
fn a_delayed_marker_does_not_end_the_next_transaction() {
    let site = Site::new().behind_gates().started(3);
    site.create_on("ledger", &[2, 3, 1]);
    site.run("produce ledger first --tx=other").succeeds();
    site.run("cluster reassign __transaction_state 0:1,3 1:1,3 2:1,3 3:1,3 4:1,3").succeeds();
    for partition in 0..5 {
        site.wait_for_leader("__transaction_state", partition, 1);
    }
    site.wait_for_leader("ledger", 0, 2);
    site.wait_until_healthy();
    let [mut coordinator, mut leader] = [1, 2].map(|id| Wire::open(&site.hosts[&id].client));
    let topics = leader.call(&MetadataRequest::default(), 12).topics;
    let id = topics.iter().find(|it| it.name.as_deref() == Some("ledger")).expect("the topic").topic_id;
    let mut producer = Transactional::begin(&mut coordinator, "writer");
    let mut write = |producer: &mut Transactional, coordinator: &mut Wire, value| {
        eventually("the partition is added", || producer.add(coordinator, 3, "ledger", 0) == 0);
        eventually("the record is written", || producer.produce(&mut leader, 9, ("ledger", id), value) == 0);
    };

    write(&mut producer, &mut coordinator, "aborted");
    site.gate(2).block(site.nodes[&1].pid());
    eventually("the transaction aborts", || producer.end(&mut coordinator, 3, false) == 0);
    write(&mut producer, &mut coordinator, "committed");
    site.gate(2).unblock();
    site.nodes[&1].wait_for_log("connecting to a node directly again");
    eventually("the transaction commits", || producer.end(&mut coordinator, 3, true) == 0);
    producer.ended(&mut coordinator);
    assert_eq!(site.committed("ledger"), ["first", "committed"]);
}

/// The transaction coordinator is isolated before the topic is created, so its metadata lacks the topic. Partition
/// leaders send AddPartitionsToTxn v4, and the coordinator does not check such requests against its metadata. The test
/// therefore uses v4 to add the partition.
#[test]
#[ignore = ".ci/run cluster"]
fn a_topic_that_the_coordinator_does_not_know_yet_gets_its_marker() {
    let mut site = Site::new().behind_gates().started(3);
    site.create_on("other", &[1]);
    site.run("produce other first --tx=other").succeeds();
    site.run("cluster reassign __transaction_state 0:3 1:3 2:3 3:3 4:3").succeeds();
    eventually("only node 3 is a coordinator", || site.assignment("__transaction_state") == [[3]; 5]);
    let open = || Wire::open(&site.hosts[&3].client);
    let mut producer = Transactional::begin(&mut open(), "writer");
    site.gate(3).shut(true);
    site.block_outbound(3);
    for id in [1, 2].iter() {
        site.nodes[id].wait_for_log("node 3 is down");
    }
    let first = site.hosts[&1].client.clone();
    let leader = || peer::leader(&first, "ledger", 0).and_then(|it| Connection::open(&it));
    eventually("the topic is created", || {
        super::run(&first, "topic create ledger -p 1 -r 2", "");
        leader().is_ok()
    });
    assert_eq!(producer.add(&mut open(), 4, "ledger", 0), 0);
    assert_eq!(producer.end(&mut open(), 3, true), 0);
    // Wait longer than any of the coordinator's request timeouts.
    std::thread::sleep(std::time::Duration::from_secs(12));
    site.open_gates();
    eventually("the marker is written", || {
        leader().and_then(|mut it| peer::end_offset(&mut it, "ledger")).is_ok_and(|(_, end)| end > 0)
    });
}
