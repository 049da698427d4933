//! Transaction markers that the network delays.

use alluvium::protocol::messages::metadata::MetadataRequest;

use super::Site;
use crate::{
    conformance::transactions::Transactional,
    support::{wait::eventually, wire::Wire},
};

/// The coordinator's link to the leader holds an abort marker back, and the retry goes through the third node. The link recovers during the
/// producer's next transaction, which has the same epoch.
///
/// Proves: fault T03.
#[test]
#[ignore = ".ci/run cluster"]
fn a_delayed_marker_does_not_end_the_next_transaction() {
    let site = Site::new().behind_gates().started(3);
    site.create_on("ledger", &[2, 3, 1]);
    site.run("produce ledger first --tx=other").succeeds();
    site.run("cluster reassign __transaction_state 0:1,3 1:1,3 2:1,3 3:1,3 4:1,3").succeeds();
    (0..5).for_each(|partition| site.wait_for_leader("__transaction_state", partition, 1));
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
    eventually("it aborts", || producer.end(&mut coordinator, 3, false) == 0);
    write(&mut producer, &mut coordinator, "committed");
    site.gate(2).unblock();
    site.nodes[&1].wait_for_log("connecting to a node directly again");
    eventually("it commits", || producer.end(&mut coordinator, 3, true) == 0);
    producer.ended(&mut coordinator);
    assert_eq!(site.committed("ledger"), ["first", "committed"]);
}
