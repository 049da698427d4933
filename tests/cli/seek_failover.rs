//! `group seek` moves a group exactly once, although its coordinator is killed just before or during the seek.

use std::{thread::sleep, time::Duration};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Running, rows};
use crate::{
    mirrors::site::Site,
    support::{
        cluster::StopMode,
        http::send_json,
        nodes::Nodes,
        peer::{self, Connection},
        wait::{eventually, wait_for},
    },
};

/// Three nodes with the ten records `r0` to `r9` in `orders`, which the group `billing` reads.
struct Shop {
    nodes: Nodes,
    site: Site,
}

impl Shop {
    fn open() -> Self {
        let (nodes, site) = Site::three_nodes();
        site.ok("topic create orders -p 1 -r 3");
        site.ok("produce orders r0 r1 r2 r3 r4 r5 r6 r7 r8 r9");
        site.commit("billing", "orders", 0);
        Self { nodes, site }
    }

    /// Restarts the node that was killed, if any, and returns the position of the group's coordinator.
    fn recover(&mut self) -> usize {
        self.nodes.start_all();
        self.site.ok("cluster health --wait");
        wait_for(|| {
            let mut connection = Connection::open(&self.site.brokers[0]).ok()?;
            let address = peer::coordinator(&mut connection, "billing").ok()?;
            self.site.brokers.iter().position(|broker| *broker == address)
        })
    }

    fn kill(&mut self, node: usize) {
        self.nodes.cluster.end(node, StopMode::Killed);
    }

    /// Starts a seek that has this node first in its list of brokers.
    fn seek(&self, first: usize, flags: &str) -> Running {
        let mut brokers = self.site.brokers.clone();
        brokers.rotate_left(first);
        Running::start(&brokers.join(","), &format!("group seek billing {flags} -O json"))
    }

    fn committed(&self) -> i64 {
        self.site.committed("billing", "orders").0
    }

    /// The number of the group's pauses, if this node can tell.
    fn pauses(&self, node: usize) -> Option<usize> {
        let (_, status) = send_json(&self.site.urls[node], "GET /v1/groups/billing/pause", Value::Null);
        status["pauses"].as_array().map(Vec::len)
    }

    /// Asserts that the member's next records are those from this offset on, and waits for its commit.
    #[track_caller]
    fn assert_reads_from(&self, member: &mut Running, first: i64) {
        for offset in first..10 {
            assert_eq!(member.line(), format!("r{offset}"));
        }
        eventually("the member has committed", || self.committed() == 10);
    }
}

#[track_caller]
fn assert_moves(seek: Running, from: i64, to: i64) {
    let ran = seek.end();
    assert_eq!(ran.code, 0, "{ran:?}");
    let moves: Vec<Value> = rows(&ran).iter().map(|row| json!([row["now"], row["then"]])).collect();
    assert_eq!(moves, [json!([from, to])], "{ran:?}");
}

fn other_than(node: usize) -> usize {
    (node + 1) % 3
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_seek_outlasts_its_coordinator() {
    let mut shop = Shop::open();

    let coordinator = shop.recover();
    shop.kill(coordinator);
    assert_moves(shop.seek(coordinator, "--to +2"), 0, 2);
    assert_eq!(shop.committed(), 2);

    // The suspended coordinator leaves a request of the seek unanswered until it is killed.
    let coordinator = shop.recover();
    shop.nodes.cluster.nodes[coordinator].as_ref().expect("a running node").signal(Signal::STOP);
    let seek = shop.seek(other_than(coordinator), "--to +3");
    sleep(Duration::from_millis(500));
    shop.kill(coordinator);
    assert_moves(seek, 2, 5);
    assert_eq!(shop.committed(), 5);

    // A skip shows its record between the plan and the commit.
    let coordinator = shop.recover();
    let seek = shop.seek(coordinator, "--to +1");
    seek.wait_for_stderr("the next record of orders-0 has offset 5");
    shop.kill(coordinator);
    assert_moves(seek, 5, 6);
    assert_eq!(shop.committed(), 6);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_seek_gives_up_on_a_partition_without_a_leader_after_its_max_wait() {
    let mut shop = Shop::open();
    shop.site.ok("topic create single -p 6 -r 1");
    shop.site.ok("group seek billing --topics single --to start");

    let coordinator = shop.recover();
    shop.kill(other_than(coordinator));
    let started = std::time::Instant::now();
    let ran = shop.seek(coordinator, "--topics single --to end --dry-run --max-wait 3s").end();
    assert!(ran.code != 0 && started.elapsed() < Duration::from_secs(15), "{ran:?}");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_live_seek_outlasts_its_coordinator() {
    let mut shop = Shop::open();
    let mut member = Running::start(&shop.site.bootstrap(), r"consume orders -g billing -f %v\n");
    shop.assert_reads_from(&mut member, 0);

    let coordinator = shop.recover();
    shop.kill(coordinator);
    assert_moves(shop.seek(coordinator, "--to -2 --live"), 10, 8);
    eventually("the pause has ended", || shop.pauses(other_than(coordinator)) == Some(0));
    shop.assert_reads_from(&mut member, 8);

    // The suspended member cannot give up its partition, so the seek is waiting when the node that it asked is killed.
    let coordinator = shop.recover();
    member.signal(Signal::STOP);
    let seek = shop.seek(coordinator, "--to -3 --live");
    eventually("the seek has paused the group", || shop.pauses(coordinator) == Some(1));
    shop.kill(coordinator);
    member.signal(Signal::CONT);
    assert_moves(seek, 10, 7);
    eventually("the pause has ended", || shop.pauses(other_than(coordinator)) == Some(0));
    shop.assert_reads_from(&mut member, 7);

    member.interrupt();
    assert_eq!(member.end().stdout, "", "the member has read more than the seeks replay");
}
