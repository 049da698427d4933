//! What the health signals and commands say while replicas are being copied.

mod disk_space;
mod redundancy;

use serde_json::json;

use super::{Site, run};
use crate::support::{
    broker::{Broker, http_get},
    http::send_json,
    peer::{self, Connection},
    wait::eventually,
};

const UNDER_REPLICATED: &str = "kafka_server_replicamanager_underreplicatedpartitions";
const UNDER_MIN_ISR: &str = "kafka_server_replicamanager_underminisrpartitioncount";

impl Site {
    fn is_caught_up(&self, id: usize) -> bool {
        http_get(&self.nodes[&id].admin, "/readyz?caught-up=1").starts_with("HTTP/1.1 200")
    }

    fn total(&self, metric: &str) -> u64 {
        self.nodes.values().map(|node| node.metric(metric)).sum()
    }

    /// Writes more to partition 0 than a new replica gets without throttling.
    fn fill_past_throttle(&self, topic: &str) {
        let batch = peer::batch(&["x".repeat(900_000)]);
        for _ in 0..16 {
            eventually("a batch is stored", || {
                let leader = peer::leader(&self.brokers(), topic, 0).and_then(|it| Connection::open(&it));
                leader
                    .and_then(|mut it| peer::produce(&mut it, topic, 0, batch.clone()))
                    .is_ok_and(|it| it.0 == 0)
            });
        }
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_planned_move_is_healthy_and_a_lost_disk_is_not() {
    let mut site = Site::of(4);
    site.create_on("orders", &[1, 2, 3]);
    site.fill_past_throttle("orders");
    site.run("cluster config set leader.replication.throttled.rate=1000").succeeds();

    site.run("cluster decommission 3").succeeds();
    eventually("the decommission leaves a trace", || {
        site.nodes.values().any(|node| node.log().contains("user 'ANONYMOUS' began to decommission broker 3"))
    });
    eventually("the move begins", || site.assignment("orders") == [[1, 2, 4, 3]]);
    site.wait_until_healthy();
    eventually("nothing is missing", || site.total(UNDER_REPLICATED) == 0 && site.is_caught_up(4));
    for switch in ["on", "off"] {
        site.run(&format!("cluster maintenance {switch} 3")).fails(1, "decommission 3 --cancel");
    }
    assert_eq!(
        send_json(&site.nodes[&1].http, "PATCH /v1/brokers/3", json!({"state": "maintenance"})).0,
        400
    );
    site.run("cluster maintenance on 9").fails(1, "there is no broker '9'");
    assert_eq!(site.assignment("orders"), [[1, 2, 4, 3]], "the move is still under way");
    site.run("cluster balance off").succeeds();
    site.run("cluster decommission 3 --cancel").succeeds();
    site.run("cluster reassign orders 0:1,2,3").succeeds();
    eventually("the move is taken back", || site.run("cluster moves -O json").succeeds().rows().is_empty());

    site.lose(&[3]);
    site.start(&[3]);
    eventually("the copy begins", || site.run("cluster moves -O json").rows().len() == 1);
    eventually("a replica is missing", || site.total(UNDER_REPLICATED) > 0);
    eventually("the metadata quorum is whole", || {
        site.run("cluster quorum -O json").rows().iter().filter(|it| it["role"] != "observer").count() == 3
            && site.nodes[&3].metric("alluvium_cluster_check_failures{check=\"voters_down\"}") == 0
    });
    assert!((0..10).all(|_| !site.is_caught_up(3)));
    site.run("cluster health").fails(6, "orders-0");
    site.run("cluster config unset leader.replication.throttled.rate").succeeds();
    eventually("the node has its data", || site.is_caught_up(3));
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_stopped_follower_does_not_count_as_rejected_writes() {
    let site = Site::of(3);
    site.create_on("orders", &[1, 2, 3]);
    // Or the replica would be replaced at once.
    site.run("cluster balance pause").succeeds();
    site.crash_raft_task(3, "orders");
    site.run("produce orders x").succeeds();
    eventually("only a copy is missing", || {
        site.total(UNDER_REPLICATED) > 0 && site.total(UNDER_MIN_ISR) == 0
    });
}

#[test]
fn waiting_for_health_ends_on_a_wrong_password() {
    let broker = Broker::ephemeral_with(&["--listen", "SASL_PLAINTEXT://127.0.0.1:0"]);
    assert_eq!(run(&broker.bootstrap, "cluster health --wait -X user=ann -X password=wrong", "").code, 5);
}
