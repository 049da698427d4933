//! The cluster stays available despite misconfigured nodes, bad data directories and bad network links.

use std::{
    fs,
    io::{BufRead, BufReader},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use kafka_protocol::messages::MetadataRequest;
use rustix::process::{Pid, Signal, kill_process};

use super::{connect, fill, values};
use crate::support::{
    broker::{Broker, http_get, program},
    cluster::{Cluster, StopMode, copy},
    machine::heavy_test,
    peer,
    ports::free_addresses,
    wait::{DEADLINE, eventually, wait_for},
};

/// Starts a node that must be rejected and exit with status 1. Returns its log.
fn rejected(arguments: &[String]) -> String {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match Broker::try_start(&arguments) {
        Ok(broker) => panic!("the node was not rejected:\n{}", broker.log()),
        Err(rejected) => {
            assert_eq!(rejected.code, Some(1), "{}", rejected.log);
            rejected.log
        }
    }
}

/// The command-line arguments for the node at index `at`, with `directory` as its data directory.
fn on(cluster: &Cluster, at: usize, directory: &str) -> Vec<String> {
    let directory = cluster.folder.path().join(directory).display().to_string();
    [cluster.arguments(at), vec!["--data-dir".to_owned(), directory]].concat()
}

/// A starting node is rejected in three cases: it has another node's data directory, it has another cluster's
/// directory, or it has an empty directory and uses the ID of a running node. The other nodes are unaffected, and the
/// node can still start with the correct directory.
#[test]
#[ignore = ".ci/run cluster"]
fn a_node_on_the_wrong_directory_is_rejected() {
    let mut cluster = Cluster::start(&mut Vec::new);
    fill(cluster.nodes[0].as_ref().expect("a node"), "orders", 100, 10);
    cluster.end(2, StopMode::Killed);

    let swapped = rejected(&on(&cluster, 2, "1"));
    assert!(swapped.contains("belongs to node 1, this is node 3"), "{swapped}");
    let mut taken = on(&cluster, 2, "taken");
    taken[1] = "2".to_owned();
    let taken = rejected(&taken);
    assert!(taken.contains("node 2 is running at") && taken.contains("--node-id"), "{taken}");

    let own = free_addresses(1);
    let alone = cluster.folder.path().join("alone");
    let name = |text: &str| text.to_owned();
    let arguments = [
        name("--node-id"),
        name("4"),
        name("--peer-listen"),
        own[0].clone(),
        name("--seeds"),
        own[0].clone(),
    ];
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    drop(Broker::on(&alone, &arguments));
    let mut foreign = on(&cluster, 2, "alone");
    foreign[1] = name("4");
    let foreign = rejected(&foreign);
    assert!(foreign.contains("belongs to cluster"), "{foreign}");

    cluster.start_all(&mut Vec::new);
    let broker = cluster.nodes[2].as_ref().expect("the right directory");
    let leader = settled_leader(&cluster.brokers());
    let mut connection = peer::Connection::open(&leader).expect("a connection");
    assert_eq!(peer::fetch(&mut connection, "orders", 0, 0, 0).expect("a response").high_watermark, 100);
    drop(connect(broker));
    assert!(fs::exists(cluster.folder.path().join("3/meta.toml")).expect("the directory"));
}

/// A new node is rejected if it advertises another node's client address, or shares no listener name with the cluster.
#[test]
#[ignore = ".ci/run cluster"]
fn a_node_that_would_mislead_clients_is_rejected() {
    let cluster = Cluster::start(&mut Vec::new);
    let taken = format!("--advertise=PLAINTEXT://{}", cluster.bootstrap[0]);
    let named = "--set=listener.security.protocol.map=OWN:PLAINTEXT --set=listeners=OWN://127.0.0.1:0";
    for (number, more, words) in [(4, &*taken, "both advertise"), (5, named, "a listener with the same name")]
    {
        let (own, folder) = (free_addresses(1).remove(0), cluster.folder.path().join(number.to_string()));
        let line =
            format!("server --node-id={number} --peer-listen={own} --seeds={} {more}", cluster.seeds[0]);
        let mut server = Command::new("timeout");
        server.arg("60").arg(program()).args(line.split(' ')).arg("--data-dir").arg(folder);
        server.args(["--admin-listen=127.0.0.1:0"]).args((number == 4).then_some("--port=0"));
        let ended = server.output().expect("the binary");
        let output = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.code() == Some(1) && output.contains(words), "{output}");
    }
}

/// A new node can use any member as its seed, not only the controller.
#[test]
#[ignore = ".ci/run cluster"]
fn any_member_can_be_a_seed() {
    let cluster = Cluster::start(&mut Vec::new);
    let addresses = free_addresses(3);
    let joined = (4..).zip(cluster.seeds.iter().zip(&addresses)).map(|(number, (seed, address))| {
        let number = number.to_string();
        let arguments = ["--node-id", &number, "--peer-listen", address, "--seeds", seed];
        Broker::on(&cluster.folder.path().join(&number), &arguments)
    });
    let joined: Vec<Broker> = joined.collect();
    eventually("every node lists six brokers", || {
        let mut brokers = cluster.bootstrap.iter().chain(joined.iter().map(|broker| &broker.bootstrap));
        brokers.all(|broker| {
            let mut connection = peer::Connection::open(broker).expect("a connection");
            let metadata = connection.call(&MetadataRequest::default().with_topics(None), 9);
            metadata.expect("a response").brokers.len() == 6
        })
    });
}

/// Waits until the preferred replica reports itself as leader of `orders-0`, and returns its address. Any other leader
/// would be replaced within seconds.
fn settled_leader(brokers: &str) -> String {
    let mut leader = String::new();
    eventually("the preferred replica leads", || {
        leader = peer::leader(brokers, "orders", 0).unwrap_or_default();
        let requested = peer::Connection::open(&leader)
            .and_then(|mut it| it.call(&MetadataRequest::default().with_topics(None), 9));
        let mut orders = requested
            .iter()
            .flat_map(|response| &response.topics)
            .filter(|it| it.name.as_ref().is_some_and(|name| name.as_str() == "orders"));
        orders.any(|it| it.partitions[0].leader_id == it.partitions[0].replica_nodes[0])
            && peer::leader(&leader, "orders", 0).is_ok_and(|named| named == leader)
    });
    leader
}

/// One node's link is limited to 1 Mbit/s. The other nodes keep accepting writes, and their memory use does not grow as
/// the slow node falls behind. The slow node catches up when the link recovers.
#[test]
#[ignore = ".ci/run cluster"]
fn a_slow_link_does_not_block_writes() {
    let cluster = Cluster::behind_gates(&mut Vec::new);
    let brokers = cluster.brokers();
    let mut connection = peer::Connection::open(&cluster.bootstrap[0]).expect("a connection");
    assert_eq!(peer::create_topic(&mut connection, "orders", 1).expect("a response"), 0);
    let leader = settled_leader(&brokers);
    let leads = cluster.bootstrap.iter().position(|broker| *broker == leader).expect("the leader's index");
    let mut connection = peer::Connection::open(&leader).expect("a connection");
    let batch = peer::batch(&vec!["x".repeat(100_000); 10]);
    cluster.gates[(leads + 1) % 3].limit_bandwidth(125_000);
    for _ in 0..300 {
        let (code, _) = peer::produce(&mut connection, "orders", 0, batch.clone()).expect("a response");
        assert_eq!(code, 0);
    }
    let peak = cluster.nodes[leads].as_ref().expect("the leader").peak_resident_bytes();
    assert!(peak < 250 << 20, "{} MiB for 300 MB, of which a follower has little", peak >> 20);
    for gate in cluster.gates.iter() {
        gate.limit_bandwidth(0);
    }
    eventually("the slow node has caught up", || {
        let metrics = http_get(&cluster.nodes[leads].as_ref().expect("the leader").admin, "/metrics");
        let behind = metrics.lines().filter(|line| line.starts_with("alluvium_replication_bytes_behind{"));
        let behind: Vec<_> = behind.map(|line| line.ends_with(" 0")).collect();
        behind == [true, true]
    });
}

/// An isolated leader may be stale, so it must not return an end offset. Requests that need a quorum fail promptly.
#[test]
#[ignore = ".ci/run cluster"]
fn an_isolated_leader_acknowledges_nothing() {
    isolate_a_leader();
}

#[test]
#[ignore = ".ci/run timing"]
fn an_isolated_leader_notices_within_two_seconds() {
    assert_eq!(isolate_a_leader(), 0);
}

/// Returns how often the leader still gave its end offset, two seconds or more after its links were cut.
fn isolate_a_leader() -> usize {
    let mut cluster = Cluster::behind_gates(&mut Vec::new);
    let mut connection = peer::Connection::open(&cluster.bootstrap[0]).expect("a connection");
    assert_eq!(peer::create_topic(&mut connection, "orders", 1).expect("a response"), 0);
    let leader = settled_leader(&cluster.brokers());
    let leads = cluster.bootstrap.iter().position(|broker| *broker == leader).expect("the leader's index");
    let mut connection = peer::Connection::open(&leader).expect("a connection");
    let batch = || peer::batch(&["x".to_owned()]);
    assert_eq!(peer::produce(&mut connection, "orders", 0, batch()).expect("a response"), (0, 0));
    assert_eq!(peer::end_offset(&mut connection, "orders").expect("a response"), (0, 1));
    // Pause both followers, so that nothing can commit.
    let others: Vec<usize> = (0..3).filter(|node| *node != leads).collect();
    for node in others.iter() {
        cluster.nodes[*node].as_ref().expect("a node").signal(Signal::STOP);
    }
    // Reading the response times out long before the request does.
    let (code, _) = peer::produce_within(&mut connection, "orders", 0, batch(), 600_000).expect("a response");
    assert!([6, 19, 20].contains(&code), "error {code}");
    let (code, _) = peer::end_offset(&mut connection, "orders").expect("a response");
    assert_eq!(code, 6);
    for node in others.iter() {
        cluster.nodes[*node].as_ref().expect("a node").signal(Signal::CONT);
    }
    eventually("the partition is repaired", || {
        let Ok(leader) = peer::leader(&cluster.brokers(), "orders", 0) else { return false };
        let mut connection = peer::Connection::open(&leader).expect("a connection");
        peer::end_offset(&mut connection, "orders").is_ok_and(|(code, end)| code == 0 && end >= 1)
    });

    // Now isolate the leader by cutting the peer links.
    let leader = settled_leader(&cluster.brokers());
    let leads = cluster.bootstrap.iter().position(|broker| *broker == leader).expect("the leader's index");
    for gate in cluster.gates.iter() {
        gate.shut(true);
    }
    thread::sleep(Duration::from_secs(2));
    let mut late_answers = 0;
    let mut connection = wait_for(|| {
        let mut connection = peer::Connection::open(&leader).expect("a connection");
        let (code, _) = peer::end_offset(&mut connection, "orders").expect("a response");
        if code != 6 {
            late_answers += 1;
            return None;
        }
        Some(connection)
    });
    // NOT_LEADER_OR_FOLLOWER makes clients refresh their metadata. The isolated node's Metadata response still lists
    // all brokers, so clients can find one that knows the new leader.
    assert_eq!(peer::produce(&mut connection, "orders", 0, batch()).expect("a response").0, 6);
    let read = peer::fetch(&mut connection, "orders", 0, 0, 0).expect("a response");
    assert_eq!(read.error_code, 0, "existing records are readable");
    assert_eq!(
        peer::fetch(&mut connection, "orders", 0, read.high_watermark, 100).expect("a response").error_code,
        6
    );
    let later = peer::fetch(&mut connection, "orders", 0, read.high_watermark + 10, 0).expect("a response");
    assert_eq!(later.error_code, 6, "a new leader may have this offset, so it is not out of range");
    let metadata = connection.call(&MetadataRequest::default().with_topics(None), 9).expect("a response");
    assert_eq!(metadata.brokers.len(), 3, "{metadata:?}");
    eventually("a client that keeps retrying is disconnected", || {
        connection.leader("orders", 0).is_err_and(|it| it.kind() == std::io::ErrorKind::UnexpectedEof)
    });
    let health = http_get(&cluster.nodes[leads].as_ref().expect("a node").admin, "/healthz");
    assert!(health.starts_with("HTTP/1.1 503") && health.contains("cut off"), "{health}");
    for gate in cluster.gates.iter() {
        gate.shut(false);
    }
    cluster.end(leads, StopMode::Killed);
    late_answers
}

/// A client of the last running node has no other broker to ask, so it is not disconnected.
#[test]
#[ignore = ".ci/run cluster"]
fn the_last_node_keeps_its_clients_after_the_others_exit() {
    let mut cluster = Cluster::start(&mut Vec::new);
    let mut connection = peer::Connection::open(&cluster.bootstrap[0]).expect("a connection");
    assert_eq!(peer::create_topic(&mut connection, "orders", 1).expect("a response"), 0);
    // An exit is noticed only after a first heartbeat.
    thread::sleep(Duration::from_secs(2));
    for node in [1, 2] {
        cluster.end(node, StopMode::Killed);
    }
    let admin = &cluster.nodes[0].as_ref().expect("a node").admin;
    eventually("the node has lost its majority", || http_get(admin, "/healthz").contains("cut off"));

    for _ in 0..15 {
        connection.call(&MetadataRequest::default().with_topics(None), 9).expect("a response");
        thread::sleep(Duration::from_millis(100));
    }
    cluster.end(0, StopMode::Killed);
}

#[test]
#[ignore = ".ci/run long"]
fn a_missing_leader_is_not_reported_as_corruption() {
    let mut cluster = Cluster::start(&mut Vec::new);
    let mut connection = peer::Connection::open(&cluster.bootstrap[0]).expect("a connection");
    assert_eq!(peer::create_topic(&mut connection, "orders", 3).expect("a response"), 0);
    for node in [1, 2] {
        cluster.end(node, StopMode::Killed);
    }

    let admin = &cluster.nodes[0].as_ref().expect("a node").admin;
    eventually("the check says what to do", || {
        http_get(admin, "/healthz").contains("no replica leads. An election takes about a second")
    });
}

/// Changes one byte in the middle of a closed segment of `orders-0` on a node; returns its path.
fn corrupt_segment(cluster: &Cluster, node: usize) -> PathBuf {
    let folder = cluster.folder.path().join(format!("{}/orders-0", node + 1));
    let names = fs::read_dir(folder).expect("the partition").map(|entry| entry.expect("a file").path());
    let mut logs: Vec<PathBuf> =
        names.filter(|path| path.extension().is_some_and(|it| it == "log")).collect();
    logs.sort();
    let file = fs::File::options().read(true).write(true).open(&logs[1]).expect("a closed segment");
    let mut byte = [0];
    let middle = file.metadata().expect("its size").len() / 2;
    file.read_exact_at(&mut byte, middle).expect("a byte");
    file.write_all_at(&[byte[0] ^ 4], middle).expect("another one");
    logs.swap_remove(1)
}

/// Corrupts a closed segment on the leader, and one on a follower that no client reads from. Removes a segment on the
/// third node. Each replica is rebuilt from its peers, and consumers get every record.
#[test]
#[ignore = ".ci/run cluster"]
fn damaged_replicas_are_replaced() {
    let small = || ["--set", "log.segment.bytes=1048576"].map(str::to_owned).to_vec();
    let mut cluster = Cluster::start(&mut small.clone());
    fill(cluster.nodes[0].as_ref().expect("a node"), "orders", 30_000, 100);
    let expected = values("orders", 0..30_000);
    let mut connection = peer::Connection::open(&cluster.bootstrap[0]).expect("a connection");
    let leads = |cluster: &Cluster| {
        let leader = settled_leader(&cluster.brokers());
        cluster.bootstrap.iter().position(|broker| *broker == leader).expect("the leader's index")
    };
    let is_whole = |cluster: &Cluster, damaged: &Path| {
        let metrics = cluster.nodes.iter().flatten().map(|node| http_get(&node.admin, "/metrics"));
        let whole = r#"kafka_topic_partition_in_sync_replica{topic="orders",partition="0"} 3"#;
        let all: Vec<String> = metrics.collect();
        all.iter().any(|it| it.contains(whole)) && fs::read(damaged).is_ok()
    };

    let follower = (leads(&cluster) + 1) % 3;
    let before = corrupt_segment(&cluster, follower);
    let corrupted = fs::read(&before).expect("the segment");
    assert_eq!(
        peer::set_for_all_brokers(&mut connection, "log.check.interval.ms", "1000").expect("a response"),
        0
    );
    eventually("the follower has a new replica", || {
        is_whole(&cluster, &before) && fs::read(&before).is_ok_and(|now| now != corrupted)
    });

    let any_node_reports =
        |path, words| cluster.nodes.iter().flatten().any(|node| http_get(&node.admin, path).contains(words));
    assert!(any_node_reports("/metrics", "alluvium_raft_repaired_replicas_total 1"));
    assert!(any_node_reports("/events", "replacing corrupt replicas"));

    let leader = leads(&cluster);
    let before = corrupt_segment(&cluster, leader);
    let corrupted = fs::read(&before).expect("the segment");
    eventually("the former leader has a new replica", || {
        is_whole(&cluster, &before) && fs::read(&before).is_ok_and(|now| now != corrupted)
    });

    let third = (leads(&cluster) + 1) % 3;
    cluster.end(third, StopMode::Killed);
    fs::remove_file(
        cluster
            .folder
            .path()
            .join(format!("{}/orders-0", third + 1))
            .join(before.file_name().expect("a name")),
    )
    .expect("removing a segment");
    cluster.start_all(&mut small.clone());
    let segment = cluster
        .folder
        .path()
        .join(format!("{}/orders-0", third + 1))
        .join(before.file_name().expect("a name"));
    eventually("the missing segment is back", || is_whole(&cluster, &segment));

    assert_eq!(peer::read_at_leader(&cluster.brokers(), "orders", 0), expected);
}

/// A node that waits for a majority exits on the first SIGTERM.
#[test]
#[ignore = ".ci/run cluster"]
fn a_node_that_waits_for_the_others_can_be_stopped() {
    let (folder, addresses) = (tempfile::tempdir().expect("a directory"), free_addresses(3));
    let mut node = Command::new(program())
        .args(["server", "--port", "0", "--admin-listen", "127.0.0.1:0", "--peer-listen", &addresses[0]])
        .args(["--seeds", &addresses.join(","), "--set", "wal.file.bytes=4194304", "--data-dir"])
        .arg(folder.path())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary");
    let mut log = BufReader::new(node.stderr.take().expect("the log")).lines().map_while(Result::ok);
    let waits = log.any(|line| line.contains("waiting for every seed"));
    _ = kill_process(Pid::from_child(&node), Signal::TERM);
    // A node that is still waiting logs every few seconds, so reading five lines cannot block forever.
    let stops = log.by_ref().take(5).any(|line| line.contains("stopped while waiting"));
    if !stops {
        _ = node.kill();
    }
    let status = node.wait().expect("the exit status");
    assert!(waits && stops && status.success(), "{waits}, {stops}, {status}");
}

/// Backs up the third node's directory while it is stopped, then writes 100 more records to all three nodes. Returns
/// the path of the now stale backup.
fn make_stale_backup(cluster: &mut Cluster) -> PathBuf {
    fill(cluster.nodes[0].as_ref().expect("a node"), "orders", 100, 10);
    cluster.end(2, StopMode::Stopped);
    let kept = cluster.folder.path().join("kept");
    copy(&cluster.folder.path().join("3"), &kept);
    cluster.start_all(&mut Vec::new);
    let mut connection = peer::Connection::open(&settled_leader(&cluster.brokers())).expect("a connection");
    for start in (100..200).step_by(10) {
        let batch = peer::batch(&values("orders", start..start + 10));
        assert_eq!(
            peer::produce(&mut connection, "orders", 0, batch).expect("a response"),
            (0, start as i64)
        );
    }
    run(cluster, "cluster health --wait");
    kept
}

fn run(cluster: &Cluster, line: &str) -> String {
    // A controller election that needs a second round takes longer than the default timeout.
    let ran = Command::new(program())
        .env("ALLUVIUM_TIMEOUT", "60s")
        .args(line.split(' '))
        .args(["-B", &cluster.brokers()])
        .output();
    let ran = ran.expect("the command");
    assert!(ran.status.success(), "{line}: {ran:?}");
    String::from_utf8_lossy(&ran.stdout).into_owned()
}

/// Asserts that the third node's rebuilt replicas are voters: all records stay available without the first node.
fn assert_rejoined(cluster: &mut Cluster) {
    let log = cluster.nodes[2].as_ref().expect("the third node").log();
    assert!(log.contains("an old copy") && log.contains("The node will rejoin"), "{log}");
    eventually("the node's replicas are voters", || {
        !run(cluster, "cluster moves").contains("orders")
            && run(cluster, "cluster quorum -O csv").lines().filter(|it| !it.contains("observer")).count()
                == 4
    });
    cluster.end(0, StopMode::Killed);
    run(cluster, "cluster reassign orders 0:3,1,2");
    eventually("the preferred replica is the leader", || {
        peer::leader(&cluster.bootstrap[2], "orders", 0).is_ok_and(|leader| leader == cluster.bootstrap[2])
    });
    let mut connection = peer::Connection::open(&cluster.bootstrap[2]).expect("a connection");
    assert_eq!(peer::read_all(&mut connection, "orders", 0), values("orders", 0..200));
}

/// A node is restored from a stale backup, and so loses writes that it had acknowledged. Its peers detect the loss. The
/// node's replicas must then not vote or acknowledge writes until they are rebuilt. A second restore of the same backup
/// is detected too.
#[test]
#[ignore = ".ci/run cluster"]
fn a_node_restored_from_a_stale_backup_rejoins() {
    let mut cluster = Cluster::start(&mut Vec::new);
    let kept = make_stale_backup(&mut cluster);
    for _ in 0..2 {
        cluster.end(2, StopMode::Killed);
        copy(&kept, &cluster.folder.path().join("3"));
        cluster.start_all(&mut Vec::new);
        assert_rejoined(&mut cluster);
        cluster.start_all(&mut Vec::new);
    }
}

/// A node is restored from a stale backup and starts before its peers. It has therefore already opened its replicas
/// when the peers report that it has lost acknowledged writes. The node then restarts in-process on the same peer port.
#[test]
#[ignore = ".ci/run cluster"]
fn a_node_that_learns_late_of_lost_writes_rejoins() {
    let mut cluster = Cluster::start(&mut Vec::new);
    let kept = make_stale_backup(&mut cluster);
    // Once a second, each node saves a record of the writes that its peers have acknowledged. Wait for that to happen.
    thread::sleep(Duration::from_secs(2));
    for at in 0..3 {
        cluster.end(at, StopMode::Killed);
    }
    copy(&kept, &cluster.folder.path().join("3"));
    let start = |at: usize, after: u64| {
        thread::sleep(Duration::from_secs(after));
        let arguments = cluster.arguments(at);
        let arguments = Vec::from_iter(arguments.iter().map(String::as_str));
        Broker::restart(&cluster.folder.path().join((at + 1).to_string()), &cluster.bootstrap[at], &arguments)
    };
    let nodes = thread::scope(|scope| {
        let starting = [(0, 2), (1, 2), (2, 0)].map(|(at, after)| scope.spawn(move || start(at, after)));
        starting.map(|node| Some(node.join().expect("a node")))
    });
    cluster.nodes = nodes.into();
    assert_rejoined(&mut cluster);
}

/// Restores node 3 from the stale backup `kept`, so that node 3 loses acknowledged writes. Starts node 3 together with
/// node 2, which is unaware of the loss. Once both are ready, starts node 1, which detects the loss and reports it.
fn notify_ready_node_of_lost_writes(cluster: &mut Cluster, kept: &Path) {
    // Once a second, each node saves to disk what its peers have acknowledged. Wait until that has happened.
    thread::sleep(Duration::from_secs(2));
    for at in 0..3 {
        cluster.end(at, StopMode::Killed);
    }
    copy(kept, &cluster.folder.path().join("3"));
    remove_promises_file(cluster, 2);
    cluster.start_from(1, &mut Vec::new);
    cluster.start_all(&mut Vec::new);
}

fn remove_promises_file(cluster: &Cluster, node: usize) {
    // The file may not exist, because a node creates it only when it has something to record.
    _ = fs::remove_file(cluster.folder.path().join(format!("{node}/promises")));
}

/// A node is already serving when it learns that it lost acknowledged writes. The node must restart within the same
/// process, and must report that it is not ready until it has rejoined.
#[test]
#[ignore = ".ci/run cluster"]
fn a_ready_node_that_learns_of_lost_writes_rejoins() {
    let mut cluster = Cluster::start(&mut Vec::new);
    let kept = make_stale_backup(&mut cluster);
    notify_ready_node_of_lost_writes(&mut cluster, &kept);
    let third = cluster.nodes[2].as_ref().expect("the third node");
    eventually("the node is ready a second time", || third.log().matches(" ready ").count() == 2);
    assert_rejoined(&mut cluster);
}

/// A node restored from a stale backup is killed while waiting to rejoin. After restarting, it must still know that it
/// lost acknowledged writes, even if no peer has a record of them.
#[test]
#[ignore = ".ci/run cluster"]
fn a_node_remembers_its_loss_across_a_restart() {
    let mut cluster = Cluster::start(&mut Vec::new);
    let kept = make_stale_backup(&mut cluster);
    run(&cluster, "cluster balance pause");
    notify_ready_node_of_lost_writes(&mut cluster, &kept);
    cluster.nodes[2].as_ref().expect("the third node").wait_for_log("waiting until this node's replicas");
    cluster.end(2, StopMode::Killed);
    run(&cluster, "cluster balance on");
    for at in 0..2 {
        cluster.end(at, StopMode::Killed);
    }
    for node in 1..=2 {
        remove_promises_file(&cluster, node);
    }
    cluster.start_all(&mut Vec::new);
    assert_rejoined(&mut cluster);
    assert!(!cluster.folder.path().join("3/rejoining").exists());
}

/// The same byte is corrupted on two of three nodes. Consumers never get corrupt data, the corruption is reported, and
/// other partitions stay available.
#[test]
#[ignore = ".ci/run cluster"]
fn corruption_on_a_majority_is_reported() {
    let small = || ["--set", "log.segment.bytes=1048576"].map(str::to_owned).to_vec();
    let cluster = Cluster::start(&mut small.clone());
    let brokers = cluster.brokers();
    fill(cluster.nodes[0].as_ref().expect("a node"), "orders", 30_000, 100);
    let expected = values("orders", 0..30_000);
    let leader = settled_leader(&brokers);
    let leads = cluster.bootstrap.iter().position(|broker| *broker == leader).expect("the leader's index");
    corrupt_segment(&cluster, leads);
    corrupt_segment(&cluster, (leads + 1) % 3);
    let mut connection = peer::Connection::open(&cluster.bootstrap[0]).expect("a connection");
    assert_eq!(
        peer::set_for_all_brokers(&mut connection, "log.check.interval.ms", "1000").expect("a response"),
        0
    );
    eventually("a node reports the partition as unhealthy", || {
        let health = cluster.nodes.iter().flatten().map(|node| http_get(&node.admin, "/healthz"));
        health.into_iter().any(|health| health.contains(" 503 ") && health.contains("orders-0"))
    });
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(8) {
        let Ok(leader) = peer::leader(&brokers, "orders", 0) else { continue };
        let Ok(mut connection) = peer::Connection::open(&leader) else { continue };
        let mut offset = 0;
        while let Ok(read) = peer::fetch(&mut connection, "orders", 0, offset, 0) {
            let Some((last, _)) = read.records.last() else { break };
            offset = last + 1;
            for (at, value) in read.records {
                assert_eq!(value, expected[at as usize].as_bytes(), "offset {at}");
            }
        }
    }
    fill(cluster.nodes[0].as_ref().expect("a node"), "others", 0, 1);
    let leader = peer::leader(&brokers, "others", 0).expect("a leader");
    let mut connection = peer::Connection::open(&leader).expect("a connection");
    let batch = peer::batch(&["x".to_owned()]);
    assert_eq!(peer::produce(&mut connection, "others", 0, batch).expect("a response"), (0, 0));
}

#[test]
#[ignore = ".ci/run cluster"]
fn producers_without_a_quorum_cost_little() {
    let _turn = heavy_test();
    produce_without_a_quorum();
}

#[test]
#[ignore = ".ci/run timing"]
fn producers_without_a_quorum_fail_soon() {
    let longest = produce_without_a_quorum();
    assert!(longest < Duration::from_secs(15), "{longest:?}");
}

/// 500 producers write to a leader that has lost its followers. Each gets a retriable error, memory use stays low, and
/// writes resume when the followers return. Returns the longest wait for an error.
fn produce_without_a_quorum() -> Duration {
    let mut cluster = Cluster::start(&mut Vec::new);
    let brokers = cluster.brokers();
    let mut connection = peer::Connection::open(&cluster.bootstrap[0]).expect("a connection");
    assert_eq!(peer::create_topic(&mut connection, "orders", 1).expect("a response"), 0);
    let leader = settled_leader(&brokers);
    let leads = cluster.bootstrap.iter().position(|broker| *broker == leader).expect("the leader's index");
    let others: Vec<usize> = (0..3).filter(|node| *node != leads).collect();
    for node in others.iter() {
        cluster.end(*node, StopMode::Killed);
    }

    let produce = || {
        let mut connection = peer::Connection::open_with_timeout(&leader, DEADLINE).expect("a connection");
        let batch = peer::batch(&["x".repeat(100_000)]);
        let mut longest = Duration::ZERO;
        for _ in 0..5 {
            let begun = Instant::now();
            let response = peer::produce_within(&mut connection, "orders", 0, batch.clone(), 1000);
            let (code, _) = response.expect("a response");
            assert!([6, 7, 19, 20].contains(&code), "error {code}");
            longest = longest.max(begun.elapsed());
        }
        longest
    };
    let longest = thread::scope(|scope| {
        let producers: Vec<_> = (0..500).map(|_| scope.spawn(produce)).collect();
        producers.into_iter().map(|producer| producer.join().expect("a producer")).max().expect("a wait")
    });

    let peak = cluster.nodes[leads].as_ref().expect("the leader").peak_resident_bytes();
    assert!(peak < 400 << 20, "{} MiB", peak >> 20);
    cluster.start_all(&mut Vec::new);
    eventually("produce succeeds again", || {
        let Ok(leader) = peer::leader(&brokers, "orders", 0) else { return false };
        let mut connection = peer::Connection::open(&leader).expect("a connection");
        peer::produce(&mut connection, "orders", 0, peer::batch(&["x".to_owned()]))
            .is_ok_and(|(code, _)| code == 0)
    });
    longest
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_topics_size_is_unknown_while_a_partition_has_no_running_replica() {
    let mut cluster = Cluster::start(&mut Vec::new);
    run(&cluster, "topic create spread --partitions 3 --replication-factor 1");
    let bytes = |cluster: &Cluster| {
        let listed: serde_json::Value =
            serde_json::from_str(&run(cluster, "topic list spread -O json")).expect("JSON");
        listed["data"][0].get("bytes").expect("a size").clone()
    };
    eventually("each partition has a size", || bytes(&cluster).is_i64());

    cluster.end(2, StopMode::Killed);
    assert_eq!(bytes(&cluster), serde_json::Value::Null);
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_position_of_a_voter_that_never_answered_the_controller_is_unknown() {
    let mut cluster = Cluster::start(&mut Vec::new);
    let voters = |cluster: &Cluster| {
        let quorum: serde_json::Value =
            serde_json::from_str(&run(cluster, "cluster quorum -O json")).expect("JSON");
        quorum["data"].as_array().expect("rows").clone()
    };
    run(&cluster, "cluster health --wait");
    let controller = voters(&cluster).iter().position(|voter| voter["role"] == "leader").expect("a leader");

    cluster.end(controller, StopMode::Killed);
    eventually("the new controller knows nothing of the old one", || {
        let former = &voters(&cluster)[controller];
        former["role"] == "voter" && former["log_end"].is_null() && former["behind"].is_null()
    });
}
