//! Runs each recovery procedure in `deploy/manual/operate` with the documented commands, then checks records, groups
//! and transactions.

use std::{
    collections::BTreeSet,
    fs,
    io::Write,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    thread,
};

use kafka_protocol::messages::MetadataRequest;
use rustix::process::Signal;
use serde_json::json;

use super::{MANUAL, Site, files, run};
use crate::support::{
    broker::{Broker, program},
    cluster::{StopMode, copy},
    machine::heavy_test,
    peer::{Connection, leader},
    terminal::answer_prompt,
    wait::{eventually, poll},
};

fn numbers(range: std::ops::Range<usize>) -> String {
    range.map(|number| format!("{number}\n")).collect()
}

impl Site {
    /// Writes 60 records to `orders` and consumes 20 in a group. Also runs three transactions: committed, aborted and
    /// committed.
    pub(super) fn fill(&self) {
        self.run("topic create ledger -p 1 -r 3");
        self.run("topic create orders -p 1 -r 3");
        run(&self.brokers(), "user create alice", "secret-enough\n").succeeds();
        run(&self.brokers(), "produce orders", &numbers(0..60)).succeeds();
        self.run("consume orders -g billing -o start -n 20").succeeds();
        self.run("produce ledger first --tx=a").succeeds();
        let producer = OpenTransaction::start(self, "b", 3);
        self.run("transaction abort b --yes").succeeds();
        drop(producer);
        self.run("produce ledger second --tx=a").succeeds();
        eventually("every marker is written", || self.committed("ledger") == ["first", "second"]);
        eventually("no transaction is open", || {
            self.run("transaction list --unfinished -O json").succeeds().rows().is_empty()
        });
        self.wait_until_replicated();
    }

    /// Waits until every replica has all committed records on its disk.
    fn wait_until_replicated(&self) {
        let behind = |node: &Broker| {
            let metrics = crate::support::broker::http_get(&node.admin, "/metrics");
            metrics
                .lines()
                .any(|it| it.starts_with("alluvium_replication_bytes_behind") && !it.ends_with(" 0"))
        };
        eventually("all replicas have caught up", || !self.nodes.values().any(behind));
        let is_settled = |node: &Broker| {
            let moves = super::run(&node.bootstrap, "cluster moves -O json", "");
            moves.code == 0 && moves.rows().is_empty()
        };
        eventually("the moves have ended", || self.nodes.values().all(is_settled));
        self.wait_until_healthy();
    }

    pub(super) fn committed(&self, topic: &str) -> Vec<String> {
        let line = format!("consume {topic} -o start -e -f%v\\n --isolation read_committed");
        let ran = poll(|| Some(self.run(&line)).filter(|it| it.code == 0))
            .unwrap_or_else(|| self.run(&line).succeeds());
        ran.stdout.lines().map(str::to_owned).collect()
    }

    /// Checks the data written by `Site::fill`, and that groups and transactions still work. Each call consumes and
    /// produces one record, so `round` must be the number of earlier calls.
    #[track_caller]
    pub(super) fn assert_filled(&self, round: usize) {
        assert_eq!(self.committed("orders").join("\n") + "\n", numbers(0..60));
        assert_eq!(
            self.run("consume orders -g billing -n 1 -f%v").succeeds().stdout,
            (20 + round).to_string()
        );
        self.run("produce ledger later --tx=a").succeeds();
        let expected = [vec!["first", "second"], vec!["later"; round + 1]].concat();
        eventually("the transactions are atomic", || self.committed("ledger") == expected);
        assert!(self.run("user list").succeeds().stdout.contains("alice"));
    }

    fn leader_epoch(&self, topic: &str) -> i32 {
        let mut connection = Connection::open(&self.nodes[&1].bootstrap).expect("a connection");
        let topics =
            connection.call(&MetadataRequest::default().with_topics(None), 12).expect("metadata").topics;
        topics
            .iter()
            .find(|it| it.name.as_ref().is_some_and(|name| ***name == *topic))
            .expect(topic)
            .partitions[0]
            .leader_epoch
    }

    /// Takes a backup as the manual describes: all nodes are paused before any is copied.
    fn back_up_to(&self, other: &Self) {
        assert!(
            MANUAL.contains("kill -STOP")
                && MANUAL.contains("once all are paused")
                && MANUAL.contains("once all are copied")
        );
        for node in self.nodes.values() {
            node.signal(Signal::STOP);
        }
        for id in self.nodes.keys() {
            copy(&self.data(*id), &other.data(*id));
        }
        for node in self.nodes.values() {
            node.signal(Signal::CONT);
        }
    }
}

/// A producer process with an open transaction that has written one record to the topic `ledger`. It is killed on drop.
struct OpenTransaction(std::process::Child);

impl OpenTransaction {
    /// Starts the producer and waits until the topic has `records` records, including markers.
    fn start(site: &Site, id: &str, records: u64) -> Self {
        let mut command = Command::new(program());
        command.args(["produce", "ledger", &format!("--tx={id}"), "-B", &site.brokers()]);
        let child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("a producer");
        writeln!(child.stdin.as_ref().expect("a pipe"), "unfinished").expect("a record");
        let producer = Self(child);
        eventually("the record is written", || {
            site.run("topic offsets ledger -O json").rows().first().is_some_and(|it| it["records"] == records)
        });
        producer
    }
}

impl Drop for OpenTransaction {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_survivor_serves_everything_and_new_nodes_join_it() {
    let mut site = Site::of(3);
    site.fill();
    let (id, epoch) = (site.cluster_id(), site.leader_epoch("orders"));
    let recover = "recover --data-dir /var/lib/alluvium --yes";
    site.run_documented(recover, 1).fails(1, "in use by another process");
    site.end(&[1], StopMode::Killed);
    let before = files(&site.data(1));
    site.run_documented(recover, 1).fails(1, "they are a majority");
    site.end(&[2, 3], StopMode::Killed);
    let preview = site.run_documented("recover --data-dir /var/lib/alluvium --dry-run", 1).succeeds();
    assert!(preview.stderr.contains("(2, 3) are removed, and must stay off"), "{preview:?}");
    assert!(preview.rows().contains(
        &json!({"topic": "orders", "partition": 0, "end_offset": 60, "loss": "possible", "state": "online"})
    ));
    site.run(&format!("recover --data-dir {}", site.data(1).display())).fails(2, "--yes");
    assert!(files(&site.data(1)) == before, "neither a dry run nor a rejected command changes a file");

    let first = site.run_documented(recover, 1).succeeds();
    // Simulate an `alluvium recover` run that found no replica of the partition `ledger-0` and was interrupted just
    // before finishing.
    fs::write(site.data(1).join("recovering"), "ledger-0\n").expect("a file");
    assert!(site.rejection(1, &[]).contains("was interrupted"));
    let repeated = site.run_documented(recover, 1).succeeds();
    let loss = |rows: Vec<serde_json::Value>, topic: &str| {
        rows.into_iter().find(|row| row["topic"] == topic).expect("its row")["loss"].clone()
    };
    assert_eq!([loss(first.rows(), "orders"), loss(repeated.rows(), "orders")], ["possible"; 2]);
    assert_eq!(loss(repeated.rows(), "ledger"), "all");
    assert!(site.run_documented(recover, 1).succeeds().stderr.contains("nothing to do"));
    site.start(&[1]);
    assert!(site.cluster_id() == id && site.leader_epoch("orders") > epoch + 1000);
    site.assert_filled(0);
    site.run("topic config set orders min.insync.replicas=2").succeeds();
    assert!(site.run("cluster health").stdout.contains("orders-0"), "it rejects acks=all");
    let metrics = crate::support::broker::http_get(&site.nodes[&1].admin, "/metrics");
    assert!(metrics.contains("\nkafka_server_replicamanager_underreplicatedpartitions 1\n"), "{metrics}");
    site.run("topic set-replication ledger -r 1").succeeds();
    assert!(site.rejection(2, &[]).contains("Keep it"), "a lost node does not come back");

    site.run("cluster balance off").succeeds();
    site.lose(&[2, 3]);
    site.start(&[2, 3]);
    let topics = ["orders", "__consumer_offsets", "__transaction_state"];
    site.run_documented("cluster health --wait", 1).succeeds();
    assert!(
        topics.iter().flat_map(|it| site.assignment(it)).all(|it| it.len() == 3),
        "the replication factors are restored"
    );
    assert_eq!(site.assignment("ledger"), [[1]], "its factor was set after the recovery");
    site.run("topic set-replication ledger -r 3 --wait").succeeds();
    assert!(site.run_documented("transaction abort-hanging --yes", 1).succeeds().rows().is_empty());
    eventually("the quorum has three voters", || !site.run("cluster quorum").stdout.contains("observer"));
    site.wait_until_replicated();
    site.lose(&[1]);
    site.assert_filled(1);
}

#[test]
#[ignore = ".ci/run cluster"]
fn two_survivors_of_five_keep_what_either_has() {
    let mut site = Site::of(5);
    site.create_on("orders", &[2, 3, 4]);
    site.create_on("ledger", &[1, 2, 5]);
    site.create_on("elsewhere", &[3, 4, 5]);
    site.fill();
    for topic in ["__consumer_offsets", "__transaction_state"] {
        site.run(&format!("cluster reassign {topic} 0:1,3,4 1:2,3,4 2:1,2,5 3:2,4,5 4:1,4,5")).succeeds();
    }
    site.wait_until_replicated();
    site.lose(&[3, 4, 5]);
    site.end(&[1], StopMode::Stopped);
    let recover = "recover --data-dir /var/lib/alluvium --survivors 1,2 --yes";
    site.run_documented(recover, 1).fails(1, "--survivors");
    site.end(&[2], StopMode::Stopped);
    // Give the two nodes opposite `--survivors` orders, so that each would adopt the other's cluster metadata.
    site.run(&format!("recover --data-dir {} --survivors 2,1 --yes", site.data(1).display())).succeeds();
    site.run_documented(recover, 2).succeeds();
    assert!(site.run_documented(recover, 1).succeeds().stderr.contains("1 partition will start EMPTY"));
    assert!(site.run_documented(recover, 2).succeeds().stderr.contains("nothing to do"));
    // The `--survivors` order can no longer change. Recovery has already raised the Raft terms of node 1's replicas.
    // With another order, those replicas would still win elections, even against replicas with longer logs.
    site.run(&format!("recover --data-dir {} --survivors 2,1 --yes", site.data(1).display()))
        .fails(1, "cannot be undone");
    site.start(&[1, 2]);
    eventually("all partitions are recovered", || {
        site.run_documented("cluster recover --all --yes", 1).code == 0
    });
    site.wait_until_healthy();
    site.assert_filled(0);
    site.run("produce elsewhere again").succeeds();
    assert_eq!(site.committed("elsewhere"), ["again"]);
}

/// Runs `alluvium recover` on each surviving node. Each node lists itself first in `--survivors`, so the recoveries
/// conflict. The first node to start must keep running, and the others must be rejected.
#[test]
#[ignore = ".ci/run cluster"]
fn separately_recovered_survivors_do_not_stop_each_other() {
    let mut site = Site::of(3);
    site.fill();
    site.end(&[1, 2, 3], StopMode::Stopped);
    for (id, survivors) in [(1, "1,2"), (2, "2,1"), (3, "3")] {
        site.run(&format!("recover --data-dir {} --survivors {survivors} --yes", site.data(id).display()))
            .succeeds();
    }
    site.start(&[1]);
    for id in [2, 3] {
        let log = site.rejection(id, &[]);
        assert!(log.contains("were recovered separately"), "{log}");
    }
    site.lose(&[2]);
    site.start(&[2]);
    eventually("all partitions are recovered", || {
        site.run_documented("cluster recover --all --yes", 1).code == 0
    });
    site.wait_until_healthy();
    site.assert_filled(0);
}

/// `alluvium recover` is run independently on two nodes. They cannot reach each other at startup, so neither is
/// rejected. Once connected, both report the cluster as unhealthy until one stops.
#[test]
#[ignore = ".ci/run cluster"]
fn survivors_that_run_apart_are_unhealthy_until_one_stops() {
    let mut site = Site::of(3);
    site.end(&[1, 2, 3], StopMode::Stopped);
    for id in [1, 2] {
        site.run(&format!("recover --data-dir {} --yes", site.data(id).display())).succeeds();
    }
    site.start(&[1]);
    site.nodes[&1].signal(Signal::STOP);
    site.start(&[2]);
    site.nodes[&1].signal(Signal::CONT);
    for node in site.nodes.values() {
        eventually("each survivor reports the other", || {
            let ran = run(&node.bootstrap, "cluster health", "");
            ran.code == 6 && (ran.stdout + &ran.stderr).contains("after a separate recovery")
        });
    }
    site.end(&[2], StopMode::Stopped);
    site.wait_until_healthy();
}

/// A node that never gets ready. It is killed when this is dropped.
struct UnreadyNode(std::process::Child);

impl Drop for UnreadyNode {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn recover_does_not_trust_a_node_that_waits_to_rejoin() {
    let mut site = Site::of(3);
    site.create_on("pair", &[2, 3]);
    let backup = site.folder.path().join("backup");
    site.end(&[3], StopMode::Stopped);
    copy(&site.data(3), &backup);
    site.start(&[3]);
    site.wait_until_healthy();
    site.end(&[1], StopMode::Stopped);
    for _ in 0..20 {
        run(&site.brokers(), "produce pair", &numbers(0..1)).succeeds();
    }
    site.end(&[3], StopMode::Killed);
    copy(&backup, &site.data(3));
    let mut third = Command::new(program());
    third.args(["server", "--admin-listen", "127.0.0.1:0"]).args(site.arguments(3)).stderr(Stdio::null());
    let third = UnreadyNode(third.spawn().expect("starting alluvium"));
    eventually("the node learns of its lost writes", || site.data(3).join("rejoining").exists());
    site.lose(&[2]);
    let preview =
        |id, format| site.run(&format!("recover --data-dir {} --dry-run {format}", site.data(id).display()));
    preview(1, "").fails(1, "stop them, and name every node");
    drop(third);
    let previewed = preview(3, "-O json").succeeds();
    assert!(previewed.stderr.contains("node 3 lost records or votes"), "{previewed:?}");
    let pair = previewed.rows().into_iter().find(|row| row["topic"] == "pair").expect("its row");
    assert_eq!((&pair["end_offset"], &pair["loss"]), (&json!(0), &json!("possible")));
}

#[test]
#[ignore = ".ci/run cluster"]
fn partitions_continue_from_their_last_replicas() {
    let mut site = Site::of(5);
    site.create_on("orders", &[4, 5, 1]);
    site.create_on("ledger", &[4, 2]);
    site.create_on("single", &[5]);
    site.fill();
    for topic in ["__consumer_offsets", "__transaction_state"] {
        site.run(&format!("cluster reassign {topic} 0:1,4,5 1:2,4,5 2:3,4,5 3:4,5,1 4:5,4,2")).succeeds();
    }
    site.wait_until_replicated();
    let preview = "cluster recover orders:0 --dry-run";
    site.run_documented(preview, 1).fails(1, "a majority of its replicas is online");
    site.run("cluster recover orders:7 --yes").fails(3, "orders:7");
    site.lose(&[4, 5]);
    eventually("the nodes count as down", || site.run_documented(preview, 1).code == 0);
    let expected = json!({"topic": "orders", "partition": 0, "leader": 1, "end_offset": 60, "loss": "possible", "result": "would be recovered"});
    assert_eq!(site.run_documented(preview, 1).rows(), [expected]);
    assert_eq!(site.run("cluster recover ledger --dry-run -O json").rows()[0]["loss"], "none");
    site.run("cluster recover orders").fails(2, "--yes");
    assert_eq!(site.assignment("orders"), [[4, 5, 1]]);

    let recover = "cluster recover --all --yes";
    site.run_documented(recover, 1).fails(1, "single-0");
    site.run_documented("transaction abort-hanging --yes", 1).succeeds();
    site.assert_filled(0);
    site.run("topic config set orders min.insync.replicas=2").succeeds();
    eventually("one replica is too few", || {
        site.run("produce orders x --delivery-timeout 1s").stderr.contains("1 of 3 replicas are in sync")
    });
    site.start(&[4, 5]);
    eventually("the empty replica is offered", || site.run("cluster recover single --dry-run").code == 0);
    let emptied = site.run_documented(recover, 1).succeeds().rows();
    assert!(
        emptied.len() == 1 && emptied[0]["topic"] == "single" && emptied[0]["loss"] == "all",
        "{emptied:?}"
    );
    site.wait_until_replicated();
    site.lose(&[1]);
    site.assert_filled(1);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_transaction_that_lost_its_marker_is_aborted() {
    let mut site = Site::of(5);
    site.create_on("ledger", &[4, 5, 1]);
    let producer = OpenTransaction::start(&site, "a", 1);
    site.run("cluster reassign __transaction_state 0:2,3,4 1:2,3,4 2:2,3,4 3:2,3,4 4:2,3,4").succeeds();
    site.wait_until_replicated();
    let abort = "transaction abort-hanging --yes";
    assert!(
        site.run_documented(abort, 1).succeeds().rows().is_empty(),
        "the coordinator knows the transaction"
    );
    site.end(&[1], StopMode::Killed);
    eventually("the coordinator aborts it", || site.run("transaction abort a --yes").code == 0);
    eventually("the marker is written", || {
        site.run("transaction list").stdout.contains("CompleteAbort")
            || site.run("transaction list").stdout.contains("Empty")
    });
    drop(producer);
    site.lose(&[4, 5]);
    site.start(&[1]);
    eventually("the command reports what it cannot check", || {
        site.run("transaction abort-hanging --dry-run --timeout 1s").stderr.contains("could not be checked")
    });
    eventually("the partition is recovered", || site.run("cluster recover ledger --yes").code == 0);
    site.run("produce ledger behind").succeeds();
    let preview = site.run("transaction abort-hanging --dry-run -O json").succeeds();
    assert!(preview.rows().first().is_some_and(|row| row["start_offset"] == 0), "{preview:?}");
    // After a recovery, the leader may change while the command runs.
    let (code, shown) = answer_prompt(&site.brokers(), "transaction abort-hanging --timeout 60s", || {
        eventually("the partition is reassigned", || site.run("cluster reassign ledger 0:2").code == 0);
        eventually("all nodes know the new leader", || {
            site.nodes
                .values()
                .all(|it| leader(&it.bootstrap, "ledger", 0).is_ok_and(|it| it == site.nodes[&2].bootstrap))
        });
        "yes\n".to_owned()
    });
    assert!(code == Some(0) && shown.contains("aborted"), "{shown}");
    assert_eq!(site.committed("ledger"), ["behind"]);
    assert!(site.nodes[&2].log().contains("user 'ANONYMOUS' ended the hanging transaction of producer"));
}

#[test]
#[ignore = ".ci/run cluster"]
fn each_of_three_disks_dies_in_turn() {
    let mut site = Site::of(3);
    site.fill();
    for id in 1..=3 {
        site.lose(&[id]);
        site.start(&[id]);
        site.run_documented("cluster health --wait", id).succeeds();
        site.wait_until_healthy();
        eventually("the quorum has three voters", || {
            site.run("cluster quorum").stdout.matches("voter").count() == 2
        });
    }
    site.assert_filled(0);
}

/// Backups are taken while transactions run. Each transaction writes its number to all six partitions of the topic
/// `stream`, so a restored backup must have that number in all six or in none.
#[test]
#[ignore = ".ci/run cluster"]
fn backups_under_load_keep_transactions_atomic() {
    let _turn = heavy_test();
    let production = Site::of(3);
    production.fill();
    production.run("topic create stream -p 6 -r 3").succeeds();
    let (mut moved, mut drill) = (Site::new(), Site::new());
    let (stops, done, brokers) = (AtomicBool::new(false), AtomicUsize::new(0), production.brokers());
    thread::scope(|scope| {
        for writer in 0..3 {
            let (stops, done, brokers) = (&stops, &done, &brokers);
            scope.spawn(move || {
                for number in (0..5000).take_while(|_| !stops.load(Relaxed)) {
                    let records: String =
                        (0..6).map(|index| format!("{index}:{writer}-{number}\n")).collect();
                    let ran = run(brokers, &format!("produce stream -f%p:%v\\n --tx=w{writer}"), &records);
                    done.fetch_add(usize::from(ran.code == 0), Relaxed);
                }
            });
        }
        for (site, count) in [(&moved, 10), (&drill, 20)] {
            poll(|| (done.load(Relaxed) >= count).then_some(()));
            production.back_up_to(site);
        }
        stops.store(true, Relaxed);
    });
    for id in 1..=3 {
        moved.run_documented("doctor --data-dir /var/lib/alluvium", id).succeeds();
        drill
            .run_documented(
                "recover --data-dir /var/lib/alluvium --new-cluster=drill --survivors 1,2,3 --yes",
                id,
            )
            .succeeds();
    }
    let seeds = std::mem::replace(&mut drill.seeds, production.seeds.clone());
    assert!(drill.rejection(2, &[]).contains("to cluster drill"), "a copy with the wrong seeds");
    drill.seeds = seeds;
    production.wait_until_healthy();
    for (site, is_same_cluster) in [(&mut moved, true), (&mut drill, false)] {
        site.start(&[1, 2, 3]);
        assert_eq!(site.cluster_id() == production.cluster_id(), is_same_cluster);
        site.wait_until_healthy();
        // Restart each producer, to end the transaction that was open at backup time.
        for writer in 0..3 {
            site.run(&format!("produce stream -p 0 end --tx=w{writer}")).succeeds();
        }
        let mut values = site.committed("stream");
        values.retain(|it| it != "end");
        let different: BTreeSet<_> = values.iter().collect();
        assert!(
            different.len() >= 10
                && different.iter().all(|it| values.iter().filter(|other| other == it).count() == 6),
            "{values:?}"
        );
        site.assert_filled(0);
        site.end(&[1, 2, 3], StopMode::Killed);
    }
    production.assert_filled(0);
    for log in production.nodes.values().map(Broker::log) {
        assert!(!log.contains("is running at") && !log.contains("lost records"), "{log}");
    }
}

/// Node 3 is recovered as a new cluster at its old address. Nodes 1 and 2 keep connecting to that address. The new
/// cluster's metadata fences both nodes, but they must keep running.
#[test]
#[ignore = ".ci/run cluster"]
fn a_new_cluster_at_a_members_address_stops_no_other_member() {
    let mut site = Site::of(3);
    site.run("topic create orders -p 1 -r 3").succeeds();
    site.end(&[3], StopMode::Stopped);
    // Run the recovery twice, then again with a corrected survivor list.
    for survivors in ["1,3", "1,3", "3"] {
        site.run(&format!(
            "recover --data-dir {} --new-cluster=copy --survivors {survivors} --yes",
            site.data(3).display()
        ))
        .succeeds();
    }
    let seeds = std::mem::replace(&mut site.seeds, site.hosts[&3].peer.clone());
    site.start(&[3]);
    let copy = site.nodes.remove(&3).expect("the copy");
    copy.wait_for_log("belongs to cluster copy");
    site.seeds = seeds;
    site.run("produce orders before").succeeds();
    site.end(&[1, 2], StopMode::Killed);
    site.start(&[1, 2]);
    assert_eq!(site.committed("orders"), ["before"]);
}

/// Node 4 joins while node 1 is down. The cluster is then recovered from node 1 alone. Node 1 never saw the ID of node
/// 4's metadata replica, and would reuse that ID. Node 4 must therefore be rejected when it returns.
#[test]
#[ignore = ".ci/run cluster"]
fn a_lost_node_that_the_survivor_never_knew_is_rejected() {
    let mut site = Site::of(3);
    site.end(&[1], StopMode::Stopped);
    site.start(&[4]);
    site.end(&[4], StopMode::Killed);
    site.lose(&[2, 3]);
    site.run_documented("recover --data-dir /var/lib/alluvium --yes", 1).succeeds();
    site.start(&[1]);
    site.start(&[2, 3]);
    assert!(site.rejection(4, &[]).contains("cannot come back"));
    site.wait_until_healthy();
}

#[test]
#[ignore = ".ci/run cluster"]
fn one_nodes_backup_becomes_a_separate_cluster_or_rejoins_on_a_new_host() {
    let (mut site, mut backup) = (Site::of(3), Site::new());
    site.run("topic create orders -p 1 -r 3").succeeds();
    site.back_up_to(&backup);

    // Node 2's copy becomes a cluster of its own.
    backup.run(&format!("recover --data-dir {} --new-cluster --yes", backup.data(2).display())).succeeds();
    backup.start(&[2]);
    backup.run("produce orders drill").succeeds();
    assert_ne!(backup.cluster_id(), site.cluster_id());
    site.wait_until_healthy();
    backup.end(&[2], StopMode::Killed);

    // Node 3's copy rejoins, although it is stale.
    site.fill();
    site.lose(&[3]);
    copy(&backup.data(3), &site.data(3));
    site.hosts.insert(3, super::Host::new());
    site.start(&[3]);
    site.wait_until_healthy();
    site.assert_filled(0);
}

#[test]
fn a_start_sets_an_unknown_segment_aside() {
    let folder = tempfile::tempdir().expect("a directory");
    let [old, new] = [("old", "precious"), ("new", "")].map(|(name, input)| {
        let data = folder.path().join(name);
        let mut broker = Broker::on(&data, &[]);
        run(&broker.bootstrap, "topic create orders -p 1", "").succeeds();
        run(&broker.bootstrap, "produce orders", input).succeeds();
        broker.terminate();
        assert!(broker.wait().success());
        data
    });
    let segment = "orders-0/00000000000000000000.log";
    fs::create_dir_all(new.join("orders-0")).expect("a directory");
    fs::copy(old.join(segment), new.join(segment)).expect("a copy");
    Broker::on(&new, &[]).wait_for_log("an unknown segment was set aside");
    assert_eq!(fs::read(new.join("unclaimed/segments").join(segment)).ok(), fs::read(old.join(segment)).ok());
}

#[test]
fn a_start_sets_segments_aside_that_are_newer_than_its_backup() {
    let folder = tempfile::tempdir().expect("a directory");
    let [data, backup] = ["data", "backup"].map(|name| folder.path().join(name));
    let serve = |line: &str, input: &str| {
        let mut broker = Broker::on(&data, &[]);
        run(&broker.bootstrap, line, input).succeeds();
        broker.terminate();
        assert!(broker.wait().success());
    };
    serve("topic create orders -p 1 -c segment.bytes=1048576", "");
    copy(&data, &backup);
    for _ in 0..2 {
        serve("produce orders -z none", &"x".repeat(600_000));
    }
    copy(&data.join("orders-0"), &backup.join("orders-0"));
    // Truncate the last segment's `.raft` file to its header, so that the segment looks unsealed, as it would after a
    // kill.
    let names = [0, 1].map(|offset| format!("orders-0/{offset:020}.log"));
    let last = fs::OpenOptions::new().write(true).open(backup.join(&names[1]).with_extension("raft"));
    last.and_then(|file| file.set_len(68)).expect("keeping only its head");
    Broker::on(&backup, &[]).wait_for_log("an unknown segment was set aside");
    for name in names {
        assert!(
            fs::read(backup.join("unclaimed/segments").join(&name)).ok() == fs::read(data.join(&name)).ok(),
            "{name}"
        );
    }
}

/// A consumer group and a share group have each finished ten records, but the surviving replicas have only five. New
/// records reuse the lost offsets and must be delivered.
#[test]
#[ignore = ".ci/run cluster"]
fn groups_queues_and_cursors_go_back_after_their_partition_lost_records() {
    let mut site = Site::of(5);
    site.create_on("t", &[4, 5, 1]);
    site.create_on("jobs", &[4, 5, 1]);
    site.run("group config workers share.auto.offset.reset=earliest").succeeds();
    let consume = |site: &Site, records: std::ops::Range<usize>| {
        let values = numbers(records.clone());
        run(&site.brokers(), "produce t", &values).succeeds();
        assert_eq!(site.run("consume t -g billing -e -f%v\\n").stdout, values);

        run(&site.brokers(), "produce jobs", &values).succeeds();
        let work = format!("consume jobs --share-group=workers -n {} -f%v\\n", records.len());
        assert_eq!(site.run(&work).stdout, values);
    };

    consume(&site, 0..5);
    site.run("cluster reassign __consumer_offsets 0:2,3,4 1:2,3,4 2:2,3,4 3:2,3,4 4:2,3,4").succeeds();
    site.wait_until_replicated();
    site.end(&[1], StopMode::Killed);
    consume(&site, 5..10);

    site.lose(&[4, 5]);
    site.start(&[1]);
    for line in ["cluster recover t --yes", "cluster recover jobs --yes"] {
        eventually(line, || site.run(line).code == 0);
    }
    consume(&site, 10..20);

    let read = |cursor: &str| {
        let line = format!("GET /v1/topics/t/records?offset={cursor}");
        crate::support::http::send_json(&site.nodes[&2].http, &line, json!(null)).1
    };
    assert_eq!(read("0:10")["error"], "OFFSET_OUT_OF_RANGE");
    let resumed = read("0:10@1");
    assert_eq!(resumed["gaps"], json!([{"partition": 0, "from": 10, "to": 5, "reason": "lost"}]));
    assert_eq!(resumed["records"][0]["value"], "10");
    assert_eq!(read(resumed["next"].as_str().expect("a cursor"))["gaps"], json!(null));
}
