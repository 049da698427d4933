//! Where coordinators and leaders are on five nodes.

use super::Site;
use crate::support::{cluster::StopMode, peer, wait::eventually};

impl Site {
    #[track_caller]
    fn wait_for_coordinator_replicas(&self, count: usize) {
        for topic in ["__consumer_offsets", "__transaction_state"] {
            eventually(topic, || Vec::from_iter(self.assignment(topic).iter().map(Vec::len)) == [count; 5]);
        }
        eventually("the moves end", || self.run("cluster moves -O json").succeeds().rows().is_empty());
    }

    #[track_caller]
    fn wait_for_leaders(&self, topic: &str, nodes: &[usize]) {
        let is_expected = |leader: String| nodes.iter().any(|id| self.hosts[id].client == leader);
        eventually("the leaders move", || {
            (0..6).all(|partition| peer::leader(&self.brokers(), topic, partition).is_ok_and(is_expected))
        });
    }
}

#[test]
#[ignore = ".ci/run long"]
fn groups_and_transactions_survive_two_failures_of_five_nodes() {
    let mut site = Site::of(3);
    // The offsets topic grows with the cluster, and the transactions' topic is created on five nodes.
    site.run("topic create early -p 1").succeeds();
    site.run("group seek billing --to start --topics early --create").succeeds();
    site.start(&[4, 5]);
    site.run("topic delete early --yes").succeeds();
    site.run("topic create orders -p 1 -r 5").succeeds();
    site.run("produce orders first --tx=billing").succeeds();
    assert_eq!(site.run("consume orders -g billing -o start -n 1 -f%v\\n").succeeds().stdout, "first\n");
    site.wait_for_coordinator_replicas(5);
    eventually("all nodes vote", || !site.run("cluster quorum").succeeds().stdout.contains("observer"));

    site.end(&[1, 2], StopMode::Killed);
    site.run("produce orders second --tx=billing").succeeds();
    assert_eq!(site.run("consume orders -g billing -n 1 -f%v\\n").succeeds().stdout, "second\n");

    site.start(&[1, 2]);
    site.run("topic set-replication orders -r 3 --yes --wait").succeeds();
    site.run("cluster decommission 5 --wait").succeeds();
    site.end(&[5], StopMode::Killed);
    site.wait_for_coordinator_replicas(3);
    assert_eq!(site.run("consume orders -g billing -e -f%v\\n").succeeds().stdout, "");
}

#[test]
#[ignore = ".ci/run long"]
fn leaders_stay_in_the_preferred_rack_while_it_is_up() {
    let mut site = Site { racks: "abcc", ..Site::new() }.started(4);
    site.run("topic create orders -p 6").succeeds();
    site.run("cluster config set leader.preferred.rack=x").fails(1, "no broker is in rack 'x'");
    site.run("cluster config set leader.preferred.rack=c").succeeds();
    site.wait_for_leaders("orders", &[3, 4]);
    site.run("topic create later -p 6").succeeds();
    assert!(site.assignment("later").iter().all(|nodes| nodes[0] >= 3));

    site.end(&[3, 4], StopMode::Killed);
    site.wait_for_leaders("orders", &[1, 2]);
    site.start(&[3, 4]);
    site.wait_for_leaders("orders", &[3, 4]);
}
