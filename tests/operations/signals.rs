//! Puts a cluster into each unhealthy state and checks that all health signals agree.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::FileExt,
    time::{Duration, Instant},
};

use kafka_protocol::messages::{DescribeClusterRequest, MetadataRequest};
use rustix::process::Signal;
use serde_json::Value;

use super::{Site, run};
use crate::support::{
    broker::{Broker, http_get},
    cluster::StopMode,
    gate::Gate,
    http,
    peer::{self, Connection},
    wait::{eventually, poll},
};

/// The metric labels of the `cluster health` checks, in output order.
const CHECKS: [&str; 6] = [DOWN, OFFLINE, BEHIND, NO_CONTROLLER, VOTERS, FAULTS];
const DOWN: &str = "brokers_down";
const OFFLINE: &str = "offline_partitions";
const BEHIND: &str = "under_replicated_partitions";
const NO_CONTROLLER: &str = "no_controller";
const VOTERS: &str = "voters_down";
const FAULTS: &str = "broker_faults";

/// The health signals reported by one node.
#[derive(Debug, PartialEq, Eq)]
struct Signals {
    failed_checks: BTreeSet<&'static str>,
    failed_in_metrics: BTreeSet<&'static str>,
    /// Whether the cluster is healthy according to each of: the exit status of `cluster health`, `/healthz`, the health
    /// metric and the web console.
    healthy: [bool; 4],
    /// Whether `/readyz` and `/livez` succeed.
    serves: [bool; 2],
    /// Whether there are offline partitions according to each of: the Metadata response and the web console.
    has_offline: [bool; 2],
    has_controller: bool,
    /// The nodes that are down, according to each of three sources: `cluster info`, DescribeCluster (as fenced
    /// brokers), and the console.
    down: [Vec<i64>; 3],
}

fn metric(metrics: &str, name: &str) -> u64 {
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.and_then(|it| it.parse().ok()).unwrap_or_else(|| panic!("no metric {name}"))
}

fn signals(node: &Broker) -> Option<Signals> {
    let (health, metrics) =
        (run(&node.bootstrap, "cluster health -O json", ""), http_get(&node.admin, "/metrics"));
    let (info, console) = (
        run(&node.bootstrap, "cluster info -O json", ""),
        http::send(&node.http, "GET /v1/cluster", &[], b"").1,
    );
    // These calls may fail, because an isolated node closes client connections.
    let mut connection = Connection::open(&node.bootstrap).ok()?;
    let cluster =
        connection.call(&DescribeClusterRequest::default().with_include_fenced_brokers(true), 2).ok()?;
    let metadata = connection.call(&MetadataRequest::default().with_topics(None), 12).ok()?;
    let is_ok = |path: &str| http_get(&node.admin, path).starts_with("HTTP/1.1 200");
    let down = |rows: &[Value], id: &str| {
        rows.iter().filter(|it| it["state"] == "down").filter_map(|it| it[id].as_i64()).collect()
    };
    let failures =
        |check: &&str| metric(&metrics, &format!("alluvium_cluster_check_failures{{check=\"{check}\"}}")) > 0;
    Some(Signals {
        failed_checks: CHECKS
            .into_iter()
            .zip(health.rows())
            .filter(|(_, row)| row["well"] == false)
            .map(|it| it.0)
            .collect(),
        failed_in_metrics: CHECKS.into_iter().filter(failures).collect(),
        healthy: [
            health.code == 0,
            is_ok("/healthz"),
            metric(&metrics, "alluvium_cluster_healthy") == 1,
            console["healthy"] == true,
        ],
        serves: ["/readyz", "/livez"].map(is_ok),
        has_offline: [
            metadata
                .topics
                .iter()
                .flat_map(|it| &it.partitions)
                .any(|it| it.leader_id.0 == -1 && it.error_code == 5),
            !console["leaderless"].as_array()?.is_empty(),
        ],
        has_controller: metadata.controller_id.0 >= 0,
        down: [
            down(&info.rows(), "broker"),
            cluster.brokers.iter().filter(|it| it.is_fenced).map(|it| it.broker_id.0.into()).collect(),
            down(console["nodes"].as_array()?, "id"),
        ],
    })
}

struct State {
    name: &'static str,
    enter: fn(&mut Site),
    leave: fn(&mut Site),
    /// The nodes whose signals are checked.
    witnesses: &'static [usize],
    failed: &'static [&'static str],
    down: &'static [i64],
    /// Text expected in the log of every node in `witnesses`.
    log: &'static str,
}

impl Site {
    pub(super) fn gate(&self, id: usize) -> &Gate {
        self.hosts[&id].gate.as_ref().expect("a gate")
    }

    fn set_disk(&self, id: usize, fault: &str) {
        fs::write(self.switch(id), fault).expect("writing the fault switch file");
        // Trigger a write, so that the node detects the fault.
        self.run("produce orders -p 0 x");
    }

    /// Crashes a replica's Raft task repeatedly, until the node stops restarting it.
    pub(super) fn crash_raft_task(&self, id: usize, topic: &str) {
        fs::write(self.switch(id), format!("panic {topic}")).expect("writing the fault switch file");
        let produce = || {
            let request = peer::produce_request(topic, 0, peer::batch(&["x".to_owned()]), 100).with_acks(1);
            for node in self.nodes.values() {
                _ = Connection::open(&node.bootstrap).and_then(|mut connection| connection.call(&request, 9));
            }
        };
        eventually("the replica is offline", || {
            produce();
            self.nodes[&id].log().contains("its Raft task crashes repeatedly")
        });
        produce();
    }

    pub(super) fn open_gates(&mut self) {
        for id in 1..=3 {
            self.gate(id).shut(false);
            self.gate(id).unblock();
        }
    }

    pub(super) fn block_outbound(&self, id: usize) {
        for other in (1..=3).filter(|it| *it != id) {
            self.gate(other).block(self.nodes[&id].pid());
        }
    }

    #[track_caller]
    fn assert_signals(&self, name: &str, witnesses: &[usize], failed: &[&'static str], down: &[i64]) {
        let expected = Some(Signals {
            failed_checks: failed.iter().copied().collect(),
            failed_in_metrics: failed.iter().copied().collect(),
            healthy: [failed.is_empty(); 4],
            serves: [true; 2],
            has_offline: [failed.contains(&OFFLINE); 2],
            has_controller: !failed.contains(&NO_CONTROLLER),
            down: [(); 3].map(|()| down.to_vec()),
        });
        for node in witnesses.iter().map(|id| &self.nodes[id]) {
            let agreed = poll(|| (signals(node) == expected).then_some(()));
            assert!(agreed.is_some(), "{name}: {:#?}\nshould be {expected:?}", signals(node));
        }
        // Check the cluster-wide metric sums that alerts use. The sums must include the controller, so check them only
        // when all nodes are queried.
        if self.nodes.len() == witnesses.len() {
            let sum = |name: &str| {
                let name = format!("kafka_controller_kafkacontroller_{name}");
                self.nodes.values().map(|it| metric(&http_get(&it.admin, "/metrics"), &name)).sum::<u64>()
            };
            let expected =
                (u64::from(!failed.contains(&NO_CONTROLLER)), failed.contains(&OFFLINE), down.len() as u64);
            eventually(name, || {
                (sum("activecontrollercount"), sum("offlinepartitionscount") > 0, sum("fencedbrokercount"))
                    == expected
            });
        }
    }

    fn walk(&mut self, states: &[State]) {
        let all: Vec<usize> = self.nodes.keys().copied().collect();
        for State { name, enter, leave, witnesses, failed, down, log } in states {
            self.assert_signals(&format!("before {name}"), &all, &[], &[]);
            let logged: Vec<usize> = witnesses.iter().map(|id| self.nodes[id].log().len()).collect();
            enter(self);
            self.assert_signals(name, witnesses, failed, down);
            if !log.is_empty() {
                for (id, from) in witnesses.iter().zip(logged) {
                    eventually(&format!("{name}: node {id} logs '{log}'"), || {
                        self.nodes[id].log()[from..].contains(log)
                    });
                }
            }
            leave(self);
        }
        self.assert_signals("at the end", &all, &[], &[]);
    }
}

const NODE_3_IS_DOWN: State = State {
    name: "a node is killed",
    enter: |site| _ = site.end(&[3], StopMode::Killed),
    leave: |site| site.start(&[3]),
    witnesses: &[1, 2],
    failed: &[DOWN, BEHIND, VOTERS],
    down: &[3],
    log: "node 3 is down",
};

/// Runs commands with a limit of 1 s against a cluster that has no controller.
fn assert_commands_need_a_controller(site: &Site) {
    for line in [
        "topic create late",
        "cluster config set replica.absence.max.ms=900000",
        "cluster recover --all --yes",
    ] {
        // On a busy machine, the second may pass before the node has given its reason.
        eventually(line, || {
            let ran = site.run(&format!("{line} --timeout 1s"));
            assert_eq!(ran.code, 4, "{line}: {ran:?}");
            ran.stderr.contains("no active controller")
        });
    }

    assert_ne!(site.run("cluster quorum --timeout 1s").code, 0);
    for limit in ["--timeout", "--max-wait"] {
        assert_ne!(site.run(&format!("cluster health --wait {limit} 1s")).code, 0);
    }
}

#[test]
#[ignore = ".ci/run timing"]
fn commands_keep_their_timeout_without_a_controller() {
    let mut site = Site::new().started(3);
    site.run("topic create orders -p 3 -r 3").succeeds();
    site.end(&[2, 3], StopMode::Killed);
    site.nodes[&1].wait_for_log("the metadata quorum is lost");

    let begun = Instant::now();
    assert_commands_need_a_controller(&site);
    assert!(begun.elapsed() < Duration::from_secs(25), "the broker's own limit is 30 s");
}

#[test]
#[ignore = ".ci/run cluster"]
fn all_signals_agree_about_nodes_and_links() {
    let mut site = Site::new().behind_gates().started(3);
    site.run("topic create orders -p 3 -r 3").succeeds();
    site.walk(&[
        State { log: "ISR shrank: node 3", ..NODE_3_IS_DOWN },
        State {
            name: "a node is paused",
            enter: |site| site.nodes[&3].signal(Signal::STOP),
            leave: |site| {
                site.nodes[&3].signal(Signal::CONT);
                site.nodes[&1].wait_for_log("node 3 is up again");
            },
            ..NODE_3_IS_DOWN
        },
        State {
            name: "a node is isolated",
            enter: |site| {
                site.gate(3).shut(true);
                site.block_outbound(3);
            },
            leave: Site::open_gates,
            ..NODE_3_IS_DOWN
        },
        State {
            name: "a node cannot be reached",
            enter: |site| site.gate(3).shut(true),
            leave: Site::open_gates,
            ..NODE_3_IS_DOWN
        },
        State {
            name: "a node cannot connect out",
            enter: |site| site.block_outbound(3),
            leave: Site::open_gates,
            failed: &[FAULTS],
            down: &[],
            log: "",
            ..NODE_3_IS_DOWN
        },
        State {
            name: "one link is cut, and the third node relays",
            enter: |site| {
                for (from, to) in [(1, 3), (3, 1)] {
                    site.gate(to).block(site.nodes[&from].pid());
                }
                for id in [1, 3].iter() {
                    site.nodes[id].wait_for_log("connecting through another");
                }
            },
            leave: Site::open_gates,
            witnesses: &[1, 3],
            failed: &[],
            down: &[],
            log: "",
        },
        State {
            name: "two of three are down",
            enter: |site| _ = site.end(&[2, 3], StopMode::Killed),
            leave: |site| {
                assert_commands_need_a_controller(site);
                site.start(&[2, 3]);
            },
            witnesses: &[1],
            failed: &[DOWN, OFFLINE, BEHIND, NO_CONTROLLER, VOTERS, FAULTS],
            down: &[2, 3],
            log: "the metadata quorum is lost",
        },
    ]);
    site.run("cluster maintenance on 2").succeeds();
    assert_eq!(site.run("cluster info -O json").rows()[1]["state"], "maintenance");
    site.run("cluster maintenance off 2").succeeds();
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn all_signals_agree_about_disks_and_partitions() {
    let mut site = Site::of(3);
    site.create_on("orders", &[1, 2, 3]);
    let offline = State { failed: &[DOWN, OFFLINE, BEHIND, VOTERS], ..NODE_3_IS_DOWN };
    let on_node_3 = State { witnesses: &[1, 2, 3], failed: &[FAULTS], down: &[], log: "", ..NODE_3_IS_DOWN };
    site.walk(&[
        State {
            name: "a hung disk",
            enter: |site| site.set_disk(3, "hung"),
            leave: |site| site.set_disk(3, ""),
            ..NODE_3_IS_DOWN
        },
        State {
            name: "a full disk",
            enter: |site| {
                // The node must notice it without a write.
                std::thread::sleep(std::time::Duration::from_secs(3));
                fs::write(site.switch(3), "full").expect("writing the fault switch file");
            },
            leave: |site| site.set_disk(3, ""),
            ..on_node_3
        },
        State {
            name: "the follower of two replicas is down",
            enter: |site| {
                site.create_on("two", &[1, 3]);
                site.end(&[3], StopMode::Killed);
            },
            leave: |site| {
                site.start(&[3]);
                site.run("topic delete two --yes").succeeds();
            },
            ..offline
        },
        State {
            name: "the only replica is down",
            enter: |site| {
                site.create_on("one", &[3]);
                site.run("produce one record").succeeds();
                site.end(&[3], StopMode::Stopped);
            },
            ..offline
        },
        State {
            name: "the only replica is corrupt",
            enter: |site| {
                site.end(&[3], StopMode::Stopped);
                let segment = fs::File::options()
                    .write(true)
                    .open(site.data(3).join("one-0/00000000000000000000.log"))
                    .expect("a segment");
                segment
                    .write_all_at(&[0xff; 8], 0)
                    .and_then(|()| segment.set_len(20))
                    .expect("corrupting it");
                site.start(&[3]);
            },
            leave: |site| _ = site.run("topic delete one --yes").succeeds(),
            failed: &[OFFLINE, BEHIND, FAULTS],
            ..on_node_3
        },
        State {
            name: "a dead disk takes the majority of two replicas",
            enter: |site| {
                site.create_on("pair", &[1, 3]);
                site.lose(&[3]);
                site.start(&[3]);
            },
            leave: |site| _ = site.run("cluster recover pair --yes").succeeds(),
            failed: &[OFFLINE, BEHIND],
            ..on_node_3
        },
    ]);
    let logs = site.end(&[1, 2, 3], StopMode::Stopped);
    let stops =
        logs.split("stopping: finishing requests").skip(1).filter_map(|it| it.split("stopped").next());
    assert!(stops.into_iter().all(|it| !it.contains("ERROR")) && !logs.contains("openraft"), "{logs}");
}

#[test]
#[ignore = ".ci/run cluster"]
fn all_signals_agree_about_crashed_raft_tasks_and_stuck_leaders() {
    let mut site = Site::of(3);
    site.create_on("one", &[3]);
    site.create_on("two", &[1, 3]);
    site.wait_for_leader("two", 0, 1);
    let crashed = State {
        name: "the Raft task of the only replica keeps crashing",
        enter: |site| site.crash_raft_task(3, "one"),
        leave: |site| {
            fs::write(site.switch(3), "").expect("writing the fault switch file");
            site.end(&[3], StopMode::Killed);
            site.start(&[3]);
        },
        witnesses: &[1, 2, 3],
        failed: &[OFFLINE, BEHIND, FAULTS],
        down: &[],
        log: "",
    };
    let stuck = State {
        name: "a leader commits nothing, although its follower's node responds",
        enter: |site| {
            site.crash_raft_task(3, "two");
            site.nodes[&1].wait_for_log("leaders cannot commit");
        },
        ..crashed
    };
    site.walk(&[crashed, stuck]);
    for topic in ["one", "two"] {
        site.run(&format!("produce {topic} again")).succeeds();
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_lost_voter_is_replaced_and_its_node_stays_visible() {
    let mut site = Site::of(4);
    site.run("topic create orders -p 4 -r 3").succeeds();
    site.run("cluster config set replica.absence.max.ms=1000").succeeds();
    site.end(&[3], StopMode::Killed);
    site.assert_signals("its replicas and its vote have moved", &[1, 2, 4], &[DOWN], &[3]);
    site.end(&[2], StopMode::Killed);
    eventually("the other nodes have a controller", || site.run("topic create later -r 1").code == 0);
}
